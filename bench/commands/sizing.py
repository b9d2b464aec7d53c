"""Count what one event costs the database: rows, log bytes, round trips and disk space.

Three consumers receive each event through the database broker. The command starts a server of its own, because a
transaction log belongs to the whole server. On a busy machine, larger batches lower the counts.
"""

from __future__ import annotations

import argparse
import multiprocessing
import secrets
import subprocess
import sys
import time
from ctypes import c_int64
from typing import Any
from uuid import uuid4

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

from bench import machine
from bench.counters import difference
from bench.network_delay import delayed
from bench.runs import Summary
from pillarbox import Event, Outbox, Pillarbox, Received, install, relay_for
from pillarbox.core.inbox.sql.records import insert_records
from services import access
from services.own_mysql import own_mysql
from services.own_postgres import own_postgres
from services.waiting import wait_until

EVENTS_PER_DAY = 800_000
RATE = EVENTS_PER_DAY / 86_400
CONSUMERS = ("stock", "billing", "mailer")
TABLES = {
    "outbox": ("pillarbox_event", "pillarbox_receipt"),
    "broker": ("pillarbox_broker_message",),
    "inbox": ("pillarbox_inbox_event",),
}
# In a short run, one checkpoint or one run of autovacuum would distort the size of the log.
_POSTGRES_OPTIONS: dict[str, Any] = {"wal_level": "replica", "full_page_writes": "off", "autovacuum": "off"}
_STATISTICS_DELAY = 11.0  # An idle PostgreSQL session reports its row counts within 10 seconds.


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "sizing", help="rows, log bytes, round trips and disk per event", description=__doc__
    )
    parser.add_argument("--database", choices=("postgres", "mysql"), default="postgres")
    parser.add_argument("--events", type=int, default=200, help="events to send singly, at 9.3 per second")
    parser.add_argument("--stored", type=int, default=30_000, help="events to store for measuring the disk space")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    """Measure the traffic with both kinds of handlers, and then the disk space."""
    summary: Summary = {
        "bench": "sizing",
        **{name: getattr(options, name) for name in ("database", "events", "stored")},
    }
    with own_postgres(**_POSTGRES_OPTIONS) if options.database == "postgres" else own_mysql() as server:
        for case in ("session", "no_session", "disk"):
            with access.fresh_database(server.url) as url:
                install(url)
                engine = create_engine(url)
                if case == "disk":
                    summary[case] = measure_disk(engine, options.stored)
                else:
                    summary[case] = measure_traffic(engine, options.events, with_session=case == "session")

                summary["versions"] = {options.database: ".".join(map(str, engine.dialect.server_version_info or ()))}
                engine.dispose()

            access.wait_for_removals()  # Dropping the database must not count towards the next case.

    return summary | {"machine": machine.facts()}


def measure_traffic(engine: Engine, events: int, *, with_session: bool) -> dict[str, float]:
    """Add, publish, handle and prune events. Return the counts per event. Round trips exclude adding and pruning."""

    def handle(event: Received[dict[str, str]]) -> None: ...
    def handle_in_session(event: Received[dict[str, str]], session: Session) -> None: ...

    url = engine.url.render_as_string(hide_password=False)
    round_trips = multiprocessing.RawValue(c_int64)
    with delayed(url, 0, round_trips) as counted_url:
        pillarbox = Pillarbox(counted_url, broker="database", run_relay=True, run_consumers=True)
        consumers = [pillarbox.consumer(name, sources=["orders"]) for name in CONSUMERS]
        for consumer in consumers:
            consumer.on("order.placed")(handle_in_session if with_session else handle)

        with pillarbox.running():
            _add_events(engine, 1)
            wait_until(lambda: all(consumer.stats.applied for consumer in consumers), 60)
            time.sleep(_STATISTICS_DELAY if engine.dialect.name == "postgresql" else 1)
            before = _read_counters(engine)
            round_trips.value = 0
            started_at = time.monotonic()
            for number in range(events):
                time.sleep(max(0.0, started_at + number / RATE - time.monotonic()))
                _add_events(engine, 1)
            wait_until(lambda: all(consumer.stats.applied > events for consumer in consumers), 60)
            trips = round_trips.value

    engine.dispose()
    for options in ((), ("--part", "inbox", "--force")):
        command = [sys.executable, "-m", "pillarbox", "prune", "--database", url, "--keep", "0s", *options]
        subprocess.run(command, check=True, capture_output=True, timeout=120)

    with engine.connect() as connection:
        if connection.scalar(
            text("SELECT COUNT(*) + (SELECT COUNT(*) FROM pillarbox_inbox_event) FROM pillarbox_broker_message")
        ):
            raise RuntimeError("Pruning left rows behind, so the counts would be too low.")

    time.sleep(1)
    counts = difference(_read_counters(engine), before) | {"round_trips": trips}
    return {name: round(count / events, 1) for name, count in counts.items()}


def measure_disk(engine: Engine, events: int) -> dict[str, int]:
    """Return the bytes per event, including indexes. The inbox's figure is for one consumer."""
    for first in range(0, events, 500):
        event_ids = _add_events(engine, min(500, events - first))
        with engine.begin() as connection:
            for consumer in CONSUMERS:
                insert_records(connection, consumer, event_ids)

    relay_for(engine, "database").run(until_empty=True)
    sizes = {part: sum(_read_size(engine, table) for table in tables) / events for part, tables in TABLES.items()}
    sizes["inbox"] /= len(CONSUMERS)
    return {part: round(size) for part, size in sizes.items()}


def create_order() -> Event[dict[str, str]]:
    """Return an event with a random UUID as its key, and 300 bytes of JSON."""
    return Event({"lines": secrets.token_hex(144)}, type="order.placed", aggregate=("order", str(uuid4())))


def _add_events(engine: Engine, count: int) -> list[str]:
    """Add events in one transaction, and return their IDs."""
    events = [create_order() for _ in range(count)]
    with engine.begin() as connection:
        return [queued.id for queued in Outbox().add_all(connection, events, to="orders")]


def _read_counters(engine: Engine) -> dict[str, int]:
    with engine.connect() as connection:
        query = connection.exec_driver_sql
        if engine.dialect.name == "postgresql":
            rows = query("SELECT SUM(n_tup_ins + n_tup_upd + n_tup_del) FROM pg_stat_user_tables").scalar_one()
            log_bytes = query("SELECT pg_current_wal_insert_lsn() - '0/0'").scalar_one()
            commits = query("SELECT txid_snapshot_xmax(txid_current_snapshot())").scalar_one()
        else:
            status = {name: value for name, value in query("SHOW GLOBAL STATUS")}  # noqa: C416 - a result has keys()
            rows = sum(int(status[f"Innodb_rows_{verb}"]) for verb in ("inserted", "updated", "deleted"))
            log_bytes = sum(log[1] for log in query("SHOW BINARY LOGS"))
            commits = query("SELECT @@gtid_executed").scalar_one().rpartition("-")[2]

    return {"rows": int(rows), "log_bytes": int(log_bytes), "write_transactions": int(commits)}


def _read_size(engine: Engine, table: str) -> int:
    with engine.connect() as connection:
        if engine.dialect.name == "postgresql":
            return int(connection.scalar(text(f"SELECT pg_total_relation_size('{table}')")))

        connection.exec_driver_sql(f"ANALYZE TABLE {table}")
        # The size of the file would include megabytes that InnoDB has only reserved.
        sql = (
            "SELECT SUM(stat_value) * @@innodb_page_size FROM mysql.innodb_index_stats"
            f" WHERE database_name = DATABASE() AND table_name = '{table}' AND stat_name = 'n_leaf_pages'"
        )
        return int(connection.scalar(text(sql)))


def describe_event(summary: Summary) -> dict[str, str]:
    """Return the figures for one event by label. Those in parentheses are for handlers without a session."""
    disk = summary["disk"]
    return {
        "Rows inserted, updated or deleted": _format_both(summary, "rows"),
        "Write transactions": _format_both(summary, "write_transactions"),
        "WAL or binary log, kB": _format_both(summary, "log_bytes", 1e-3, decimals=1),
        "Round trips of the relay and the consumers": _format_both(summary, "round_trips"),
        "Disk for the outbox, bytes": str(disk["outbox"]),
        "Disk for the database broker, bytes": str(disk["broker"]),
        "Disk for each consumer's inbox, bytes": str(disk["inbox"]),
    }


def describe_day(summary: Summary) -> dict[str, str]:
    """Return the figures for `EVENTS_PER_DAY` with the default retention periods, by label."""
    per_day = {part: size * EVENTS_PER_DAY / 1e9 for part, size in summary["disk"].items()}
    stored = {
        "Outbox for 7 days, GB": 7 * per_day["outbox"],
        "Database broker for 7 days, GB": 7 * per_day["broker"],
        "Three inboxes for 30 days, GB": 30 * len(CONSUMERS) * per_day["inbox"],
    }
    return {
        "Write transactions per second": _format_both(summary, "write_transactions", RATE),
        "Round trips per second": _format_both(summary, "round_trips", RATE),
        "WAL or binary log per day, GB": _format_both(summary, "log_bytes", EVENTS_PER_DAY / 1e9, decimals=1),
        **{label: f"{size:.1f}" for label, size in stored.items()},
        "All tables, GB": f"{sum(stored.values()):.0f}",
    }


def _format_both(summary: Summary, name: str, factor: float = 1.0, decimals: int = 0) -> str:
    return f"{summary['session'][name] * factor:.{decimals}f} ({summary['no_session'][name] * factor:.{decimals}f})"


def format_table(summary: Summary) -> str:
    rows = describe_event(summary) | describe_day(summary)
    return "\n".join(f"{label:<45}{value}" for label, value in rows.items())

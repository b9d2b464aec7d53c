"""Compare the cost of ``outbox.add`` with that of two hand-written inserts in a business transaction.

Three kinds of transaction alternate on one connection: only the business row, the row plus two inserts through the
driver, and the row plus ``outbox.add``. Every transaction commits, so the results include the disk write. The inserts
and the ``add`` call are also timed separately.
"""

from __future__ import annotations

import argparse
import json
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from statistics import median, quantiles
from typing import Any

from sqlalchemy import Connection, Engine, create_engine, make_url, text

from bench import machine
from bench.servers import DATABASES, find_server, fresh_database
from pillarbox.db.connections.engines import sqlite_engine
from pillarbox.db.migrations.install import install
from pillarbox.events.event import Event
from pillarbox.events.partitions import hash_of, partition_of
from pillarbox.outbox import Outbox

TABLE = "CREATE TABLE shop_order (id INTEGER PRIMARY KEY, total VARCHAR(20) NOT NULL)"
BUSINESS = text("INSERT INTO shop_order (id, total) VALUES (:id, '19.90')")
EVENT = (
    "INSERT INTO outbox_event (event_id, event_type, schema_version, aggregate_type, aggregate_id, event_key,"
    " destination, content_type, payload, occurred_at, recorded_at) VALUES (?, 'order.created', 1, 'order', ?, ?,"
    " 'orders', 'application/json', ?, ?, {now})"
)
READY = "INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash) VALUES (?, ?, 0, ?)"
NOW = {"postgresql": "clock_timestamp()", "sqlite": "strftime('%Y-%m-%d %H:%M:%f', 'now')"}
KINDS = ("business", "raw", "add")
CALLS = {"raw": "raw call", "add": "add call"}

Write = Callable[[Connection, int], object]


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("add", help="compare outbox.add with two raw inserts")
    parser.add_argument("--database", choices=DATABASES, default="sqlite")
    parser.add_argument("--transactions", type=int, default=2_000, help="transactions of each kind")
    parser.add_argument("--payload", type=int, default=300, metavar="BYTES")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Run the benchmark and add the server version and machine details to the summary."""
    task = AddTask(options.database, options.transactions, options.payload)
    return compare(task) | {"version": find_server(task.database).version, "machine": machine.facts()}


@dataclass(frozen=True, slots=True)
class AddTask:
    """Benchmark parameters: ``transactions`` of each kind, with payloads of about ``payload_bytes``."""

    database: str
    transactions: int
    payload_bytes: int = 300


def compare(task: AddTask) -> dict[str, Any]:
    """Measure each kind of transaction on a new database and return the summary."""
    with fresh_database(task.database) as url:
        sqlite = make_url(url).get_backend_name() == "sqlite"
        engine = sqlite_engine(url) if sqlite else create_engine(url)
        try:
            install(engine, ["outbox"])
            return summarize(task, measure(engine, task))
        finally:
            engine.dispose()


def measure(engine: Engine, task: AddTask) -> dict[str, list[float]]:
    """Return the durations in seconds of each kind of transaction, and of the writes in them (``... call``).

    The first tenth of each series is dropped as warm-up.
    """
    payload = {"text": "x" * max(0, task.payload_bytes - 11)}
    writes: dict[str, Write] = {
        "business": lambda *_: None,
        "raw": write_raw(engine, payload),
        "add": write_with_add(engine, payload),
    }
    seconds: dict[str, list[float]] = {kind: [] for kind in (*KINDS, *CALLS.values())}
    with engine.connect() as connection:
        connection.execute(text(TABLE))
        connection.commit()
        for number in range(task.transactions * len(KINDS)):
            kind = KINDS[number % len(KINDS)]
            start = time.perf_counter()
            with connection.begin():
                connection.execute(BUSINESS, {"id": number})
                called = time.perf_counter()
                writes[kind](connection, number)
                if kind in CALLS:
                    seconds[CALLS[kind]].append(time.perf_counter() - called)
            seconds[kind].append(time.perf_counter() - start)
    return {kind: durations[len(durations) // 10 :] for kind, durations in seconds.items()}


def write_with_add(engine: Engine, payload: dict[str, str]) -> Write:
    """Return a function that writes an event with ``outbox.add``."""
    outbox = Outbox(bind=engine)

    def write(connection: Connection, number: int) -> None:
        outbox.add(connection, Event(payload, type="order.created", aggregate=("order", number)), to="orders")

    return write


def write_raw(engine: Engine, payload: dict[str, str]) -> Write:
    """Return a function that writes an event directly through the driver, without any validation."""
    dialect = engine.dialect.name
    placeholder = "?" if dialect == "sqlite" else "%s"
    now = NOW.get(dialect, "UTC_TIMESTAMP(6)")
    event = EVENT.replace("?", placeholder).format(now=now) + (" RETURNING id" if dialect == "postgresql" else "")
    ready = READY.replace("?", placeholder)

    def write(connection: Connection, number: int) -> None:
        moment: object = datetime.now(UTC)
        if dialect == "sqlite":
            moment = str(moment)
        key = str(number)
        cursor: Any = connection.connection.cursor()
        cursor.execute(event, (str(uuid.uuid4()), key, key, json.dumps(payload).encode(), moment))
        row_id = cursor.fetchone()[0] if dialect == "postgresql" else cursor.lastrowid
        key_hash = hash_of(key)
        cursor.execute(ready, (partition_of(key_hash), row_id, key_hash))
        cursor.close()

    return write


def summarize(task: AddTask, seconds: dict[str, list[float]]) -> dict[str, Any]:
    """Summarize the durations, in microseconds.

    ``added_microseconds`` is the extra time per transaction compared with the hand-written inserts. ``ratio`` compares
    whole transactions, and ``call_ratio`` compares only the ``add`` call with the inserts.
    """
    medians = {kind: median(durations) * 1e6 for kind, durations in seconds.items()}
    return {
        "bench": "add",
        "database": task.database,
        "transactions": task.transactions,
        "payload_bytes": task.payload_bytes,
        "p50_microseconds": {kind: round(value) for kind, value in medians.items()},
        "p99_microseconds": {kind: round(quantiles(durations, n=100)[98] * 1e6) for kind, durations in seconds.items()},
        "added_microseconds": round(medians["add"] - medians["raw"], 1),
        "ratio": round(medians["add"] / medians["raw"], 3),
        "call_ratio": round(medians["add call"] / medians["raw call"], 3) if "add call" in medians else None,
    }


def format_table(summary: dict[str, Any]) -> str:
    lines = [f"one event in a transaction on {summary['database']}, {summary['transactions']:,} of each kind"]
    for kind in summary["p50_microseconds"]:
        p50, p99 = summary["p50_microseconds"][kind], summary["p99_microseconds"][kind]
        lines.append(f"{kind:9} p50 {p50:>7,} us   p99 {p99:>7,} us")
    last = f"add costs {summary['added_microseconds']:,} us more than raw, ratio {summary['ratio']:.2f}"
    return "\n".join([*lines, last])

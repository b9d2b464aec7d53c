"""Measure how long events wait after a relay is killed or frozen, with default settings.

Each round runs real `pillarbox relay` processes on a new database. After the fault, it commits one event for each of 64
keys, which covers all partitions, and waits until the broker has confirmed all of them. Rounds mostly wait, so they run
concurrently. Only two of them start at a time, because starting a relay needs a second of CPU time.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from threading import Semaphore
from typing import Any, NamedTuple

from sqlalchemy import Engine, NullPool, create_engine

from bench import machine
from bench.servers import DATABASES, find_server, fresh_broker, fresh_database, install_tables, log_progress
from pillarbox import Event, Outbox
from pillarbox.events.partitions import PARTITIONS
from services.own_pgbouncer import run_pgbouncer

FAULTS = {
    "kill": "kill -9, with a second relay",
    "restart": "kill -9 and restart, without start-up time",
    "freeze": "freeze, with a second relay",
    "freeze-in-transaction": "freeze while holding row locks",
    "pooler": "kill -9 behind PgBouncer",
}
DEFAULT_FAULTS = ["kill", "restart", "freeze"]
SHORT_FAULTS = ("kill", "restart")
KEYS = 64
TIMEOUT = 90.0
MAX_CONCURRENT_ROUNDS = 12  # Each round needs about ten database connections.


class Case(NamedTuple):
    database: str
    fault: str


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("takeover", help="measure takeover from a dead relay")
    parser.add_argument("--databases", nargs="+", choices=DATABASES, default=["postgres", "mysql"])
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=DEFAULT_FAULTS)
    parser.add_argument("--rounds", type=int, default=5)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the seconds from the fault until all events are published, for each database and fault."""
    cases = [
        Case(database, fault)
        for fault in sorted(options.faults, key=lambda fault: fault in SHORT_FAULTS)  # Slow cases start first.
        for database in options.databases
        if fault != "pooler" or database == "postgres"
    ]
    versions = {database: find_server(database).version for database in options.databases}
    starting = Semaphore(2)
    with ThreadPoolExecutor(MAX_CONCURRENT_ROUNDS) as pool:
        futures = {case: [pool.submit(run_round, case, starting) for _ in range(options.rounds)] for case in cases}
    seconds = {case: [future.result() for future in rounds] for case, rounds in futures.items()}
    results: list[dict[str, Any]] = [
        {**case._asdict(), "median_seconds": statistics.median(values), "seconds": values}
        for case, values in seconds.items()
    ]
    slowest = {row["fault"]: row["median_seconds"] for row in sorted(results, key=lambda row: row["median_seconds"])}
    return {
        "bench": "takeover",
        "versions": versions,
        "results": results,
        "slowest_median_seconds": slowest,
        "machine": machine.facts(),
    }


def run_round(case: Case, starting: AbstractContextManager[object]) -> float:
    """Return the seconds for which events waited. ``starting`` limits how many rounds start processes at once."""
    with ExitStack() as stack:
        with starting:
            url = stack.enter_context(fresh_database(case.database))
            broker = stack.enter_context(fresh_broker("database"))
            install_tables(url)
            engine = create_engine(url, pool_size=1)
            stack.callback(engine.dispose)
            relay_url = stack.enter_context(run_pgbouncer(url)) if case.fault == "pooler" else url
            command = [sys.executable, "-m", "pillarbox", "relay", "--database", relay_url, "--broker", broker.url]
            count = 1 if case.fault == "restart" else 2
            relays = {name: stack.enter_context(_process([*command, "--relay-id", name])) for name in "ab"[:count]}
            _wait(lambda: _is_balanced(engine, count))
            _add_events(engine)
            _wait(lambda: _is_published(engine))
            victim = _scalar(engine, "SELECT owner FROM pillarbox_partition WHERE partition_no = 0")
            if case.fault == "freeze-in-transaction":
                _freeze_in_transaction(relays[victim], engine)
            else:
                relays[victim].send_signal(signal.SIGSTOP if case.fault == "freeze" else signal.SIGKILL)

            started_at = time.monotonic()
            _add_events(engine)
            if case.fault == "restart":
                stack.enter_context(_process(command))
                _wait(lambda: _scalar(engine, "SELECT COUNT(*) FROM pillarbox_relay") == 2)
                started_at = time.monotonic()

            if case.fault in SHORT_FAULTS:  # Starting another round now would take CPU time from the measurement.
                _wait(lambda: _is_published(engine))

        _wait(lambda: _is_published(engine))
        seconds = round(time.monotonic() - started_at, 2)

    log_progress(f"{case.database}, {case.fault}: {seconds} s")
    return seconds


@contextmanager
def _process(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def _freeze_in_transaction(relay: subprocess.Popen[bytes], engine: Engine) -> None:
    """Freeze the relay while it has locked partition 0. Holding that lock first makes the relay wait for it."""
    lock = "SELECT 1 FROM pillarbox_partition WHERE partition_no = 0 FOR UPDATE"
    blocker = create_engine(engine.url, poolclass=NullPool)

    def try_to_freeze() -> bool:
        with blocker.begin() as connection:
            connection.exec_driver_sql(lock)
            _add_events(engine, scheduled=True)  # The relay moves due events in a transaction.
            time.sleep(1.5)
            relay.send_signal(signal.SIGSTOP)
            os.waitpid(relay.pid, os.WUNTRACED)

        time.sleep(0.1)
        if _scalar(engine, f"{lock} SKIP LOCKED") is None:
            return True

        relay.send_signal(signal.SIGCONT)
        return False

    _wait(try_to_freeze)


def _add_events(engine: Engine, *, scheduled: bool = False) -> None:
    outbox = Outbox()
    available_at = datetime.now(UTC) + timedelta(seconds=0.5) if scheduled else None
    with engine.begin() as connection:
        for key in range(KEYS):
            event: Event[dict[str, str]] = Event({}, type="order.created", aggregate=("order", key))
            outbox.add(connection, event, to="bench", available_at=available_at)


def _is_balanced(engine: Engine, relays: int) -> bool:
    shares = "SELECT COUNT(*) AS owned FROM pillarbox_partition WHERE owner <> '' GROUP BY owner"
    balanced = _scalar(engine, f"SELECT COUNT(*) FROM ({shares}) s WHERE owned = {PARTITIONS // relays}")
    return bool(balanced == relays and _scalar(engine, "SELECT COUNT(*) FROM pillarbox_relay") == relays)


def _is_published(engine: Engine) -> bool:
    return not _scalar(
        engine, "SELECT (SELECT COUNT(*) FROM pillarbox_ready) + (SELECT COUNT(*) FROM pillarbox_parked)"
    )


def _scalar(engine: Engine, sql: str) -> Any:
    with engine.connect() as connection:
        return connection.exec_driver_sql(sql).scalar()


def _wait(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"the relays did not reach the expected state within {TIMEOUT:g} s")
        time.sleep(0.1)


def format_table(summary: dict[str, Any]) -> str:
    return "\n".join(
        f"{row['database']:<10}{FAULTS[row['fault']]:<45}"
        f"median {row['median_seconds']:5.1f} s, max {max(row['seconds']):5.1f} s"
        for row in summary["results"]
    )

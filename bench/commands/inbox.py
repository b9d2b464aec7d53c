"""Measure the cost of the inbox, per event and in batches.

Each event is applied by inserting one row. The sides alternate:

- ``bare``: only that insert, one transaction per event.
- ``single``: ``Inbox.once``, then the insert.
- ``batch``: ``Inbox.once_each`` and a multi-row insert, one transaction per batch.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median
from typing import Any

from sqlalchemy import BigInteger, Column, Connection, Engine, MetaData, Table, insert, text

from bench import machine
from bench.servers import DATABASES, find_server, fresh_database
from pillarbox.db.connections.engines import relay_engine
from pillarbox.db.migrations.install import install
from pillarbox.inbox import Inbox

EFFECTS = Table("bench_effect", MetaData(), Column("id", BigInteger, primary_key=True, autoincrement=False))

Apply = Callable[[Engine, range], None]


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("inbox", help="measure the cost of inbox records")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--events", type=int, default=2_000, help="events per round for each unbatched side")
    parser.add_argument("--batch", type=int, default=500)
    parser.add_argument("--rounds", type=int, default=3)
    parser.set_defaults(run=run, table=format_table)


@dataclass(frozen=True, slots=True)
class InboxTask:
    """Benchmark parameters. The batch side gets ten times as many events, ``batch`` per transaction."""

    database: str
    events: int
    batch: int = 500
    rounds: int = 3


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Run the benchmark and add the server version and machine details to the summary."""
    task = InboxTask(options.database, options.events, options.batch, options.rounds)
    return measure(task) | {"version": find_server(task.database).version, "machine": machine.facts()}


def measure(task: InboxTask) -> dict[str, Any]:
    """Return each side's median rate and median CPU time per event."""
    rounds: dict[str, list[tuple[float, float]]] = {}
    with fresh_database(task.database) as url:
        engine = relay_engine(url)
        install(engine, ["inbox"])
        EFFECTS.create(engine)
        next_id = 0
        for _ in range(task.rounds):
            for side, apply in SIDES.items():
                events = task.events * 10 if side == "batch" else task.events
                numbers = range(next_id, next_id + events)
                next_id += events
                step = task.batch if side == "batch" else 1
                rounds.setdefault(side, []).append(timed(engine, apply, numbers, step))
        engine.dispose()
    return summarize(task, rounds)


def timed(engine: Engine, apply: Apply, numbers: range, step: int) -> tuple[float, float]:
    """Return (events per second, CPU seconds per event)."""
    began, cpu = time.perf_counter(), time.process_time()
    for start in range(0, len(numbers), step):
        apply(engine, numbers[start : start + step])
    return len(numbers) / (time.perf_counter() - began), (time.process_time() - cpu) / len(numbers)


def _bare(engine: Engine, numbers: range) -> None:
    with engine.begin() as connection:
        _effect(connection, numbers)


def _single(engine: Engine, numbers: range) -> None:
    with engine.begin() as connection:
        if INBOX.once(connection, _event_id(numbers[0])):
            _effect(connection, numbers)


def _batch(engine: Engine, numbers: range) -> None:
    with engine.begin() as connection:
        new = INBOX.once_each(connection, [_event_id(number) for number in numbers])
        assert len(new) == len(numbers)
        connection.execute(insert(EFFECTS), [{"id": number} for number in numbers])


def _effect(connection: Connection, numbers: range) -> None:
    connection.execute(text("INSERT INTO bench_effect (id) VALUES (:id)"), {"id": numbers[0]})


def _event_id(number: int) -> str:
    return f"01977a3c-{number >> 32 & 0xFFFF:04x}-7000-8000-{number & 0xFFFFFFFFFFFF:012x}"


INBOX = Inbox("bench")
SIDES: dict[str, Apply] = {"bare": _bare, "single": _single, "batch": _batch}


def summarize(task: InboxTask, rounds: dict[str, list[tuple[float, float]]]) -> dict[str, Any]:
    """Summarize the rounds."""
    rates = {side: round(median(rate for rate, _ in results)) for side, results in rounds.items()}
    cpu = {side: round(median(cost for _, cost in results) * 1e6, 1) for side, results in rounds.items()}
    return {
        "bench": "inbox",
        "database": task.database,
        "events": task.events,
        "batch": task.batch,
        "rounds": task.rounds,
        "events_per_second": rates,
        "cpu_microseconds_per_event": cpu,
    }


def format_table(summary: dict[str, Any]) -> str:
    lines = [f"{summary['database']}, {summary['events']:,} events, batches of {summary['batch']}"]
    for side, rate in summary["events_per_second"].items():
        lines.append(
            f"{side:>8} {rate:>10,}/s {summary['cpu_microseconds_per_event'][side]:>10,.1f} us of CPU per event"
        )
    return "\n".join(lines)

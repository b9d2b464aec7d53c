"""Compare a consumer with a raw loop that decodes, writes an inbox record and one business row, and commits.

Both read the same messages from memory, so the results cover only the consumer and its database. Events are consumed
one per transaction and in batches. The two sides alternate, and the median round is reported. CPU time per event is
reported too, because other load on the machine affects it less than the rate.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any
from uuid import uuid4

from sqlalchemy import Column, Engine, Integer, MetaData, String, Table, create_engine, func, insert, select
from sqlalchemy.orm import Session

from bench import machine
from bench.raw import consumer as raw_consumer
from bench.servers import DATABASES, find_server, fresh_database
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.consumer import Consumer, ConsumerSettings, Received
from pillarbox.db.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install

SINGLE, BATCH = "one by one", "in batches"
EFFECT = Table(
    "bench_effect",
    MetaData(),
    Column("id", Integer, primary_key=True, autoincrement=True),
    Column("event_id", String(100), nullable=False),
    Column("total", Integer, nullable=False),
)


@dataclass(frozen=True, slots=True)
class ConsumeTask:
    """Benchmark parameters: events per round for each mode, and ``batch`` events per transaction when batching."""

    database: str
    single: int = 2_000
    batched: int = 20_000
    batch: int = 500
    rounds: int = 3


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("consume", help="compare a consumer with a raw loop")
    parser.add_argument("--database", choices=[name for name in DATABASES if name != "sqlite"], default="postgres")
    parser.add_argument("--single", type=int, default=2_000, help="events per round that are consumed one by one")
    parser.add_argument("--batched", type=int, default=20_000, help="events per round that are consumed in batches")
    parser.add_argument("--batch", type=int, default=500, help="events per transaction")
    parser.add_argument("--rounds", type=int, default=3)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Run the benchmark and add the server version and machine details to the summary."""
    task = ConsumeTask(options.database, options.single, options.batched, options.batch, options.rounds)
    return compare(task) | {"version": find_server(task.database).version, "machine": machine.facts()}


def compare(task: ConsumeTask) -> dict[str, Any]:
    """Return the rate and the CPU time per event for both sides in both modes."""
    results: dict[tuple[str, str], list[Round]] = {}
    with fresh_database(task.database) as url:
        engine = create_engine(url)
        install(engine, ["inbox"])
        EFFECT.create(engine)
        for _ in range(task.rounds):
            for kind, number, batch in ((SINGLE, task.single, 1), (BATCH, task.batched, task.batch)):
                for side, consume in (("raw", consume_raw), ("product", consume_with_product)):
                    messages = make_messages(number)
                    results.setdefault((kind, side), []).append(timed(engine, url, messages, batch, consume))
        engine.dispose()
    return summarize(task, results)


@dataclass(frozen=True, slots=True)
class Round:
    """One measurement."""

    per_second: float
    cpu_microseconds: float


def timed(
    engine: Engine, url: str, messages: Sequence[IncomingMessage], batch: int, consume: Callable[[str, Any, int], None]
) -> Round:
    """Time the consumption of the messages. Raise RuntimeError unless each one produced a row."""
    before, cpu, start = count_rows(engine), time.process_time(), time.perf_counter()
    consume(url, messages, batch)
    seconds, cpu = time.perf_counter() - start, time.process_time() - cpu
    if count_rows(engine) - before != len(messages):
        raise RuntimeError(f"{len(messages)} events produced {count_rows(engine) - before} rows")
    return Round(len(messages) / seconds, cpu / len(messages) * 1e6)


def count_rows(engine: Engine) -> int:
    with engine.connect() as connection:
        return int(connection.scalar(select(func.count()).select_from(EFFECT)) or 0)


def make_messages(number: int) -> list[IncomingMessage]:
    """Create messages with new event IDs, spread over 100 keys."""
    moment = "2026-01-02T03:04:05.678901Z"
    return [
        IncomingMessage(
            "orders",
            {"id": str(uuid4()), "eventType": "order.created", "schemaVersion": "1", "occurredAt": moment},
            b'{"total":%d,"text":"%s"}' % (n, b"x" * 250),
            f"order-{n % 100}",
            n,
            redelivered=False,
        )
        for n in range(number)
    ]


def consume_raw(url: str, messages: Sequence[IncomingMessage], batch: int) -> None:
    """Consume the messages with the raw loop."""
    raw_consumer.consume(url, messages, batch)


def consume_with_product(url: str, messages: Sequence[IncomingMessage], batch: int) -> None:
    """Consume the messages with a Pillarbox consumer."""
    engine = consumer_engine(url)
    feed = InMemoryBroker(messages)
    consumer = Consumer(
        "bench",
        database=engine,
        broker=feed,
        sources=["orders"],
        settings=ConsumerSettings(batch=batch, prefetch=1_000),
    )
    feed.when_done = consumer.stop
    if batch == 1:

        @consumer.on("order.created")
        def handle_event(event: Received[dict[str, Any]], session: Session) -> None:
            session.execute(insert(EFFECT), {"event_id": event.id, "total": event.payload["total"]})

    else:

        @consumer.on_batch("order.created")
        def handle_batch(events: list[Received[dict[str, Any]]], session: Session) -> None:
            session.execute(insert(EFFECT), [{"event_id": e.id, "total": e.payload["total"]} for e in events])

    consumer.run()
    engine.dispose()


class InMemoryBroker:
    """An in-memory broker that also acts as its own message source."""

    def __init__(self, messages: Sequence[IncomingMessage]) -> None:
        self._messages = messages
        self._next = 0
        self._unacknowledged = len(messages)
        self.when_done: Callable[[], None] = lambda: None

    def source(self, _consumer: str, _sources: Sequence[str]) -> InMemoryBroker:
        return self

    def open(self) -> None:
        """Do nothing: there is no connection."""

    def poll(self, _timeout: float, limit: int) -> list[IncomingMessage]:
        messages = list(self._messages[self._next : self._next + limit])
        self._next += len(messages)
        return messages

    def owns(self, _incoming: IncomingMessage) -> bool:
        return True

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        self._unacknowledged -= len(done)
        if not self._unacknowledged:
            self.when_done()

    def dead_letter(self, incoming: IncomingMessage, reason: str, attempts: int) -> None:
        raise RuntimeError(f"{incoming.headers} was dead-lettered after {attempts} attempts: {reason}")

    def retry_later(self, incoming: IncomingMessage, seconds: float, reason: str, attempts: int) -> None:
        raise RuntimeError(f"{incoming.headers} needs a retry in {seconds} s after {attempts} attempts: {reason}")

    def close(self) -> None:
        """Do nothing: there is no connection."""


def summarize(task: ConsumeTask, results: dict[tuple[str, str], list[Round]]) -> dict[str, Any]:
    """Summarize the rounds. ``ratio`` is the product's rate divided by the raw loop's."""
    rates = {pair: median(result.per_second for result in rounds) for pair, rounds in results.items()}
    summary: dict[str, Any] = {"bench": "consume", "database": task.database, "batch": task.batch}
    for kind, name in ((SINGLE, "single"), (BATCH, "batched")):
        summary[name] = {
            "events_per_second": {side: round(rates[kind, side]) for side in ("raw", "product")},
            "cpu_microseconds_per_event": {
                side: round(median(result.cpu_microseconds for result in results[kind, side]), 1)
                for side in ("raw", "product")
            },
            "ratio": round(rates[kind, "product"] / rates[kind, "raw"], 3),
        }
    return summary


def format_table(summary: dict[str, Any]) -> str:
    lines = [f"consuming on {summary['database']}, {summary['batch']} events per batch, one row written per event"]
    for name, title in (("single", SINGLE), ("batched", BATCH)):
        result = summary[name]
        for side in ("raw", "product"):
            rate, cpu = result["events_per_second"][side], result["cpu_microseconds_per_event"][side]
            lines.append(f"{title:11} {side:8} {rate:>8,} events/s  {cpu:>8,} us CPU per event")
        lines.append(f"{title:11} ratio {result['ratio']:.2f}")
    return "\n".join(lines)

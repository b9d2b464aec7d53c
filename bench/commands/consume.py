"""Compare a consumer with a raw loop on a backlog in a real broker.

Both sides decode each event, write its inbox record, and call the same handler, which inserts one row per event. The
consumer has its default settings, except for ``batch``. It has several workers, and the raw loop has one thread.
The sides alternate, and the medians are reported. The time runs from the start of the first handler call to the end of
the last one, so it excludes connecting and joining a group.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from statistics import median
from typing import Any, NamedTuple

from confluent_kafka.admin import AdminClient
from sqlalchemy import Column, Engine, Integer, MetaData, String, Table, func, insert, select, text
from sqlalchemy.orm import Session

from bench import machine
from bench.raw import consumer as raw_consumer
from bench.raw.consumer import Subscription
from bench.servers import DATABASES, TOPIC_PARTITIONS, find_server, fresh_broker, fresh_database, log_progress
from pillarbox import Consumer, ConsumerSettings, Received
from pillarbox.brokers.publishing import Confirmed
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.events.codec import JSON
from pillarbox.events.ids import EventIdGenerator
from pillarbox.events.message import Message
from pillarbox_lab.brokers import open_publisher
from services import access

BROKERS = ("kafka", "rabbitmq")
SIDES = ("raw", "product")
NAME = "bench"
EFFECT = Table(
    "bench_effect",
    MetaData(),
    Column("id", Integer, primary_key=True, autoincrement=True),
    Column("event_id", String(100), nullable=False),
    Column("total", Integer, nullable=False),
)


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("consume", help="compare a consumer with a raw loop")
    parser.add_argument("--database", choices=[name for name in DATABASES if name != "sqlite"], default="postgres")
    parser.add_argument("--brokers", choices=BROKERS, nargs="+", default=BROKERS)
    parser.add_argument("--events", type=int, default=20_000, help="events per round; more than two batches")
    parser.add_argument("--batch", type=int, default=500, help="events per transaction")
    parser.add_argument("--rounds", type=int, default=5)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Measure both sides on each broker."""
    versions = {name: find_server(name).version for name in (options.database, *options.brokers)}
    with fresh_database(options.database) as url:
        engine = consumer_engine(url)
        try:
            install(engine, ["inbox"])
            EFFECT.create(engine)
            brokers = {broker: compare(broker, engine, options) for broker in options.brokers}
        finally:
            engine.dispose()

    task = {name: getattr(options, name) for name in ("database", "events", "batch", "rounds")}
    return {"bench": "consume", **task, "brokers": brokers, "versions": versions, "machine": machine.facts()}


class Round(NamedTuple):
    """One measurement. The CPU time includes the broker client's threads, but not the servers."""

    events_per_second: float
    cpu_microseconds_per_event: float
    events_per_call: float


def compare(broker: str, engine: Engine, options: argparse.Namespace) -> dict[str, Any]:
    """Return the medians of both sides. ``ratio`` is the product's rate divided by the raw loop's."""
    rounds: dict[str, list[Round]] = {side: [] for side in SIDES}
    with BACKLOGS[broker](options.events) as (url, source, prepare):
        subscription = Subscription(NAME, url, source, engine, insert_rows, options.events, options.batch)
        for number in range(options.rounds):
            for side in reversed(SIDES) if number % 2 else SIDES:
                prepare()
                rounds[side].append(measure(raw_consumer.consume if side == "raw" else consume, subscription))
                log_progress(f"{broker}, {side}: {rounds[side][-1].events_per_second:,.0f} events/s")

    medians = {}
    for field in Round._fields:
        values = {side: [getattr(result, field) for result in rounds[side]] for side in SIDES}
        medians[field] = {side: round(median(values[side]), 1) for side in SIDES}

    rates = medians["events_per_second"]
    every_round = {side: [round(result.events_per_second, 1) for result in rounds[side]] for side in SIDES}
    return {**medians, "rates": every_round, "ratio": round(rates["product"] / rates["raw"], 3)}


def insert_rows(events: Sequence[tuple[str, Any]], session: Session) -> None:
    """Do the work of the handler, which is the same for both sides."""
    rows = [{"event_id": event_id, "total": len(payload["text"])} for event_id, payload in events]
    session.execute(insert(EFFECT), rows)


def measure(side: Callable[[Subscription], None], subscription: Subscription) -> Round:
    """Time one side. Raise RuntimeError unless each event produced one row."""
    starts: list[tuple[float, float]] = []
    ends: list[tuple[float, float]] = []

    def timed_handler(events: Sequence[tuple[str, Any]], session: Session) -> None:
        starts.append((time.perf_counter(), time.process_time()))
        subscription.handler(events, session)
        ends.append((time.perf_counter(), time.process_time()))

    with subscription.engine.begin() as connection:
        for table in ("pillarbox_inbox_event", EFFECT.name):
            connection.execute(text(f"TRUNCATE TABLE {table}"))

    side(replace(subscription, handler=timed_handler))
    with subscription.engine.connect() as connection:
        rows, distinct = connection.execute(select(func.count(), func.count(EFFECT.c.event_id.distinct()))).one()
    if rows != distinct or rows != subscription.events:
        raise RuntimeError(f"{subscription.events} events produced {rows} rows, for {distinct} distinct events")

    start, start_cpu = min(starts)
    end, end_cpu = max(ends)
    return Round(rows / (end - start), (end_cpu - start_cpu) / rows * 1e6, rows / len(ends))


def consume(subscription: Subscription) -> None:
    """Consume the events with a Pillarbox consumer."""
    is_rabbitmq = subscription.broker.startswith("amqp")
    options = "?allow_delivery_limit=*" if is_rabbitmq else ""  # The queue has no policy.
    consumer = Consumer(
        subscription.name,
        database=subscription.engine,
        broker=subscription.broker + options,
        sources=[f"queue:{subscription.source}" if is_rabbitmq else subscription.source],
        settings=ConsumerSettings(batch=subscription.batch),
    )
    handled: set[str] = set()

    @consumer.on_batch("order.created")
    def handle(events: list[Received[Any]], session: Session) -> None:
        subscription.handler([(event.id, event.payload) for event in events], session)
        handled.update([event.id for event in events])
        if len(handled) >= subscription.events:
            consumer.stop()

    consumer.run()


# Backlogs


class Backlog(NamedTuple):
    """A topic or queue. After each call of ``prepare``, all events are waiting in it."""

    url: str
    source: str
    prepare: Callable[[], None]


@contextmanager
def kafka_backlog(events: int) -> Iterator[Backlog]:
    """Publish once, and delete the consumer group before each round."""
    url = find_server("kafka").url
    admin = AdminClient({"bootstrap.servers": access.bootstrap_of(url), "log_level": 0})
    topic = access.create_topic(admin, TOPIC_PARTITIONS, 3, {})

    def delete_group() -> None:
        admin.delete_consumer_groups([NAME])[NAME].exception(30)  # There is no group before the first round.

    try:
        publish(url, topic, events)
        yield Backlog(url, topic, delete_group)
    finally:
        delete_group()
        for deletion in admin.delete_topics([topic]).values():
            deletion.exception(30)


@contextmanager
def rabbitmq_backlog(events: int) -> Iterator[Backlog]:
    """Fill a quorum queue before each round."""
    with fresh_broker("rabbitmq") as broker:
        yield Backlog(broker.url, broker.destination, lambda: publish(broker.url, broker.destination, events))


BACKLOGS = {"kafka": kafka_backlog, "rabbitmq": rabbitmq_backlog}


def publish(url: str, destination: str, events: int) -> None:
    """Publish events of about 300 bytes, each with its own ordering key, as a relay would."""
    new_id = EventIdGenerator().new
    now = datetime.now(UTC)
    template = Message("", "order.created", 1, "order", None, None, now, None, JSON, b"", destination, None)

    with closing(open_publisher(url, timeout=60)) as publisher:
        for start in range(0, events, 1_000):
            messages = [
                template._replace(
                    event_id=str(new_id()),
                    aggregate_id=str(number),
                    key=str(number),
                    payload=b'{"total":%d,"text":"%s"}' % (number, b"x" * 275),
                )
                for number in range(start, min(start + 1_000, events))
            ]
            if failures := [outcome for outcome in publisher.publish(messages) if not isinstance(outcome, Confirmed)]:
                raise RuntimeError(f"the backlog could not be published: {failures[0]}")


def format_table(summary: dict[str, Any]) -> str:
    lines = [f"consuming into {summary['database']}, {summary['batch']} events per batch, one row written per event"]
    for broker, result in summary["brokers"].items():
        for side in SIDES:
            rate, cpu, per_call = (result[field][side] for field in Round._fields)
            lines.append(
                f"{broker:9} {side:8} {rate:>7,.0f} events/s  {cpu:>6,.0f} us CPU per event  {per_call:>4.0f} per call"
            )
        lines.append(f"{broker:9} ratio {result['ratio']:.2f}")

    return "\n".join(lines)

"""Create a temporary database and broker destination for each round, on the servers that the tests use."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

import nats
import pika
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from nats.js import JetStreamManager
from pika.adapters.blocking_connection import BlockingChannel
from sqlalchemy import create_engine

from pillarbox.brokers.database.sql.topics import Topics
from pillarbox.db.migrations.install import install
from services import access

DATABASES = ("sqlite", *access.DATABASES)
BROKERS = (*access.BROKERS, "null")
TOPIC_PARTITIONS = 6
Settings = dict[str, str | int | float | bool]  # Kafka client settings.
ARRIVAL_TIMEOUT = 20.0  # Seconds until a broker's message count must include all confirmed messages.

T = TypeVar("T")


class NoServerError(RuntimeError):
    """A required server is unavailable."""


@dataclass(frozen=True, slots=True)
class Broker:
    """The destination of one round. ``arrived`` counts its messages, and is None for the null broker."""

    url: str
    destination: str
    arrived: Callable[[], int] | None

    def child_config(self, database: str) -> dict[str, Any]:
        """Return the base config of a child process: the database, the broker and the destination."""
        return {"database": database, "broker": self.url, "destination": self.destination}


def describe_servers(database: str, broker: str) -> dict[str, Any]:
    """Return the names and versions of the servers, for the summary."""
    versions = {name: find_server(name).version for name in (database, broker)}
    return {"database": database, "broker": broker, "versions": versions}


def find_server(name: str) -> access.Found:
    """Return the server's URL and version. Raise NoServerError if it is unavailable."""
    if name in ("sqlite", "database", "null"):
        return access.Found(name)
    server = access.look_for(name, access.read_settings())
    if server.problem:
        raise NoServerError(server.problem)
    return server


@contextmanager
def fresh_database(name: str, template: str | None = None) -> Iterator[str]:
    """Yield the URL of a new database. It is empty, or a copy of the PostgreSQL database ``template``."""
    if name != "sqlite":
        try:
            with access.fresh_database(find_server(name).url, template) as url:
                yield url
        finally:
            access.wait_for_removals()  # Keep the cleanup from disturbing the next measurement.
        return

    with TemporaryDirectory(prefix="pillarbox-bench-") as folder:
        yield f"sqlite:///{Path(folder) / 'outbox.db'}"


@contextmanager
def fresh_broker(name: str, partitions: int = TOPIC_PARTITIONS, replicas: int = 3) -> Iterator[Broker]:
    """Yield a new Kafka topic, RabbitMQ quorum queue, NATS stream, database broker on SQLite, or null broker."""
    match name:
        case "kafka":
            yield from _kafka(find_server(name).url, partitions, replicas)
        case "rabbitmq":
            yield from _rabbitmq()
        case "nats":
            yield from _nats(find_server(name).url)
        case "database":
            yield from _database_broker()
        case _:
            yield Broker("null:", "bench", None)


def _kafka(url: str, partitions: int, replicas: int) -> Iterator[Broker]:
    bootstrap: Settings = {"bootstrap.servers": access.bootstrap_of(url), "log_level": 0}
    admin = AdminClient(bootstrap)
    config = {"message.timestamp.type": "LogAppendTime", "min.insync.replicas": str(min(2, replicas))}
    topic = access.create_topic(admin, partitions, replicas, config)
    try:
        _warm_up(bootstrap, topic, partitions)
        with closing(kafka_reader(url)) as reader:
            before = sum(end_offsets(reader, topic))
            yield Broker(url, topic, lambda: sum(end_offsets(reader, topic)) - before)
    finally:
        admin.delete_topics([topic], operation_timeout=20)[topic].result(30)


def _warm_up(bootstrap: Settings, topic: str, partitions: int) -> None:
    """Send warm-up messages. The first writes to a new topic take a second or more, which would skew a short round."""
    producer = Producer({**bootstrap, "acks": "all", "enable.idempotence": True})
    for _ in range(5):
        for number in range(partitions * 20):
            producer.produce(topic, b"warm-up", partition=number % partitions)
        if producer.flush(30):
            raise NoServerError(f"Kafka did not accept messages for {topic} within 30 s")


def kafka_reader(url: str) -> Consumer:
    """Return a consumer that commits no offsets and barely pauses when its fetch queue is full."""
    settings: Settings = {"group.id": "bench", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    return Consumer({"bootstrap.servers": access.bootstrap_of(url), "log_level": 0, **settings})


def end_offsets(consumer: Consumer, topic: str) -> list[int]:
    """Return the end offset of each partition."""
    partitions = [TopicPartition(topic, number) for number in range(_partitions(consumer, topic))]
    return [consumer.get_watermark_offsets(partition, timeout=10)[1] for partition in partitions]


def _partitions(consumer: Consumer, topic: str) -> int:
    return len(consumer.list_topics(topic, timeout=10).topics[topic].partitions)


def fresh_virtual_host() -> AbstractContextManager[str]:
    """Yield the URL of a new RabbitMQ virtual host."""
    management = access.read_settings().get(f"{access.PREFIX}RABBITMQ_MANAGEMENT")
    return access.fresh_virtual_host(find_server("rabbitmq").url, management)


def _rabbitmq() -> Iterator[Broker]:
    with fresh_virtual_host() as vhost_url:
        name = access.unique("bench")
        parameters = pika.URLParameters(vhost_url)
        parameters.heartbeat = 0  # This connection is not polled during a drain.
        connection = pika.BlockingConnection(parameters)

        try:
            channel = connection.channel()
            channel.exchange_declare(name, "topic", durable=True)
            channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"})
            channel.queue_bind(name, name, "#")

            yield Broker(vhost_url, name, lambda: _queue_length(channel, name))
            channel.queue_delete(name)
            channel.exchange_delete(name)
        finally:
            connection.close()


def _queue_length(channel: BlockingChannel, queue: str) -> int:
    return int(channel.queue_declare(queue, passive=True).method.message_count)


def _nats(url: str) -> Iterator[Broker]:
    name = access.unique("bench")
    _call_jetstream(url, lambda api: api.add_stream(name=name, subjects=[name]))
    try:
        yield Broker(url, name, lambda: _call_jetstream(url, lambda api: api.stream_info(name)).state.messages)
    finally:
        _call_jetstream(url, lambda api: api.delete_stream(name))


def _call_jetstream(url: str, request: Callable[[JetStreamManager], Awaitable[T]]) -> T:
    """Connect for one request. The server closes a connection that does not answer its pings during a benchmark."""

    async def call() -> T:
        async with await nats.connect(url) as client:
            return await request(client.jsm())

    return asyncio.run(call())


def _database_broker() -> Iterator[Broker]:
    with TemporaryDirectory(prefix="pillarbox-bench-") as folder:
        url = f"database+sqlite:///{Path(folder) / 'broker.db'}"
        with Topics(url) as topics:
            yield Broker(url, "bench", lambda: sum(map(len, topics.offsets("bench").values())))


def install_tables(url: str) -> None:
    """Create the outbox tables, as `pillarbox init` does."""
    engine = create_engine(url)
    try:
        install(engine, ["outbox"])
    finally:
        engine.dispose()


def log_progress(line: str) -> None:
    """Print progress to standard error, because standard output is reserved for the result."""
    print(line, file=sys.stderr, flush=True)


def wait_for_arrival(broker: Broker, expected: int) -> None:
    """Wait for exactly ``expected`` messages, or raise RuntimeError. A queue's message count can lag briefly."""
    if broker.arrived is None:
        return
    deadline = time.monotonic() + ARRIVAL_TIMEOUT
    while (count := broker.arrived()) != expected:
        if count > expected or time.monotonic() > deadline:
            raise RuntimeError(f"{count} messages arrived, not {expected}")
        time.sleep(0.05)

"""The temporary databases and broker destination that one run of the demo uses."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Engine, create_engine

from pillarbox.db.connections.sqlite import sqlite_engine
from pillarbox.db.connections.tls import enforce_tls
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Destination, Topic
from pillarbox_lab.sandboxes import broker_sandbox
from pillarbox_lab.sandboxes.reservations import PREFIX

_NATS_TIMEOUT = 10.0  # seconds for one request


@dataclass(frozen=True, slots=True)
class DemoBroker:
    """A temporary destination on a broker.

    Attributes:
        url: The broker's URL.
        destination: The topic or exchange to which orders are published.
        consumer: The name of the demo's consumer, the stock service. It is unique to this run, because Kafka would
            share the partitions between all consumers that have the same name.
        source: The topic or queue that the stock service reads.
        source_options: Options that make the broker redeliver a killed consumer's messages within seconds.
        published_ids: Returns the event ID of every message at the destination, including duplicates.
    """

    url: str
    destination: Destination
    consumer: str
    source: str
    source_options: Mapping[str, Any]
    published_ids: Callable[[], list[str]]


def create_demo_engine(url: str) -> Engine:
    """Create an engine as an application would."""
    if url.startswith("sqlite"):
        return sqlite_engine(url)
    engine = create_engine(url, pool_pre_ping=True)
    enforce_tls(engine)
    return engine


@contextmanager
def demo_broker(url: str | None) -> Iterator[DemoBroker]:
    """Create a destination at ``url``, or in a temporary SQLite file if it is None, and remove it on exit."""
    if url is not None and url.startswith("nats:"):
        with _nats_stream(url, PREFIX + secrets.token_hex(6)) as broker:
            yield broker
        return

    with broker_sandbox(url, "demo") as sandbox:
        consumer = f"{sandbox.destination.name}.stock"
        yield DemoBroker(
            sandbox.url,
            sandbox.destination,
            consumer,
            sandbox.source(consumer),
            dict(sandbox.source_options("stock-1")),
            lambda: [record.event_id for record in sandbox.records()],
        )


@contextmanager
def _nats_stream(url: str, name: str) -> Iterator[DemoBroker]:
    """Create a stream with one subject of the same name. Deduplication is off, so that the demo shows duplicates."""
    from pillarbox.brokers.loop_thread import LoopThread
    from pillarbox.brokers.nats.connection import connect
    from pillarbox.brokers.nats.errors import CLIENT_ERRORS, describe_error
    from pillarbox.brokers.nats.reader import NatsTopicReader
    from pillarbox.brokers.nats.url import parse_nats_url

    loop = LoopThread("pillarbox-demo-nats")
    parsed = parse_nats_url(url)

    def manage_stream(action: str, request: Callable[[Any], Awaitable[object]]) -> None:
        async def send_request() -> None:
            connection = await connect(parsed, "pillarbox demo", first=0, seconds=_NATS_TIMEOUT)
            try:
                await request(connection.jsm(timeout=_NATS_TIMEOUT))
            except CLIENT_ERRORS as error:
                raise BrokerUnavailableError(
                    f"Cannot {action} the stream {name}: {describe_error(error)}.",
                    fix="Check that the server runs with JetStream (nats-server -js), and that this user may use it.",
                ) from error
            finally:
                await connection.shut_down()

        loop.run(send_request(), 3 * _NATS_TIMEOUT)

    def read_event_ids() -> list[str]:
        with closing(NatsTopicReader(url, timeout=2 * _NATS_TIMEOUT)) as reader:
            return [record.event_id for batch in reader.read(name, reader.offsets(name)) for record in batch]

    try:
        manage_stream("create", lambda jetstream: jetstream.add_stream(name=name, subjects=[name], storage="file"))
        try:
            yield DemoBroker(url, Topic(name), name, name, {"ack_wait": 3.0}, read_event_ids)
        finally:
            manage_stream("delete", lambda jetstream: jetstream.delete_stream(name))
    finally:
        loop.stop()

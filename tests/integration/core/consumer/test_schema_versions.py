"""A consumer upcasts older schema versions, and handles unknown newer versions according to its policy."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pika
import pytest
from sqlalchemy.orm import Session

from pillarbox import Consumer, Destination, Event, Exchange, Outbox, Received, event_type, install, relay_for, upcaster
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import NewerSchemaVersionError
from pillarbox_lab.conformance.consumer_harness import QUICK_RETRY, to_consumer_arguments
from services.waiting import wait_until
from tests.support.brokers.memory_source import MemoryBroker
from tests.support.plugins.services_fixtures import MakeTopic

WAIT = 60.0


@event_type("order.created", version=1)
@dataclass(frozen=True)
class OrderCreatedV1:
    cents: int


@event_type("order.created", version=3)
@dataclass(frozen=True)
class OrderCreated:
    amount: Decimal
    currency: str


@upcaster(OrderCreated, version=1)
def convert_cents_to_amount(payload: dict[str, Any]) -> dict[str, Any]:
    return {"amount": f"{payload['cents'] / 100:.2f}"}


@upcaster(OrderCreated, version=2)
def add_default_currency(payload: dict[str, Any]) -> dict[str, Any]:
    return {**payload, "currency": "EUR"}


def assert_all_versions_are_upcast(database: str, broker: str, to: str | Destination, source: str) -> None:
    """Add events in three schema versions, and assert that the consumer receives each as the newest version.

    The oldest event is already in the broker when the consumer starts.
    """
    engine = create_own_engine(database)
    install(engine)
    outbox = Outbox(bind=engine)

    def add(payload: object, **options: Any) -> None:
        with Session(engine) as session, session.begin():
            outbox.add(session, Event(payload, aggregate=("order", 1), **options), to=to)

    add(OrderCreatedV1(1990))
    with relay_for(database, broker).running() as relay:
        wait_until_published(relay, 1)
        seen: list[Received[OrderCreated]] = []
        consumer = Consumer("stock", database=consumer_engine(database), broker=broker, sources=[source])

        @consumer.on(OrderCreated)
        def reserve(event: Received[OrderCreated]) -> None:
            seen.append(event)

        add({"amount": "7.00"}, type="order.created", version=2)
        add(OrderCreated(Decimal("5.00"), "CHF"))
        with consumer.start() as running:
            running.wait_until(lambda: len(seen) == 3, WAIT)
    assert [(event.version, event.payload) for event in seen] == [
        (1, OrderCreated(Decimal("19.90"), "EUR")),
        (2, OrderCreated(Decimal("7.00"), "EUR")),
        (3, OrderCreated(Decimal("5.00"), "CHF")),
    ]
    engine.dispose()


def wait_until_published(relay: Any, sent: int) -> None:
    wait_until(lambda: relay.stats.sent >= sent, WAIT)


def test_old_versions_are_upcast_through_postgresql_and_kafka(
    postgres_url: str, kafka_url: str, make_topic: MakeTopic
) -> None:
    topic = make_topic(1)
    assert_all_versions_are_upcast(postgres_url, kafka_url, topic, topic)


def test_old_versions_are_upcast_through_mysql_and_rabbitmq(mysql_url: str, rabbitmq_url: str) -> None:
    with pika.BlockingConnection(pika.URLParameters(rabbitmq_url)) as connection:
        connection.channel().queue_declare("orders", durable=True)
    assert_all_versions_are_upcast(mysql_url, rabbitmq_url, Exchange("", "orders"), "queue:orders")


def newer_version_message(n: int) -> tuple[bytes, dict[str, str]]:
    headers = {"id": f"e-{n}", "eventType": "order.created", "schemaVersion": "4", "occurredAt": "2026-01-01T00:00:00Z"}
    return b'{"amount": "1.00", "currency": "EUR", "vat": 7}', headers


@pytest.fixture
def make_consumer(sqlite_url: str) -> Callable[..., tuple[Consumer, MemoryBroker, list[Any]]]:
    def make(**choices: str) -> tuple[Consumer, MemoryBroker, list[Any]]:
        engine = create_own_engine(sqlite_url)
        install(engine, ["inbox"])
        engine.dispose()
        broker, seen = MemoryBroker(), list[Any]()
        broker.publish("orders", *newer_version_message(1))
        consumer = Consumer(
            "stock",
            database=sqlite_url,
            broker=broker.resolved,
            sources=["orders"],
            **to_consumer_arguments({"retry": QUICK_RETRY, **choices}),
        )

        @consumer.on(OrderCreated)
        def reserve(event: Received[OrderCreated], session: Session) -> None:
            seen.append(event)

        return consumer, broker, seen

    return make


def test_newer_version_is_retried_and_then_dead_lettered_with_a_clear_reason(
    sqlite_url: str,
    make_consumer: Callable[..., tuple[Consumer, MemoryBroker, list[Any]]],
) -> None:
    consumer, _, seen = make_consumer()
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.dead == 1, WAIT)
    engine = create_own_engine(sqlite_url)
    with engine.connect() as connection:
        reason, body, attempts = connection.exec_driver_sql(
            "SELECT error, payload, attempts FROM pillarbox_inbox_parked"
        ).one()
    engine.dispose()
    assert "PB-017" in reason
    assert "has version 4 of 'order.created', but this consumer supports up to 3" in reason
    assert (body, attempts, seen) == (newer_version_message(1)[0], 3, [])


def test_drop_policy_drops_and_counts_a_newer_version(
    make_consumer: Callable[..., tuple[Consumer, MemoryBroker, list[Any]]], caplog: pytest.LogCaptureFixture
) -> None:
    consumer, _, seen = make_consumer(on_newer_version="drop")
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.dropped == 1, WAIT)
    assert (seen, consumer.stats.retried, consumer.stats.dead) == ([], 0, 0)
    assert "PB-017" in caplog.text


def test_raise_policy_stops_the_consumer_at_a_newer_version_without_acknowledging_it(
    make_consumer: Callable[..., tuple[Consumer, MemoryBroker, list[Any]]],
) -> None:
    consumer, broker, seen = make_consumer(on_newer_version="raise")
    with pytest.raises(NewerSchemaVersionError):
        consumer.run()
    assert (seen, consumer.stats.dead, broker.unacknowledged("orders", consumer="stock")) == ([], 0, 1)

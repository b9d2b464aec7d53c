"""A relay and Debezium produce identical Kafka records, so consumers see no difference."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

import pytest
from confluent_kafka import Message as Record
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine

from pillarbox import relay_for
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.outbox.sql.insert import ConnectionExecutor, build_row, insert_with
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.install import install
from pillarbox.events.message import Message
from pillarbox.ops.debezium.settings import ConnectorOptions
from pillarbox_lab.conformance.consumer import DeliveryConformance
from pillarbox_lab.conformance.consumer_harness import make_message
from services.access import DATABASES, bootstrap_of, fresh_database
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.kafka import database as database
from tests.support.ops.debezium import connector_manager, event_id_of, records
from tests.support.plugins.services_fixtures import MakeTopic, require_server

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

EDGE_CASES: list[dict[str, Any]] = [
    {},
    {"key": None, "aggregate_type": None, "aggregate_id": None},
    {"key": "订单 😀 ", "aggregate_id": '"7"', "event_type": "ünï", "schema_version": 2**31 - 1},
    {"headers": json.dumps({"z": '☃"\\\n😀', "a": "", "n": "007", "名": "null", "j": '{"a": 1}'}, ensure_ascii=False)},
    {"payload": b""},
    {"payload": b'{"b": 2.50,  "a": null}'},
    {"payload": bytes(range(256)) * 6_000, "content_type": "application/octet-stream"},
    {"occurred_at": datetime(2026, 3, 29, 2, 30, tzinfo=UTC)},
    {"occurred_at": datetime(1969, 12, 31, 23, 59, 59, 120_000, tzinfo=UTC)},
    {"occurred_at": datetime(9999, 12, 31, 23, 59, 59, 999_999, tzinfo=UTC)},
    *({"key": f"order-{number}"} for number in range(20)),
]


@contextmanager
def publishing_outbox(
    source: str, server: str, kafka: str, connect: str, pending: Sequence[Message] = ()
) -> Iterator[Engine]:
    """Yield the engine of a new outbox whose events are published by the given source."""
    with fresh_database(server) as url:
        engine = create_own_engine(url)
        install(engine, ["outbox"])
        write(engine, pending)
        if source.startswith("debezium"):
            with connector_manager(engine, connect, kafka) as manager:
                customized = source == "debezium"
                manager.register(
                    ResolvedBroker.of(kafka),
                    ConnectorOptions(tuned=customized, plugin=customized, expose_password=True, outbox_is_idle=True),
                )
                yield engine
        else:
            with relay_for(url, kafka).running():
                yield engine
            engine.dispose()


def write(engine: Engine, messages: Sequence[Message]) -> None:
    with engine.begin() as connection:
        for message in messages:
            insert_with(ConnectionExecutor(connection), connection.dialect.name, [build_row(message)])


def content_of(record: Record) -> tuple[Any, ...]:
    return tuple(record.headers()), record.key(), record.value(), record.key() and record.partition()


def first_records(kafka: str, topic: str, messages: Sequence[Message]) -> dict[str, Record]:
    """Wait for the messages, assert at-least-once delivery, and return the first record of each by its event ID.

    Debezium may repeat an event: a snapshot without a lock overlaps the stream, and a restarted task resumes from its
    stored offset. Every repetition must equal the first record, and the first records of a key must be in order.
    """
    event_ids = {message.event_id for message in messages}
    wait_until(lambda: event_ids <= set(map(event_id_of, records(kafka, topic))), seconds=120, interval=0.3)
    first: dict[str, Record] = {}
    for record in records(kafka, topic):
        assert content_of(first.setdefault(event_id_of(record), record)) == content_of(record)
    assert first.keys() == event_ids
    for key in {message.key for message in messages} - {None}:
        written = [message.event_id for message in messages if message.key == key]
        assert [event_id for event_id in first if event_id in written] == written
    return first


@pytest.mark.parametrize("database_name", DATABASES, indirect=True)
def test_key_headers_body_and_partition_are_the_same_from_snapshot_and_stream(
    database_url: str, kafka_url: str, connect_url: str, make_topic: MakeTopic
) -> None:
    events = [make_message("", **changes) for changes in EDGE_CASES * 2]

    def published_records(source: str) -> dict[str, tuple[Any, ...]]:
        topic = make_topic(3)
        messages = [message._replace(destination=topic) for message in events]
        with publishing_outbox(source, database_url, kafka_url, connect_url, messages[: len(EDGE_CASES)]) as engine:
            first_records(kafka_url, topic, messages[: len(EDGE_CASES)])
            write(engine, messages[len(EDGE_CASES) :])
            first = first_records(kafka_url, topic, messages)
        return {event_id: content_of(record) for event_id, record in first.items()}

    by_polling = published_records("polling")
    assert published_records("debezium") == by_polling


class ThroughOutbox(Kafka):
    outbox: Engine

    def send(self, messages: Sequence[Message]) -> None:
        """Publish to a staging topic and copy each record once, because the conformance suite counts deliveries."""
        if unstorable := [message for message in messages if len(message.event_id) > 36]:
            super().send(unstorable)
        storable = [message for message in messages if message not in unstorable]
        staging = self.new_source()
        distinct = [*{message.event_id: message._replace(destination=staging) for message in storable}.values()]
        write(self.outbox, distinct)
        first = first_records(self.broker, staging, distinct)
        producer = Producer({"bootstrap.servers": bootstrap_of(self.broker), "enable.idempotence": True})
        for message in storable:
            record = first[message.event_id]
            producer.produce(
                message.destination, record.value(), record.key(), record.partition(), headers=record.headers()
            )
        assert producer.flush(60) == 0


# The test above proves that the relay's records equal those of "debezium" on every database, so they need no run here.
SOURCES = [("debezium", "mysql"), ("debezium_stock", "postgres"), ("debezium_stock", "mysql")]


@pytest.fixture(scope="class", params=SOURCES, ids="-".join)
def source_outbox(request: pytest.FixtureRequest, connect_url: str) -> Iterator[Engine]:
    source, server = request.param
    with publishing_outbox(
        source, require_server(request, server).url, require_server(request, "kafka").url, connect_url
    ) as engine:
        yield engine


@pytest.fixture
def under_test(
    source_outbox: Engine, kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic
) -> Iterator[Kafka]:
    kafka = ThroughOutbox(kafka_url, kafka_admin, make_topic)
    kafka.outbox = source_outbox
    return kafka


class TestConsumers(DeliveryConformance):
    """Run the consumer conformance suite on records that were published through an outbox."""

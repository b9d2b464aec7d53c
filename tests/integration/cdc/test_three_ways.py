"""Polling, the log reader and Debezium give the same records, and consumers notice no difference."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

import pytest
from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine

from pillarbox import relay_for
from pillarbox.cdc.settings import NO_LOCK, Choices
from pillarbox.event.message import Message
from pillarbox.store.connections.engines import relay_engine
from pillarbox.store.insert.insert import insert, row_of
from pillarbox.store.log.state import mode_of
from pillarbox.store.log.switching import use_log
from pillarbox.store.migrations.install import install
from pillarbox.testing.conformance.consumer import DeliveryConformance
from pillarbox.testing.conformance.consumer_world import a_message
from tests.conformance.test_consumer_kafka import Kafka
from tests.conformance.test_consumer_kafka import database as database
from tests.servers import DATABASES, fresh_database
from tests.services_fixtures import MakeTopic, _need

from .shop import captured, records, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

ODD: list[dict[str, Any]] = [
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
def sending(way: str, server: str, kafka: str, connect: str, waiting: Sequence[Message] = ()) -> Iterator[Engine]:
    """A new outbox that is sent this way. It takes an event id twice, which stands for a repeated delivery."""
    with fresh_database(server) as url:
        engine = relay_engine(url)
        install(engine, ["outbox"])
        with engine.begin() as connection:
            kind = "CONSTRAINT" if engine.dialect.name == "postgresql" else "INDEX"
            connection.exec_driver_sql(f"ALTER TABLE outbox_event DROP {kind} outbox_event_event_id")
        if way == "log":
            use_log(engine)
        write(engine, waiting)
        if way.startswith("debezium"):
            with captured(engine, connect, kafka) as capture:
                ours = way == "debezium"
                capture.register(kafka, Choices(tuned=ours, plugin=ours, overrides=NO_LOCK))
                yield engine
        else:
            with relay_for(url, kafka).started():
                yield engine
            engine.dispose()


def write(engine: Engine, messages: Sequence[Message]) -> None:
    with engine.begin() as connection:
        for message in messages:
            insert(connection, [row_of(message)], mode_of(connection))


@pytest.mark.parametrize("database_name", DATABASES, indirect=True)
def test_key_headers_body_and_partition_are_the_same_from_snapshot_and_stream(
    database_url: str, kafka_url: str, connect_url: str, make_topic: MakeTopic
) -> None:
    events = [a_message("", **changes) for changes in ODD * 2]

    def sent(way: str) -> list[tuple[Any, ...]]:
        topic = make_topic(3)
        messages = [one._replace(destination=topic) for one in events]
        with sending(way, database_url, kafka_url, connect_url, messages[: len(ODD)]) as engine:
            until(lambda: len(records(kafka_url, topic)) >= len(ODD))
            write(engine, messages[len(ODD) :])
            until(lambda: len(records(kafka_url, topic)) >= len(events))
        found = records(kafka_url, topic)
        return sorted((one.headers(), one.key(), one.value(), one.key() and one.partition()) for one in found)

    by_polling = sent("polling")
    assert sent("log") == by_polling
    assert sent("debezium") == by_polling


class ThroughOutbox(Kafka):
    outbox: Engine

    def send(self, messages: Sequence[Message]) -> None:
        def count() -> int:
            return sum(len(records(self.broker, topic)) for topic in {one.destination for one in messages})

        before = count()
        if unstorable := [one for one in messages if len(one.event_id) > 36]:
            super().send(unstorable)
        write(self.outbox, [one for one in messages if one not in unstorable])
        until(lambda: count() >= before + len(messages))


WAYS = [(way, server) for way in ("polling", "log", "debezium", "debezium_stock") for server in ("postgres", "mysql")]


@pytest.fixture(scope="class", params=WAYS, ids="-".join)
def source_outbox(request: pytest.FixtureRequest, connect_url: str) -> Iterator[Engine]:
    way, server = request.param
    with sending(way, _need(request, server).url, _need(request, "kafka").url, connect_url) as engine:
        yield engine


@pytest.fixture
def under_test(
    source_outbox: Engine, kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic
) -> Iterator[Kafka]:
    found = ThroughOutbox(kafka_url, kafka_admin, make_topic)
    found.outbox = source_outbox
    yield found
    found.clean_up()


class TestConsumers(DeliveryConformance):
    """On records that went through an outbox."""

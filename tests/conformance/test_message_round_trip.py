"""Every message that an outbox accepts passes through every broker with its payload, headers and time unchanged."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC

import pytest
from confluent_kafka.admin import AdminClient
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.message import RESERVED_HEADERS, Message, from_wire
from pillarbox_lab.conformance.publisher_harness import PublisherHarness, PublisherUnderTest, message
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.brokers.kafka_publishing import Kafka
from tests.support.brokers.nats_publishing import NatsBroker
from tests.support.brokers.rabbitmq_publishing import RabbitMQ
from tests.support.brokers.redis import RedisBroker
from tests.support.brokers.sqs import SqsBroker

text = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), min_size=1, max_size=60)
header_names = text.filter(lambda name: name not in RESERVED_HEADERS)
headers = st.dictionaries(header_names, text | st.just(""), min_size=1, max_size=4)
payloads = st.binary(max_size=300) | st.sampled_from([b"\0" * 1_000, b"x" * 300_000, b'{"n":12345678901234567890123}'])


def compact(values: dict[str, str]) -> str:
    return json.dumps(values, ensure_ascii=False, separators=(",", ":"))


@st.composite
def changes(draw: st.DrawFn) -> dict[str, object]:
    aggregate = draw(st.none() | st.tuples(text, text))
    return {
        "event_id": str(draw(st.uuids())),
        "event_type": draw(text),
        "schema_version": draw(st.integers(1, 2**31 - 1)),
        "aggregate_type": aggregate and aggregate[0],
        "aggregate_id": aggregate and aggregate[1],
        "key": draw(st.none() | text),
        "occurred_at": draw(st.datetimes(timezones=st.just(UTC))),
        "headers": draw(st.none() | headers.map(compact)),
        "content_type": draw(text),
        "payload": draw(payloads),
    }


@pytest.fixture
def database_broker(sqlite_url: str) -> Iterator[DatabaseUnderTest]:
    with closing(DatabaseUnderTest(sqlite_url)) as under_test:
        yield under_test


@pytest.fixture
def kafka(kafka_url: str, kafka_admin: AdminClient, make_topic: Callable[..., str]) -> Kafka:
    return Kafka(kafka_url, kafka_admin, make_topic)


@pytest.fixture
def rabbitmq(rabbitmq_url: str) -> RabbitMQ:
    return RabbitMQ(rabbitmq_url)


def test_messages_round_trip_through_the_database_broker(database_broker: DatabaseUnderTest) -> None:
    assert_random_messages_round_trip(database_broker)


def test_messages_round_trip_through_kafka(kafka: Kafka) -> None:
    assert_random_messages_round_trip(kafka)


def test_messages_round_trip_through_rabbitmq(rabbitmq: RabbitMQ) -> None:
    assert_random_messages_round_trip(rabbitmq)


@pytest.mark.long
class TestRedis(RedisBroker):
    def test_messages_round_trip_through_redis(self, under_test: PublisherUnderTest) -> None:
        assert_random_messages_round_trip(under_test)


class TestNats(NatsBroker):
    def test_messages_round_trip_through_nats(self, under_test: PublisherUnderTest) -> None:
        assert_random_messages_round_trip(under_test)


@pytest.mark.long
class TestSqs(SqsBroker):
    def test_messages_round_trip_through_sqs(self, under_test: PublisherUnderTest) -> None:
        assert_random_messages_round_trip(under_test)


def assert_random_messages_round_trip(under_test: PublisherUnderTest) -> None:
    """Publish all generated examples to one destination, then read them back and compare them."""
    destination = under_test.new_destination()
    sent: dict[str, Message] = {}

    @settings(max_examples=40, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.lists(changes(), min_size=1, max_size=10))
    def publish(batch: list[dict[str, object]]) -> None:
        fresh = [fields for fields in batch if fields["event_id"] not in sent]
        new_messages = {str(fields["event_id"]): message(destination, **fields) for fields in fresh}
        outcomes = publisher.publish(list(new_messages.values()))
        assert all(isinstance(outcome, Confirmed) for outcome in outcomes), outcomes
        sent.update(new_messages)

    with PublisherHarness(under_test).publisher() as publisher:
        publish()
    arrived = under_test.arrived(destination, len(sent))
    assert len(arrived) == len(sent)
    for record in arrived:
        decoded = from_wire(record.headers, record.body, source=destination.name, key=record.key)
        assert decoded == sent[decoded.event_id]._replace(routing_key=None)

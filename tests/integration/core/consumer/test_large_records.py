"""A 10 MiB message is delivered unchanged."""

from collections.abc import Iterator
from hashlib import sha256

import pytest
from confluent_kafka.admin import AdminClient

from pillarbox_lab.conformance.source_harness import SourceHarness, fetch
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.plugins.services_fixtures import MakeTopic

LARGE = bytes(range(256)) * 40 * 1024  # 10 MiB


@pytest.fixture(params=["kafka", "rabbitmq"])
def source_harness(request: pytest.FixtureRequest) -> Iterator[SourceHarness]:
    if request.param == "rabbitmq":
        rabbit = Rabbit(request.getfixturevalue("rabbitmq_url"))
        yield SourceHarness(rabbit)
        rabbit.connection.close()
        return
    make: MakeTopic = request.getfixturevalue("make_topic")
    admin: AdminClient = request.getfixturevalue("kafka_admin")

    def make_topic(partitions: int = 1, **config: str) -> str:
        return make(partitions, max_message_bytes="12582912", **config)

    kafka = Kafka(request.getfixturevalue("kafka_url"), admin, make_topic)
    yield SourceHarness(kafka)


def test_large_message_is_delivered_unchanged(
    source_harness: SourceHarness,
) -> None:
    (event_id,) = source_harness.send(source_harness.message(payload=LARGE, content_type="application/octet-stream"))
    small = source_harness.send(*[source_harness.message(n) for n in range(3)])
    with source_harness.member() as member:
        received = {message.headers["id"]: message for message in fetch(member, 4)}
        assert set(received) == {event_id, *small}
        assert sha256(received[event_id].body).digest() == sha256(LARGE).digest()

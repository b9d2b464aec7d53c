"""A record of 10 MiB goes the whole way of a message: delivered, put back, given up, replayed."""

from collections.abc import Iterator
from hashlib import sha256

import pytest
from confluent_kafka.admin import AdminClient

from pillarbox.brokers.dead_letters import DeadLetterFilter
from pillarbox_lab.conformance.consumer_dead_letters import list_dead_letters, replay_dead_letters
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch
from tests.conformance.test_consumer_kafka import Kafka
from tests.conformance.test_consumer_rabbitmq import Rabbit
from tests.services_fixtures import MakeTopic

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
    kafka.clean_up()


def test_ten_mebibytes_are_delivered_put_back_given_up_and_replayed_byte_for_byte(
    source_harness: SourceHarness,
) -> None:
    (event_id,) = source_harness.send(source_harness.message(payload=LARGE, content_type="application/octet-stream"))
    small = source_harness.send(*[source_harness.message(n) for n in range(3)])
    with source_harness.member() as member:
        got = {one.headers["id"]: one for one in fetch(member, 4)}
        assert set(got) == {event_id, *small}
        member.retry_later(got[event_id], 0.2, "once more", 1)
        member.acknowledge(list(got.values()))
        (again,) = fetch(member, 1)
        assert (sha256(again.body).digest(), again.attempts) == (sha256(LARGE).digest(), 1)
        member.dead_letter(again, "too much", 2)
        member.acknowledge([again])
        (dead,) = list_dead_letters(source_harness)
        assert dead.size == len(LARGE)
        assert replay_dead_letters(source_harness, DeadLetterFilter()).replayed == 1
        (last,) = fetch(member, 1)
        assert sha256(last.body).digest() == sha256(LARGE).digest()
        member.acknowledge([last])

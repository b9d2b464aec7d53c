"""A Kafka message is confirmed only with its offset, because librdkafka also reports successes that it has inferred."""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing

import pytest
from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient

from pillarbox.brokers.publishing import Confirmed, Outcome, Publisher, Rejected, Unknown
from pillarbox.events.destination import Topic
from pillarbox.events.message import Message
from pillarbox_lab.conformance.publisher_harness import message, messages
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order, resend, wait_for_outcomes
from tests.support.brokers.kafka_publishing import Kafka, OpenKafka
from tests.support.deadlines import FOREVER
from tests.support.servers.kafka_requests import Forward, KafkaProxy, move_leader, read_error_code, remove_offset

pytestmark = pytest.mark.services

# The client must not resend a request while the test delays it.
LONG_TIMEOUTS = "socket.timeout.ms=120000&request.timeout.ms=100000"


@pytest.fixture
def kafka(kafka_url: str, kafka_admin: AdminClient, make_topic: Callable[..., str]) -> Kafka:
    return Kafka(kafka_url, kafka_admin, make_topic)


@pytest.fixture
def proxy(kafka_admin: AdminClient) -> Iterator[KafkaProxy]:
    with closing(KafkaProxy(kafka_admin)) as proxy:
        yield proxy


class LeaderChange:
    """Moves the leader away during one Produce request, and back before the next. The responses are Kafka's own."""

    def __init__(self, admin: AdminClient, topic: Topic, *, when: Callable[[], bool]) -> None:
        self.error_code: int | None = None
        self._admin = admin
        self._topic = topic.name
        self._is_due = when
        self._replicas = admin.list_topics(topic.name, timeout=30).topics[topic.name].partitions[0].replicas

    def __call__(self, request: bytes, forward: Forward) -> bytes:
        if self.error_code is not None or not self._is_due():
            return forward()

        move_leader(self._admin, self._topic, self._replicas[::-1])
        response = forward()
        self.error_code = read_error_code(request, response)
        move_leader(self._admin, self._topic, self._replicas)
        return response


@pytest.mark.parametrize("fault", ["oversized", pytest.param("invalid", marks=pytest.mark.long)])
def test_message_is_not_lost_if_the_leader_moves_during_the_isolated_producers_first_request(
    kafka: Kafka, proxy: KafkaProxy, open_kafka: OpenKafka, fault: str
) -> None:
    topic = Topic(kafka.make_topic(1, cleanup_policy="compact", max_message_bytes="1000000"))
    valid = messages(topic, 9, keys=3)
    if fault == "oversized":  # The isolated producer then sends all payloads of at least the same size.
        headers = json.dumps({"note": "x" * 1_100_000})
        offenders = [message(topic, key="large", payload=b"x")._replace(headers=headers)]
    else:
        offenders = [message(topic)._replace(key=None) for _ in range(2)]

    with closing(open_kafka(f"{proxy.url}?{LONG_TIMEOUTS}", timeout=FOREVER)) as publisher:
        change = LeaderChange(kafka.admin, topic, when=lambda: "isolated" in publisher.clients.kinds_in_use)
        proxy.on_produce = change
        outcomes = publisher.publish([*offenders, *valid])

        assert change.error_code == KafkaError.NOT_LEADER_FOR_PARTITION
        assert set(map(type, outcomes[: len(offenders)])) == {Rejected}
        assert_nothing_is_lost(kafka, publisher, valid, outcomes[len(offenders) :])


def test_message_is_not_lost_if_the_leader_moves_during_the_first_of_five_requests(
    kafka: Kafka, proxy: KafkaProxy, open_kafka: OpenKafka
) -> None:
    topic = Topic(kafka.make_topic(1))
    sent = messages(topic, 12, keys=6)
    change = LeaderChange(kafka.admin, topic, when=lambda: True)
    proxy.on_produce = change

    url = f"{proxy.url}?{LONG_TIMEOUTS}&max.in.flight=5&batch.num.messages=2"
    with closing(open_kafka(url, timeout=FOREVER)) as publisher:
        outcomes = publisher.publish(sent)

        assert change.error_code == KafkaError.NOT_LEADER_FOR_PARTITION
        assert isinstance(outcomes[0], Unknown), "the second request was not sent while the first was in flight"
        assert_nothing_is_lost(kafka, publisher, sent, outcomes)


def test_nothing_is_confirmed_while_the_server_returns_no_offsets(
    kafka: Kafka, proxy: KafkaProxy, open_kafka: OpenKafka
) -> None:
    """librdkafka counts up from the response's -1, so it reports the offset 0 for a request's second message."""
    topic = Topic(kafka.make_topic(1))
    first, *sent = messages(topic, 13, keys=4)
    with closing(open_kafka(proxy.url, timeout=FOREVER)) as publisher:
        assert publisher.publish([first]) == [Confirmed(0, 0)]

        proxy.on_produce = remove_offset
        batches = [publisher.begin(sent[:3]), publisher.begin(sent[3:])]  # These usually share one request.
        outcomes = [outcome for batch in batches for outcome in wait_for_outcomes(batch)]

        assert set(map(type, outcomes)) == {Unknown}
        assert all("no offset" in outcome.reason for outcome in outcomes)

        proxy.on_produce = lambda request, forward: forward()
        assert_nothing_is_lost(kafka, publisher, [first, *sent], [Confirmed(0, 0), *outcomes])


@pytest.mark.long
def test_a_timeout_is_not_explained_with_the_rejection_of_another_message(
    kafka: Kafka, proxy: KafkaProxy, open_kafka: OpenKafka
) -> None:
    topic = Topic(kafka.make_topic(1, max_message_bytes="400000"))
    oversized = message(topic, key="large", payload=bytes(500_000))

    def drop_small_requests(request: bytes, forward: Forward) -> bytes:
        if len(request) < len(oversized.payload):
            raise ConnectionResetError
        return forward()

    proxy.on_produce = drop_small_requests
    with closing(open_kafka(proxy.url, timeout=10)) as publisher:
        rejected, timed_out = publisher.publish([oversized, message(topic, key="small")])

    assert isinstance(rejected, Rejected)
    assert isinstance(timed_out, Unknown)
    assert "gap-less" not in timed_out.reason


def assert_nothing_is_lost(
    kafka: Kafka, publisher: Publisher, sent: Sequence[Message], outcomes: Sequence[Outcome]
) -> None:
    """Send the unconfirmed messages again as a relay does, and compare the topic with the outcomes."""
    results = list(zip(sent, outcomes, strict=True))
    resend(publisher.publish, [item for item, outcome in results if not isinstance(outcome, Confirmed)])

    arrived = kafka.arrived(Topic(sent[0].destination), len(sent))
    assert_delivered_in_order(sent, arrived)

    ids_by_offset = {record.offset: record.headers["id"] for record in arrived}
    for item, outcome in results:
        if isinstance(outcome, Confirmed):
            assert ids_by_offset.get(outcome.offset) == item.event_id
        elif isinstance(outcome, Unknown | Rejected):
            assert (outcome.scope, outcome.certain) == ("broker", True), "this could count as an attempt"

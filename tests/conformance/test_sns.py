"""Runs the publisher suite against SNS topics on moto, and reads the events from subscribed SQS queues."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from pillarbox.brokers.publishing import Confirmed, Rejected
from pillarbox.brokers.sqs.subscriptions import read_subscriptions
from pillarbox.events.destination import Topic
from pillarbox.events.message import from_wire
from pillarbox_lab.brokers import make_source, open_publisher
from pillarbox_lab.conformance.publisher import PublisherConformance
from pillarbox_lab.conformance.publisher_harness import message, messages
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order
from pillarbox_lab.conformance.source_harness import fetch
from services.moto import Moto
from tests.support.brokers.sqs import Sns, SqsBroker
from tests.support.ops.doctor import DoctorHarness
from tests.support.servers.sqs_server import own_server

pytestmark = [
    pytest.mark.long,
    pytest.mark.services,
    pytest.mark.usefixtures("aws_credentials"),
    pytest.mark.timeout(func_only=True),  # The first fixture may install moto, which has its own time limit.
]
too_slow = pytest.mark.skip(reason="moto needs minutes for this many messages. The SQS publisher runs the same code.")


@pytest.fixture(scope="module")
def sns_url() -> Iterator[str]:
    with own_server(Moto) as server:
        yield server.url


@pytest.fixture
def sns(sns_url: str) -> Iterator[Sns]:
    with closing(Sns(sns_url)) as under_test:
        yield under_test


class TestFifoTopic(SqsBroker, PublisherConformance):
    outage_timeout = 8.0  # moto can need two seconds for one message of each key, so every resend would time out.

    @pytest.fixture
    def under_test(self, sns: Sns) -> Sns:
        return sns

    @pytest.mark.parametrize(
        "payload",
        [b"", b"\0", bytes(range(256)), "ünï-☃-😀".encode(), b"x" * 250_000],
        ids=lambda payload: len(payload),
    )
    def test_a_payload_arrives_byte_for_byte(self, harness, payload):
        """The largest payload is smaller than in the suite, because of SNS's limit."""
        super().test_a_payload_arrives_byte_for_byte(harness, payload)

    @too_slow
    def test_very_large_batch_keeps_its_order(self): ...

    @too_slow
    def test_threads_may_share_a_publisher(self): ...

    def test_messages_arrive_once_and_in_order_for_each_key(self, harness):
        """The suite's 600 messages would take about as long as the test's timeout."""
        sent = messages(destination := harness.under_test.new_destination(), 60, keys=7)
        with harness.publisher() as publisher:
            assert set(publisher.publish(sent)) == {Confirmed()}
        arrived = harness.under_test.arrived(destination, 60)
        assert len(arrived) == 60
        assert_delivered_in_order(sent, arrived)


@pytest.mark.parametrize("fifo", [True, False], ids=["fifo", "standard"])
def test_each_subscribed_queue_receives_the_event_with_or_without_raw_delivery(sns: Sns, fifo: bool) -> None:
    topic, raw, wrapped = (sns.queues.new_name(fifo=fifo) for _ in range(3))
    arn = sns.create_topic(topic)
    sns.subscribe(arn, raw, raw=True)
    sns.subscribe(arn, wrapped, raw=False)
    sent = message(Topic(topic), payload=b"\0\xff", headers='{"trace":"☃","empty":""}')
    with closing(open_publisher(sns.url)) as publisher:
        assert publisher.publish([sent]) == [Confirmed()]

    report = read_subscriptions(sns.url, [Topic(topic)], [], timeout=30)
    assert [(item.source, item.waiting, item.destinations) for item in report.subscriptions] == [
        (raw, 1, [topic]),
        (wrapped, 1, [topic]),
    ]
    for queue in (raw, wrapped):
        with closing(make_source(sns.url, "stock", [queue], {})) as source:
            source.competing = not fifo
            source.open()
            (incoming,) = fetch(source, 1)
        assert from_wire(incoming.headers, incoming.body, source=topic, key=incoming.key) == sent


def test_event_waits_until_its_topic_has_a_subscription(sns: Sns, sqlite_url: str) -> None:
    arn = sns.create_topic(topic := sns.queues.new_name())
    doctor = DoctorHarness(sqlite_url)
    doctor.settings["broker"] = sns.url
    doctor.assert_verdict("sqs-queues", "fail", "no existing queue is subscribed", destinations=[topic])
    with closing(open_publisher(sns.url)) as publisher:
        (outcome,) = publisher.publish([message(Topic(topic))])
        assert isinstance(outcome, Rejected)
        assert (outcome.scope, outcome.certain) == ("destination", True)
        assert "SNS would discard the event" in outcome.reason
        sns.subscribe(arn, topic, raw=True)
        assert publisher.publish([message(Topic(topic))]) == [Confirmed()]
    doctor.assert_verdict("sqs-queues", "pass", "FIFO queue", destinations=[topic])
    doctor.engine.dispose()

"""When a broker is killed, frozen or blocked, publishers report an outage and recover by themselves.

These tests stop the shared servers, so they have the ``fault`` marker and run alone.
"""

import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import pika
import pytest
from confluent_kafka.admin import AdminClient

from pillarbox.brokers.publishing import Confirmed, Outcome, Publisher, Rejected, Unknown
from pillarbox.events.destination import Destination, Exchange, Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message, messages
from services.faults import killed, stopped
from services.process import ServiceError
from services.waiting import wait_until
from tests.support.servers.rabbitmq_broker import declare_durably
from tests.support.servers.rabbitmqctl import rabbitmqctl

QUEUE = Exchange("", "events")
KAFKA = ("kafka1", "kafka2", "kafka3")


class BackgroundPublisher:
    """Publishes batches on a background thread until it is stopped."""

    def __init__(self, publisher: Publisher, destination: Destination, size: int = 20) -> None:
        self.outcomes: list[Outcome] = []
        self._publisher, self._destination, self._size = publisher, destination, size
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> "BackgroundPublisher":
        self._thread.start()
        self.wait_for_confirms(3 * self._size)
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(60)

    def _run(self) -> None:
        while not self._stop.wait(0.05):
            self.outcomes += self._publisher.publish(messages(self._destination, self._size, keys=self._size))

    def wait_for_confirms(self, count: int, seconds: float = 60) -> None:
        """Wait until ``count`` more messages are confirmed."""
        before = self.confirmed
        wait_until(lambda: self.confirmed >= before + count, seconds)

    def wait_for_failure(self, seconds: float = 60) -> None:
        """Wait until a new message is not confirmed."""
        seen = len(self.outcomes)
        wait_until(lambda: not all(isinstance(outcome, Confirmed) for outcome in self.outcomes[seen:]), seconds)

    @property
    def confirmed(self) -> int:
        return sum(isinstance(outcome, Confirmed) for outcome in self.outcomes)

    def failures(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if not isinstance(outcome, Confirmed)]


def is_outage(outcomes: list[Outcome]) -> bool:
    """Return whether none of the outcomes counts as an attempt or creates a dead letter."""
    return not any(
        isinstance(outcome, Rejected) or (isinstance(outcome, Unknown) and outcome.scope == "event")
        for outcome in outcomes
    )


@contextmanager
def inject_fault(fault: Callable[..., "Iterator[None]"], *servers: str) -> Iterator[None]:
    try:
        with fault(*servers):
            yield
    except ServiceError as error:
        pytest.skip(f"needs the servers of `python -m services up`: {error}")


# Kafka --------------------------------------------------------------------------------------------------------------


@pytest.fixture
def topic(make_topic: Callable[..., str], kafka_admin: AdminClient) -> Iterator[Destination]:
    name = make_topic(6)
    yield Topic(name)
    wait_until(lambda: fewest_in_sync_replicas(kafka_admin, name) == 3, 60)  # the next test needs all replicas


@pytest.mark.fault
@pytest.mark.timeout(180)
@pytest.mark.long
def test_publishing_continues_when_one_kafka_broker_is_killed(kafka_url: str, topic: Destination) -> None:
    with closing(open_publisher(kafka_url)) as publisher, BackgroundPublisher(publisher, topic) as background:
        with inject_fault(killed, KAFKA[0]):
            background.wait_for_confirms(200)
        background.wait_for_confirms(200)
    assert background.failures() == []


@pytest.mark.fault
@pytest.mark.timeout(180)
@pytest.mark.long
def test_publishing_continues_when_one_kafka_broker_is_frozen(kafka_url: str, topic: Destination) -> None:
    with closing(open_publisher(kafka_url)) as publisher, BackgroundPublisher(publisher, topic) as background:
        with inject_fault(stopped, KAFKA[1]):
            background.wait_for_confirms(200)
        background.wait_for_confirms(200)
    assert not any(isinstance(outcome, Rejected) for outcome in background.failures())


@pytest.mark.fault
@pytest.mark.timeout(240)
@pytest.mark.parametrize("fault", [killed, stopped], ids=["killed", "frozen"])
@pytest.mark.long
def test_losing_two_kafka_brokers_is_an_outage_and_the_publisher_recovers(
    kafka_url: str, topic: Destination, fault: Callable[..., "Iterator[None]"]
) -> None:
    with closing(open_publisher(kafka_url)) as publisher, BackgroundPublisher(publisher, topic) as background:
        with inject_fault(fault, KAFKA[1], KAFKA[2]):
            background.wait_for_failure()
        background.wait_for_confirms(100, seconds=90)
    assert is_outage(background.failures())


@pytest.mark.fault
@pytest.mark.timeout(240)
@pytest.mark.long
def test_losing_all_kafka_brokers_is_an_outage_and_the_publisher_recovers(kafka_url: str, topic: Destination) -> None:
    with closing(open_publisher(kafka_url)) as publisher, BackgroundPublisher(publisher, topic) as background:
        with inject_fault(killed, *KAFKA):
            background.wait_for_failure()
        background.wait_for_confirms(100, seconds=90)
    assert is_outage(background.failures())


# RabbitMQ -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def queue(rabbitmq_url: str) -> Destination:
    # Use a classic queue. A single-node quorum queue may fail to elect a leader if it is killed soon after creation.
    declare_durably(rabbitmq_url)
    return QUEUE


@pytest.mark.fault
def test_memory_alarm_is_an_outage_and_the_publisher_recovers(rabbitmq_url: str, queue: Destination) -> None:
    with closing(open_publisher(rabbitmq_url, timeout=4)) as publisher:
        publisher.publish([message(queue)])
        rabbitmqctl("set_vm_memory_high_watermark", "absolute", "1MB")
        try:
            # The broker reports that it is blocked only after it receives a message.
            first = publisher.publish(messages(queue, 10, keys=10))
            second = publisher.publish(messages(queue, 10, keys=10))
        finally:
            rabbitmqctl("set_vm_memory_high_watermark", "0.4")
        assert is_outage(first)
        assert Counter(type(outcome).__name__ for outcome in second) == {"Unavailable": 10}
        assert "low on memory" in second[0].reason
        wait_until(lambda: publisher.publish([message(queue)]) == [Confirmed()], 20)


@pytest.mark.fault
@pytest.mark.timeout(180)
def test_killed_rabbitmq_node_is_an_outage_and_the_publisher_recovers(rabbitmq_url: str, queue: Destination) -> None:
    with (
        closing(open_publisher(rabbitmq_url, timeout=10)) as publisher,
        BackgroundPublisher(publisher, queue) as background,
    ):
        with inject_fault(killed, "rabbitmq"):
            background.wait_for_failure()
        background.wait_for_confirms(100)
    assert is_outage(background.failures())


@pytest.mark.fault
@pytest.mark.timeout(120)
def test_frozen_rabbitmq_node_times_out_and_the_publisher_recovers(rabbitmq_url: str, queue: Destination) -> None:
    with (
        closing(open_publisher(rabbitmq_url, timeout=4)) as publisher,
        BackgroundPublisher(publisher, queue) as background,
    ):
        with inject_fault(stopped, "rabbitmq"):
            background.wait_for_failure()
        background.wait_for_confirms(100)
    assert is_outage(background.failures())
    assert re.search("within 3.8 s|in time", background.failures()[0].reason), background.failures()[0]


@pytest.mark.long
def test_unresponsive_queue_counts_as_an_attempt_and_does_not_affect_other_queues(rabbitmq_url: str) -> None:
    """This test needs no ``fault`` marker, because it suspends only its own queue."""
    vhost = pika.URLParameters(rabbitmq_url).virtual_host
    with closing(pika.BlockingConnection(pika.URLParameters(rabbitmq_url))) as connection:
        for name in ("good", "stuck"):
            connection.channel().queue_declare(name, durable=True)
    suspend = (
        f'{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"{vhost}">>, queue, <<"stuck">>)), '
        "sys:suspend(amqqueue:get_pid(Q))."
    )
    with closing(open_publisher(rabbitmq_url, timeout=4)) as publisher:
        assert publisher.publish([message(Exchange("", "stuck"))]) == [Confirmed()]
        rabbitmqctl("eval", suspend)
        good, stuck = messages(Exchange("", "good"), 5), messages(Exchange("", "stuck"), 5)
        try:
            outcomes = publisher.publish([item for pair in zip(good, stuck, strict=True) for item in pair])
        finally:
            rabbitmqctl("eval", suspend.replace("sys:suspend", "sys:resume"))
        assert outcomes[::2] == [Confirmed()] * 5
        for outcome in outcomes[1::2]:
            assert isinstance(outcome, Unknown)
            assert outcome.scope == "event"
        assert publisher.publish([message(Exchange("", "stuck"))]) == [Confirmed()]


# Helpers ------------------------------------------------------------------------------------------------------------


def fewest_in_sync_replicas(admin: AdminClient, topic: str) -> int:
    return min(
        len(partition.isrs) for partition in admin.list_topics(topic, timeout=10).topics[topic].partitions.values()
    )

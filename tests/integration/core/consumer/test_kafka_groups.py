"""Kafka consumer groups with joining, leaving and slow members: each event is applied once and in key order."""

import time
from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import closing
from itertools import count, islice
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received, RetryPolicy
from pillarbox.brokers import Confirmed, IncomingMessage
from pillarbox.brokers.kafka.source import KafkaSource
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.errors import BrokerUnavailableError, InvalidUrlError
from pillarbox.ops.status.monitor import Monitor
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka, reassign
from tests.support.plugins.services_fixtures import MakeTopic

QUICK_GROUP = {"config": {"session.timeout.ms": 6000, "heartbeat.interval.ms": 500, "max.poll.interval.ms": 6000}}
STABLE_GROUP = {"config": {"session.timeout.ms": 45_000, "heartbeat.interval.ms": 500}}
"""For tests in which no member should be removed from the group, even if its process stalls."""
NEW_PROTOCOL = {"config": {"group.protocol": "consumer"}}


@pytest.fixture
def harness(
    kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, tmp_path: Path
) -> Iterator[ConsumerHarness]:
    engine = consumer_engine(f"sqlite:///{tmp_path / 'inbox.db'}")
    install(engine, ["inbox"])
    under_test = Kafka(kafka_url, kafka_admin, make_topic)
    yield ConsumerHarness(under_test, engine)
    engine.dispose()


def add_recording_handler(consumer: Consumer, seen: dict[str | None, list[int]], pause: float = 0.0) -> None:
    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        time.sleep(pause)
        write_effect(session, event.id, str(event.payload.n))
        seen[event.key].append(event.payload.n)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("options", [STABLE_GROUP, NEW_PROTOCOL], ids=["classic", "new-protocol"])
def test_rebalance_to_a_second_member_loses_duplicates_and_reorders_nothing(
    harness: ConsumerHarness, options: dict[str, object]
) -> None:
    seen: dict[str | None, list[int]] = defaultdict(list)
    name = unique("shared")
    first, second = (harness.consumer(name, broker_options=options) for _ in range(2))
    for consumer in (first, second):
        add_recording_handler(consumer, seen, pause=0.002)
    numbers = count()

    def send(number: int) -> None:
        harness.send(*[harness.message(n, key=f"k{n % 12}") for n in islice(numbers, number)])

    send(300)
    with first.start() as running:
        running.wait_until(lambda: first.stats.applied > 20, 30)
        with second.start():
            running.wait_until(lambda: send(6) or second.stats.applied > 20, 30)
            sent = next(numbers)
            running.wait_until(lambda: len(harness.effects()) == sent, 40)
    harness.assert_all_acknowledged(first)
    assert sorted(map(int, harness.notes())) == list(range(sent))
    for numbers_of_key in seen.values():
        first_attempts = list(dict.fromkeys(numbers_of_key))
        assert first_attempts == sorted(first_attempts)


def test_a_new_member_continues_after_the_last_acknowledged_message(harness: ConsumerHarness, kafka_url: str) -> None:
    """The first member always has acknowledgments that are not committed yet, so the revocation must commit them."""
    harness.send(*[harness.message(n, key=f"k{n}") for n in range(3000)])
    first, second = (KafkaSource(kafka_url, "handover", [harness.source], **QUICK_GROUP) for _ in range(2))
    held: dict[str, deque[IncomingMessage]] = defaultdict(deque)
    acknowledged: set[str] = set()

    def receive_all() -> bool:
        for incoming in first.poll(0.1, 3000):
            held[incoming.origin.partition("/")[0]].append(incoming)
        return sum(map(len, held.values())) == 3000

    def acknowledge_until_handover() -> list[IncomingMessage]:
        for _ in range(2):  # The second acknowledgment has to wait for the first one's commit.
            done = [messages.popleft() for messages in held.values() if first.owns(messages[0])]
            first.acknowledge(done)
            acknowledged.update(incoming.origin for incoming in done)
        first.poll(0.0, 1)
        return second.poll(0.3, 3000)

    with closing(first), closing(second):
        first.open()
        wait_until(receive_all)
        second.open()
        handed_over = wait_until(acknowledge_until_handover)
    assert acknowledged.isdisjoint(incoming.origin for incoming in handed_over)


@pytest.mark.long
def test_neither_a_retry_wait_nor_a_slow_handler_loses_the_partitions(harness: ConsumerHarness) -> None:
    """The retry delay of one consumer and the handler of the other exceed max.poll.interval.ms."""
    waiting = harness.consumer(broker_options=QUICK_GROUP, retry=RetryPolicy(base=7.5, cap=7.5, jitter=False))
    slow = harness.consumer(broker_options=QUICK_GROUP)
    attempt_times, runs = list[float](), list[int]()

    @waiting.on("thing.happened")
    def fails_once(event: Received[Thing], session: Session) -> None:
        attempt_times.append(time.monotonic())
        write_effect(session, event.id, "waiting")
        if len(attempt_times) == 1:
            raise ConnectionError("temporarily unavailable")

    @slow.on("thing.happened")
    def sleeps_once(event: Received[Thing], session: Session) -> None:
        runs.append(event.payload.n)
        if len(runs) == 1:
            time.sleep(7.5)
        write_effect(session, event.id, "slow")

    harness.send(harness.message(1), harness.message(2))
    with waiting.start() as running, slow.start():
        running.wait_until(lambda: waiting.stats.applied == slow.stats.applied == 2, 40)
        harness.send(harness.message(3))  # a member that lost its partitions would receive duplicates before this
        running.wait_until(lambda: waiting.stats.applied == slow.stats.applied == 3, 40)
    assert attempt_times[1] - attempt_times[0] >= 7.5
    for consumer in (waiting, slow):
        assert (consumer.stats.revoked, consumer.stats.received, consumer.stats.duplicates) == (0, 3, 0)
        harness.assert_all_acknowledged(consumer)
    assert runs == [1, 2, 3]


@pytest.mark.long
@pytest.mark.timeout(300)
def test_recreated_topic_is_read_and_reported_although_its_leaders_had_changed(
    harness: ConsumerHarness, kafka_admin: AdminClient, make_topic: MakeTopic
) -> None:
    """The new topic has lower leader epochs. Events keep arriving in the consumer's other topic meanwhile."""
    topic, brokers = make_topic(1), sorted(kafka_admin.list_topics(timeout=30).brokers)
    for replicas in (brokers[:1], brokers[1:], brokers[:1], brokers):
        reassign(kafka_admin, topic, 0, replicas)
    seen: dict[str | None, list[int]] = defaultdict(list)
    consumer = harness.consumer(sources=[topic, harness.source], workers=1)
    add_recording_handler(consumer, seen, pause=0.01)
    numbers = count()

    def send_to_topic(key: str) -> None:
        harness.send(*[harness.message(n, key=key, destination=topic) for n in range(30)])

    def is_read_again() -> bool:
        harness.send(*[harness.message(n, key="other") for n in islice(numbers, 5)])
        return len(seen["new"]) >= 30

    send_to_topic("old")
    with consumer.start() as running:
        running.wait_until(lambda: len(seen["old"]) == 30, 60)
        kafka_admin.delete_topics([topic])[topic].result(30)
        new_topic = NewTopic(topic, 1, replica_assignment=[[*brokers[1:], brokers[0]]])
        wait_until(lambda: not kafka_admin.create_topics([new_topic])[topic].exception())
        with closing(open_publisher(harness.under_test.broker)) as publisher:  # The brokers need a moment.
            wait_until(lambda: isinstance(publisher.publish([harness.message(destination=topic)])[0], Confirmed))
        send_to_topic("new")
        wait_until(is_read_again, 60, "the new topic's events", interval=0.2)
        sent = next(numbers)
        running.wait_until(lambda: len(seen["other"]) >= sent, 60)
    assert (seen["new"], seen["other"]) == ([*range(30)], [*range(sent)])
    (gap,) = Monitor(harness.database).status().facts.gaps
    assert (gap.source, "replaced" in gap.descriptions[0]) == (topic, True)


def test_unavailable_cluster_is_reported_at_startup(sqlite_url: str) -> None:
    engine = consumer_engine(sqlite_url)
    install(engine, ["inbox"])
    consumer = Consumer(
        "x", database=engine, broker="kafka://127.0.0.1:1", sources=["orders"], broker_options={"timeout": 1.0}
    )
    consumer.on("thing.happened")(_ignore)
    with pytest.raises(BrokerUnavailableError, match="PB-005"):
        consumer.start()
    engine.dispose()


def test_unknown_client_setting_is_rejected() -> None:
    source = KafkaSource("kafka://nowhere", "c", ["orders"], config={"no.such.setting": 1})
    with pytest.raises(InvalidUrlError, match=r"no\.such\.setting"):
        source.open()
    source.close()


def _ignore(event: Received[Thing]) -> None: ...

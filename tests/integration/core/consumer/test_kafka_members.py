"""Kafka group members that join, leave, crash or lose their connection while they have unacknowledged messages."""

import logging
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any
from unittest import mock
from uuid import uuid4

import pytest
from confluent_kafka import Consumer as Client
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from pillarbox.brokers import Confirmed
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.kafka import topics as topic_ids
from pillarbox.brokers.kafka.offsets import PartitionTracker
from pillarbox.brokers.kafka.source import KafkaSource, MessageBuffer
from pillarbox.errors import BrokerUnavailableError, InvalidConsumerError
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.source_harness import SourceHarness
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka
from tests.support.deadlines import FOREVER
from tests.support.instances import record_instances
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.kafka_broker import KafkaBroker

STABLE_SESSION = {"session.timeout.ms": 45_000, "heartbeat.interval.ms": 300}
"""A member keeps its partitions even if its process stalls for several seconds."""
QUICK_SESSION = STABLE_SESSION | {"session.timeout.ms": 6000}
PARTITIONS = 6


class Group:
    """A consumer group and its six-partition topic, on a dedicated broker."""

    def __init__(self, broker: KafkaBroker) -> None:
        self.broker = broker
        self.name = f"g-{uuid4().hex[:8]}"
        self.topic = broker.topic(f"t-{uuid4().hex[:8]}", PARTITIONS)
        self.producer = Producer({"bootstrap.servers": broker.direct, "log_level": 0})

    def send(self, per_partition: int) -> None:
        for number in range(per_partition):
            for partition in range(PARTITIONS):
                self.producer.produce(self.topic, b"%d" % number, partition=partition)
        assert self.producer.flush(20) == 0

    @contextmanager
    def member(self, **options: Any) -> Iterator[KafkaSource]:
        source = KafkaSource(self.broker.url, self.name, [self.topic], **({"config": STABLE_SESSION} | options))
        source.open()
        try:
            yield source
        finally:
            source.close()

    def committed(self) -> dict[int, int]:
        client = Client({"bootstrap.servers": self.broker.direct, "group.id": self.name})
        offsets = client.committed([TopicPartition(self.topic, n) for n in range(PARTITIONS)], timeout=10)
        client.close()
        return {entry.partition: max(0, entry.offset) for entry in offsets}


@pytest.fixture
def group(proxied_kafka: KafkaBroker) -> Group:
    return Group(proxied_kafka)


def fetch(
    members: list[KafkaSource], until: Callable[[list[list[IncomingMessage]]], bool]
) -> list[list[IncomingMessage]]:
    """Poll the members in turn until `until` accepts the messages received by each, and return those messages."""
    received: list[list[IncomingMessage]] = [[] for _ in members]
    deadline = time.monotonic() + 40
    while not until(received):
        assert time.monotonic() < deadline, [len(messages) for messages in received]
        for member, messages in zip(members, received, strict=True):
            messages += member.poll(0.05, 100)
    return received


def positions(messages: list[IncomingMessage]) -> set[tuple[int, int]]:
    result = set()
    for message in messages:
        partition, offset = message.origin.split("/")
        result.add((int(partition), int(offset)))
    return result


@pytest.mark.long
def test_message_handled_after_its_partition_was_revoked_is_redelivered_to_the_new_owner(group: Group) -> None:
    """In a cooperative rebalance, the remaining partitions are never revoked, and their messages stay valid."""
    group.send(4)
    with group.member() as old:
        (unacknowledged,) = fetch([old], lambda received: len(received[0]) == 24)
        with group.member() as new:
            moved = fetch([old, new], lambda received: bool(received[1]))[1]
            kept = [message for message in unacknowledged if old.owns(message)]
            revoked = [message for message in unacknowledged if not old.owns(message)]
            assert 0 < len(kept) < 24
            old.acknowledge(unacknowledged)  # includes messages of the revoked partitions
            moved += fetch([old, new], lambda received: positions(moved + received[1]) >= positions(revoked))[1]
            assert positions(moved) == positions(revoked)
            assert not positions(moved) & positions(kept)
            new.acknowledge(moved)
    assert group.committed() == dict.fromkeys(range(PARTITIONS), 4)


@pytest.mark.long
def test_joining_and_leaving_members_lose_nothing_and_cause_few_duplicates(group: Group) -> None:
    """Three members join one after another. Each acknowledges its messages immediately."""
    seen: list[tuple[int, int]] = []

    def work(members: list[KafkaSource], rounds: int) -> None:
        for _ in range(rounds):
            group.send(1)
            for member in members:
                for message in member.poll(0.1, 50):
                    if member.owns(message):
                        seen.extend(positions([message]))
                        member.acknowledge([message])

    with group.member() as first:
        work([first], 10)
        with group.member() as second:
            work([first, second], 15)
            with group.member() as third:
                work([first, second, third], 15)
            work([first, second], 10)
        deadline = time.monotonic() + 30
        while len(set(seen)) < 50 * PARTITIONS and time.monotonic() < deadline:
            work([first], 0)
            for message in first.poll(0.1, 50):
                seen.extend(positions([message]))
                first.acknowledge([message])
    assert len(set(seen)) == 50 * PARTITIONS
    assert group.committed() == dict.fromkeys(range(PARTITIONS), 50)
    # Only offsets that a member could not commit before it lost the partition may be delivered twice.
    assert len(seen) - len(set(seen)) <= 2 * PARTITIONS


_MEMBER_SCRIPT = """
import sys, time
from pillarbox.brokers.kafka.source import KafkaSource
source = KafkaSource(sys.argv[1], sys.argv[2], [sys.argv[3]],
                              config={"session.timeout.ms": 6000, "heartbeat.interval.ms": 300})
source.open()
received = []
while len(received) < 12:
    received += source.poll(0.1, 100)
source.acknowledge(received[:3])
print("working", flush=True)
while True:
    source.poll(0.2, 0)
"""


def test_unacknowledged_messages_of_a_killed_member_are_redelivered_to_another(group: Group) -> None:
    group.send(2)
    command = [sys.executable, "-c", _MEMBER_SCRIPT, group.broker.url, group.name, group.topic]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == b"working\n"
        wait_until(lambda: sum(group.committed().values()) == 3, what="the offset commit")
    finally:
        process.kill()
        process.wait(10)
    assert sum(group.committed().values()) == 3
    with group.member() as successor:
        (received,) = fetch([successor], lambda received: len(received[0]) == 9)
        assert len(positions(received)) == 9


@pytest.mark.long
def test_a_static_member_that_restarts_moves_no_partition(
    group: Group, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, "pillarbox.brokers.kafka")
    trackers = record_instances(monkeypatch, PartitionTracker)  # one for each member, in the order of their creation
    group.send(2)
    with group.member(instance_id="a") as first, group.member(instance_id="b") as second:
        received = fetch(
            [first, second],
            lambda received: all(received) and len(positions(received[0]) | positions(received[1])) == 12,
        )
        fetch(
            [first, second],
            lambda _: sum(len(tracker.assignment) for tracker in trackers) == PARTITIONS,
        )
        first.poll(0.5, 0)
        assignment = set(trackers[0].assignment)
        first.acknowledge([message for message in received[0] if first.owns(message)])
        first.close()
        caplog.clear()
        with group.member(instance_id="a") as restarted:
            group.send(1)
            fetch(
                [restarted, second],
                lambda received: set(trackers[-1].assignment) == assignment and all(received),
            )
            log_lines = [record.getMessage() for record in caplog.records]
        assert [text for text in log_lines if "revoked partitions" in text] == []
        assert len([text for text in log_lines if "assigned partitions" in text]) == 1  # only the restarted member


_CRASH_ON_REVOKE_SCRIPT = """
import os, sys
from unittest.mock import patch
from pillarbox.brokers.kafka.offsets import OffsetCommits, PartitionTracker
from pillarbox.brokers.kafka.source import KafkaSource
partitions = PartitionTracker()
with patch("pillarbox.brokers.kafka.source.PartitionTracker", return_value=partitions):
    source = KafkaSource(sys.argv[1], sys.argv[2], [sys.argv[3]], instance_id="a")
OffsetCommits.revoked = lambda *_: os._exit(9)
source.open()
while len(partitions.assignment) < 6:
    source.poll(0.1, 100)
print("has all", flush=True)
while True:
    source.poll(0.2, 100)
"""


def test_a_static_member_killed_in_a_rebalance_leaves_no_partition_without_owner(group: Group) -> None:
    """A restarted static member gets its last assignment back without a rebalance.

    A cooperative rebalance has two rounds. If the member crashed between them, the partitions that it gave up would
    never be assigned to another member.
    """
    command = [sys.executable, "-c", _CRASH_ON_REVOKE_SCRIPT, group.broker.url, group.name, group.topic]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == b"has all\n"
        with group.member(instance_id="b") as second:
            fetch([second], lambda _: process.poll() is not None)
            with group.member(instance_id="a") as restarted:
                group.send(1)
                fetch(
                    [restarted, second],
                    lambda received: len(positions(received[0]) | positions(received[1])) == PARTITIONS,
                )
    finally:
        process.kill()
        process.wait(10)


def test_older_member_fails_when_another_uses_its_instance_id(group: Group) -> None:
    with group.member(instance_id="a") as older:
        group.send(1)
        fetch([older], lambda received: len(received[0]) == 6)
        with group.member(instance_id="a") as newer, pytest.raises(BrokerUnavailableError, match="instance"):
            fetch([newer, older], lambda _: False)


def test_offsets_are_committed_after_a_broker_outage(group: Group) -> None:
    with group.member(timeout=2.0, config=QUICK_SESSION) as member:
        group.send(2)
        (received,) = fetch([member], lambda received: len(received[0]) == 12)
        group.broker.proxy.refuse()
        started = time.monotonic()
        member.acknowledge(received)
        while time.monotonic() - started < 7:  # longer than the session timeout, so the group removes the member
            assert member.poll(0.2, 10) == []
        group.broker.proxy.heal()
        group.send(1)
        deadline = time.monotonic() + 40
        while group.committed() != dict.fromkeys(range(PARTITIONS), 3):
            assert time.monotonic() < deadline, group.committed()
            member.acknowledge(member.poll(0.5, 100))


def test_frozen_broker_blocks_neither_acknowledge_nor_close(group: Group) -> None:
    with group.member() as member:
        group.send(1)
        (received,) = fetch([member], lambda received: len(received[0]) == 6)
        group.broker.proxy.freeze()
        member.acknowledge(received)  # both calls must return while the broker is frozen
        member.close()
        group.broker.proxy.thaw()


@pytest.mark.matrix("once")
@pytest.mark.parametrize("new_count", [5, 60], ids=["shorter", "longer"])
def test_recreated_topic_is_read_from_the_beginning_despite_unacknowledged_messages(
    group: Group, new_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One message of the old topic is still unacknowledged. Its offset must not be committed to the new topic."""
    monkeypatch.setattr(topic_ids, "TOPIC_ID_CHECK_SECONDS", 0.5)
    group.send(30)
    with group.member() as member:
        (old,) = fetch([member], lambda received: len(received[0]) == 30 * PARTITIONS)
        member.acknowledge(old[1:])
        fetch([member], lambda received: sum(group.committed().values()) == 30 * (PARTITIONS - 1))
        group.broker.delete(group.topic)
        group.broker.topic(group.topic, PARTITIONS)
        group.producer = Producer({"bootstrap.servers": group.broker.direct, "log_level": 0})
        group.send(new_count)
        (new,) = fetch([member], lambda received: len(positions(received[0])) == new_count * PARTITIONS)
        member.acknowledge(new)

        # The records from offset 30 on may have arrived before the member noticed the new topic. They come again.
        def has_committed_all() -> bool:
            member.acknowledge(member.poll(0.05, 100))
            return group.committed() == dict.fromkeys(range(PARTITIONS), new_count)

        wait_until(has_committed_all, 40)
        member.acknowledge(old[:1])
    assert group.committed() == dict.fromkeys(range(PARTITIONS), new_count)


def test_an_offset_that_was_committed_after_its_topic_was_recreated_is_ignored(
    kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first member commits an offset of the old topic, and stops before it notices the new one."""
    monkeypatch.setattr(topic_ids, "TOPIC_ID_CHECK_SECONDS", FOREVER)
    harness = SourceHarness(Kafka(kafka_url, kafka_admin, make_topic))
    harness.send(*map(harness.message, range(10)))
    with harness.member() as member:
        (old,) = fetch([member], lambda received: len(received[0]) == 10)
        kafka_admin.delete_topics([harness.source])[harness.source].result(30)
        wait_until(lambda: harness.source not in kafka_admin.list_topics(timeout=10).topics)
        kafka_admin.create_topics([NewTopic(harness.source, 3)])[harness.source].result(30)
        with closing(open_publisher(kafka_url)) as publisher:  # The brokers need a moment to learn of the topic.
            wait_until(lambda: isinstance(publisher.publish([harness.message()])[0], Confirmed))
        harness.send(*map(harness.message, range(30)))
        member.acknowledge(old)
    with harness.member() as successor:
        (new,) = fetch([successor], lambda received: bool(received[0]))
    assert new[0].origin.endswith("/0")


@pytest.mark.long
def test_prefetching_is_limited_by_count_and_by_size(group: Group) -> None:
    for option in ({"prefetch": 0}, {"prefetch_bytes": 0}):
        with pytest.raises(InvalidConsumerError, match="prefetch"):
            KafkaSource(group.broker.url, "c", ["t"], **option)  # type: ignore[arg-type]
    size = 900_000
    for _ in range(40):
        group.producer.produce(group.topic, bytes(size), partition=0)
    assert group.producer.flush(30) == 0
    with (
        mock.patch.object(MessageBuffer, "add", autospec=True, side_effect=MessageBuffer.add) as add_to_buffer,
        group.member(prefetch_bytes=2 * 1024 * 1024) as member,
    ):
        wait_until(lambda: member.poll(0.2, 0) or add_to_buffer.call_count * size >= 16 * 1024 * 1024)
        for _ in range(5):
            member.poll(0.1, 0)
        assert 15 * 1024 * 1024 <= add_to_buffer.call_count * size <= 18 * 1024 * 1024
        (received,) = fetch([member], lambda received: len(received[0]) == 40)
        assert [message.position.offset for message in received] == list(range(40))


def test_a_member_that_stops_during_a_rebalance_commits_its_offsets(group: Group) -> None:
    group.send(1)
    with group.member() as stopping:
        (messages,) = fetch([stopping], lambda received: len(received[0]) == PARTITIONS)
        with group.member() as joining:
            # The second round of the cooperative rebalance cannot finish until the new member polls.
            fetch([stopping], lambda _: not all(map(stopping.owns, messages)))
            kept = [message for message in messages if stopping.owns(message)]
            stopping.poll(0.5, 0)  # it sends its request to join the second round
            stopping.acknowledge(kept)
            closing = threading.Thread(target=stopping.close)
            closing.start()
            closing.join(0.3)  # its last commit now waits behind that request
            fetch([joining], lambda _: not closing.is_alive())
    assert kept
    assert {partition for partition, offset in group.committed().items() if offset} == {p for p, _ in positions(kept)}

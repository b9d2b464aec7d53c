"""Members of a Kafka group come, go, die and are cut off while messages are in their hands."""

import logging
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

import pytest
from confluent_kafka import Consumer as Client
from confluent_kafka import Producer, TopicPartition

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.kafka import topics as topic_ids
from pillarbox.brokers.kafka.source import KafkaSource
from pillarbox.errors import BrokerUnavailableError, InvalidConsumerError
from tests.kafka_broker import KafkaBroker

QUICK = {"session.timeout.ms": 6000, "heartbeat.interval.ms": 300}
PARTITIONS = 6


class Group:
    """A topic with six partitions on a broker of the tests' own, and members of one consumer."""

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
        source = KafkaSource(self.broker.url, self.name, [self.topic], **({"config": QUICK} | options))
        source.open()
        try:
            yield source
        finally:
            source.close()

    def committed(self) -> dict[int, int]:
        client = Client({"bootstrap.servers": self.broker.direct, "group.id": self.name})
        places = client.committed([TopicPartition(self.topic, n) for n in range(PARTITIONS)], timeout=10)
        client.close()
        return {place.partition: max(0, place.offset) for place in places}


@pytest.fixture
def group(lone_kafka: KafkaBroker) -> Group:
    return Group(lone_kafka)


def fetch(
    members: list[KafkaSource], until: Callable[[list[list[IncomingMessage]]], bool]
) -> list[list[IncomingMessage]]:
    """Poll all of them in turn until what each has got is enough."""
    got: list[list[IncomingMessage]] = [[] for _ in members]
    deadline = time.monotonic() + 40
    while not until(got):
        assert time.monotonic() < deadline, [len(one) for one in got]
        for member, mine in zip(members, got, strict=True):
            mine += member.poll(0.05, 100)
    return got


def places(messages: list[IncomingMessage]) -> set[tuple[int, int]]:
    found = set()
    for message in messages:
        partition, offset = message.position.original.split("/")  # type: ignore[attr-defined]
        found.add((int(partition), int(offset)))
    return found


def test_what_was_handled_after_its_partition_was_revoked_is_not_committed_and_comes_again_there(group: Group) -> None:
    """Cooperative: the partitions that stay are never taken away, and what is in hand of them stays valid."""
    group.send(4)
    with group.member() as old:
        (in_hand,) = fetch([old], lambda got: len(got[0]) == 24)
        with group.member() as new:
            moved = fetch([old, new], lambda got: bool(got[1]))[1]
            kept = [one for one in in_hand if old.owns(one)]
            gone = [one for one in in_hand if not old.owns(one)]
            assert 0 < len(kept) < 24
            old.acknowledge(in_hand)  # all of them were handled, some too late
            moved += fetch([old, new], lambda got: places(moved + got[1]) >= places(gone))[1]
            assert places(moved) == places(gone)
            assert not places(moved) & places(kept)
            new.acknowledge(moved)
    assert group.committed() == dict.fromkeys(range(PARTITIONS), 4)


@pytest.mark.long
def test_members_that_come_and_go_lose_nothing_and_what_is_finished_is_not_given_twice(group: Group) -> None:
    """Three members, one after the other, each finishing at once what it gets."""
    seen: list[tuple[int, int]] = []

    def work(members: list[KafkaSource], rounds: int) -> None:
        for _ in range(rounds):
            group.send(1)
            for member in members:
                for one in member.poll(0.1, 50):
                    if member.owns(one):
                        seen.extend(places([one]))
                        member.acknowledge([one])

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
            for one in first.poll(0.1, 50):
                seen.extend(places([one]))
                first.acknowledge([one])
    assert len(set(seen)) == 50 * PARTITIONS
    assert group.committed() == dict.fromkeys(range(PARTITIONS), 50)
    # What a member finished and could not commit before it lost the partition may come twice, and no more.
    assert len(seen) - len(set(seen)) <= 2 * PARTITIONS


_MEMBER = """
import sys, time
from pillarbox.brokers.kafka.source import KafkaSource
source = KafkaSource(sys.argv[1], sys.argv[2], [sys.argv[3]],
                              config={"session.timeout.ms": 6000, "heartbeat.interval.ms": 300})
source.open()
got = []
while len(got) < 12:
    got += source.poll(0.1, 100)
source.acknowledge(got[:3])
source.poll(1.0, 0)
print("working", flush=True)
while True:
    source.poll(0.2, 0)
"""


def test_what_a_killed_member_had_in_hand_comes_to_another_one(group: Group) -> None:
    group.send(2)
    command = [sys.executable, "-c", _MEMBER, group.broker.url, group.name, group.topic]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == b"working\n"
    finally:
        process.kill()
        process.wait(10)
    assert sum(group.committed().values()) == 3
    with group.member() as heir:
        (got,) = fetch([heir], lambda got: len(got[0]) == 9)
        assert len(places(got)) == 9


def test_a_static_member_that_restarts_moves_no_partition(group: Group, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "pillarbox.brokers.kafka")
    group.send(2)
    with group.member(instance_id="a") as first, group.member(instance_id="b") as second:
        got = fetch([first, second], lambda got: all(got) and len(places(got[0]) | places(got[1])) == 12)
        fetch(
            [first, second],
            lambda _: len(first._partitions.assignment) + len(second._partitions.assignment) == PARTITIONS + 1,
        )
        first.poll(0.5, 0)
        mine = set(first._partitions.assignment)
        first.acknowledge([one for one in got[0] if first.owns(one)])
        first.close()
        caplog.clear()
        with group.member(instance_id="a") as restarted:
            group.send(1)
            fetch([restarted, second], lambda got: set(restarted._partitions.assignment) == mine and all(got))
            happened = [record.getMessage() for record in caplog.records]
        assert [text for text in happened if "revoked partitions" in text] == []
        assert len([text for text in happened if "assigned partitions" in text]) == 1  # the one that restarted


_DIES_WHEN_IT_GIVES_PARTITIONS_AWAY = """
import os, sys
from pillarbox.brokers.kafka.source import KafkaSource
source = KafkaSource(sys.argv[1], sys.argv[2], [sys.argv[3]], instance_id="a")
source._on_revoke = lambda *_: os._exit(9)
source.open()
while len(source._partitions.assignment) < 7:
    source.poll(0.1, 100)
print("has all", flush=True)
while True:
    source.poll(0.2, 100)
"""


def test_a_static_member_killed_in_a_rebalance_leaves_no_partition_without_owner(group: Group) -> None:
    """Who comes back with its id is given what the group had last decided for it, without a rebalance: with a
    cooperative strategy that may be the half of one, and the other half never came."""
    command = [sys.executable, "-c", _DIES_WHEN_IT_GIVES_PARTITIONS_AWAY, group.broker.url, group.name, group.topic]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == b"has all\n"
        with group.member(instance_id="b") as second:
            fetch([second], lambda _: process.poll() is not None)
            with group.member(instance_id="a") as restarted:
                group.send(1)
                fetch([restarted, second], lambda got: len(places(got[0]) | places(got[1])) == PARTITIONS)
    finally:
        process.kill()
        process.wait(10)


def test_of_two_processes_with_one_instance_id_the_older_one_ends_with_the_reason(group: Group) -> None:
    with group.member(instance_id="a") as older:
        group.send(1)
        fetch([older], lambda got: len(got[0]) == 6)
        with group.member(instance_id="a") as newer, pytest.raises(BrokerUnavailableError, match="instance"):
            fetch([newer, older], lambda _: False)


def test_a_broker_that_was_away_is_waited_for_and_what_is_in_hand_is_committed_afterwards(group: Group) -> None:
    with group.member(deadline=2.0) as member:
        group.send(2)
        (got,) = fetch([member], lambda got: len(got[0]) == 12)
        group.broker.proxy.refuse()
        started = time.monotonic()
        member.acknowledge(got)
        while time.monotonic() - started < 7:  # longer than the session: the group forgets the member
            assert member.poll(0.2, 10) == []
        with pytest.raises(BrokerUnavailableError):
            member.dead_letter(got[0], "no way", 1)
        group.broker.proxy.heal()
        group.send(1)
        deadline = time.monotonic() + 40
        while group.committed() != dict.fromkeys(range(PARTITIONS), 3):
            assert time.monotonic() < deadline, group.committed()
            member.acknowledge(member.poll(0.5, 100))


def test_a_frozen_broker_holds_up_neither_an_acknowledgement_nor_the_end(group: Group) -> None:
    with group.member() as member:
        group.send(1)
        (got,) = fetch([member], lambda got: len(got[0]) == 6)
        group.broker.proxy.freeze()
        member.acknowledge(got)  # both calls must return while the broker is frozen
        member.close()
        group.broker.proxy.thaw()


@pytest.mark.parametrize("again", [5, 60], ids=["shorter", "longer"])
def test_a_topic_deleted_and_made_again_is_read_from_its_beginning_whatever_is_in_hand(
    group: Group, again: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One event of the old topic is still being worked on. Its offset must not be committed to the new one."""
    monkeypatch.setattr(topic_ids, "TOPIC_ID_CHECK_SECONDS", 0.5)
    group.send(30)
    with group.member() as member:
        (old,) = fetch([member], lambda got: len(got[0]) == 30 * PARTITIONS)
        member.acknowledge(old[1:])
        fetch([member], lambda got: sum(group.committed().values()) == 30 * (PARTITIONS - 1))
        group.broker.delete(group.topic)
        group.broker.topic(group.topic, PARTITIONS)
        group.producer = Producer({"bootstrap.servers": group.broker.direct, "log_level": 0})
        group.send(again)
        (new,) = fetch([member], lambda got: len(places(got[0])) == again * PARTITIONS)
        member.acknowledge(new)
        member.acknowledge(old[:1])
    assert group.committed() == dict.fromkeys(range(PARTITIONS), again)


def test_fetching_ahead_is_bounded_by_messages_and_bytes(group: Group) -> None:
    for option in ({"prefetch": 0}, {"prefetch_bytes": 0}):
        with pytest.raises(InvalidConsumerError, match="prefetch"):
            KafkaSource(group.broker.url, "c", ["t"], **option)  # type: ignore[arg-type]
    for _ in range(40):
        group.producer.produce(group.topic, bytes(900_000), partition=0)
    assert group.producer.flush(30) == 0
    with group.member(prefetch_bytes=2 * 1024 * 1024) as member:
        deadline = time.monotonic() + 8
        while time.monotonic() < deadline and member._buffered.size < 16 * 1024 * 1024:
            member.poll(0.2, 0)
        for _ in range(5):
            member.poll(0.1, 0)
        assert 15 * 1024 * 1024 <= member._buffered.size <= 18 * 1024 * 1024
        (got,) = fetch([member], lambda got: len(got[0]) == 40)
        assert [one.position.position.offset for one in got] == list(range(40))  # type: ignore[attr-defined]


def test_a_member_that_stops_during_a_rebalance_commits_its_offsets(group: Group) -> None:
    group.send(1)
    with group.member() as stopping:
        (messages,) = fetch([stopping], lambda got: len(got[0]) == PARTITIONS)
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
    assert {partition for partition, offset in group.committed().items() if offset} == {p for p, _ in places(kept)}

"""Which offsets a Kafka consumer commits: after acknowledgments, failed commits, rebalances and at a shutdown."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition

from pillarbox.brokers.kafka.offsets import (
    COMMIT_RETRY_SECONDS,
    OffsetCommits,
    PartitionTracker,
    RecordPosition,
    TopicAndPartition,
    read_topic_id,
)
from tests.support.fake_clock import FakeClock

FIRST = ("orders", 0)
SECOND = ("orders", 1)
REFUNDS = ("refunds", 0)
REBALANCING = KafkaError(KafkaError.REBALANCE_IN_PROGRESS)

Offsets = dict[TopicAndPartition, int]


# Acknowledgments


@pytest.fixture
def tracker() -> PartitionTracker:
    tracker = PartitionTracker()
    tracker.assigned([FIRST, SECOND], "orders-1")
    tracker.assigned([REFUNDS], "refunds-1")
    return tracker


def deliver(tracker: PartitionTracker, partition_id: TopicAndPartition, *offsets: int) -> list[RecordPosition]:
    positions = [tracker.record_delivery(partition_id, offset) for offset in offsets]
    return [position for position in positions if position is not None]


def test_each_partition_stops_at_its_own_first_unacknowledged_message(tracker: PartitionTracker) -> None:
    first = deliver(tracker, FIRST, 0, 1, 2)
    second = deliver(tracker, SECOND, 5, 7, 9, 12)  # Compaction leaves gaps. A set would put 12 before 7.
    refunds = deliver(tracker, REFUNDS, 0, 1)

    assert tracker.finish([first[2], second[0], *refunds, second[2], first[1]]) == {FIRST: 0, SECOND: 7, REFUNDS: 2}
    assert tracker.finish([first[0], second[1]]) == {FIRST: 3, SECOND: 12}
    assert [tracker.owns(position) for position in second] == [False, False, False, True]
    assert second[-1].partition.first_offset == 5
    assert tracker.finish([second[3]]) == {SECOND: 13}


def test_revoked_partitions_deliver_and_commit_nothing(tracker: PartitionTracker) -> None:
    positions = [*deliver(tracker, FIRST, 0), *deliver(tracker, SECOND, 0), *deliver(tracker, REFUNDS, 0)]

    tracker.revoked([FIRST, REFUNDS])

    assert deliver(tracker, FIRST, 1) == []
    assert [tracker.owns(position) for position in positions] == [False, True, False]
    assert tracker.finish(positions) == {SECOND: 1}


@pytest.mark.parametrize("was_revoked", [True, False])
def test_a_message_of_an_earlier_assignment_does_not_acknowledge_its_redelivery(
    tracker: PartitionTracker, was_revoked: bool
) -> None:
    (stale,) = deliver(tracker, FIRST, 0)
    if was_revoked:
        tracker.revoked([FIRST])
    tracker.assigned([FIRST])
    redelivered, following = deliver(tracker, FIRST, 0, 1)

    assert not tracker.owns(stale)
    assert tracker.finish([stale]) == {}
    assert tracker.finish([following]) == {FIRST: 0}
    assert tracker.finish([redelivered, stale]) == {FIRST: 2}


@pytest.mark.parametrize(("offset", "first_offset", "committed"), [(0, 0, 1), (2, 2, 3), (3, 0, 0), (4, 0, 0)])
def test_only_an_offset_that_does_not_increase_restarts_its_partition(
    tracker: PartitionTracker, offset: int, first_offset: int, committed: int
) -> None:
    deliver(tracker, FIRST, 0, 1, 2)

    (position,) = deliver(tracker, FIRST, offset)

    assert position.partition.first_offset == first_offset
    assert tracker.finish([position]) == {FIRST: committed}


def test_a_new_topic_id_restarts_each_partition_of_only_that_topic(tracker: PartitionTracker) -> None:
    old = [*deliver(tracker, FIRST, 7), *deliver(tracker, SECOND, 7), *deliver(tracker, REFUNDS, 7)]

    assert tracker.reset_recreated({"orders": "orders-2"}) == [FIRST, SECOND]
    assert tracker.reset_recreated({"orders": "orders-2", "refunds": "refunds-1"}) == []

    assert all(map(tracker.owns, old))
    assert tracker.finish(old) == {REFUNDS: 8}
    assert list(map(tracker.topic_id_of, tracker.assignment)) == ["orders-2", "orders-2", "refunds-1"]


def test_a_partition_without_a_topic_id_adopts_the_first_one(tracker: PartitionTracker) -> None:
    tracker.assigned([FIRST])

    assert tracker.reset_recreated({"orders": "orders-1"}) == []
    assert tracker.reset_recreated({"orders": "orders-2"}) == [FIRST, SECOND]


def test_an_offset_that_is_used_again_restarts_its_partition_but_keeps_the_old_topic_id(
    tracker: PartitionTracker,
) -> None:
    """The topic's earlier records were not read, so the new ID must still make the consumer rewind."""
    _, old, new = deliver(tracker, FIRST, 5, 7, 7)

    assert tracker.finish([old]) == {}
    assert tracker.owns(new)
    assert FIRST in tracker.reset_recreated({"orders": "orders-2"})


# Commits


class ScriptedConsumer:
    """Records the commits. ``errors`` has the error for each partition that a commit fails in."""

    def __init__(self, tracker: PartitionTracker) -> None:
        self.clock = FakeClock()
        self.commits = OffsetCommits("stock", tracker.topic_id_of, self.clock.monotonic)
        self.requests: list[Offsets] = []
        self.topic_ids: list[str] = []
        self.errors: dict[TopicAndPartition, KafkaError] = {}
        self.refuses_requests = False
        self.on_poll: Callable[[], object] = lambda: None

    def commit(self, offsets: list[TopicPartition], asynchronous: bool) -> list[Any] | None:
        if self.refuses_requests:
            raise KafkaException(REBALANCING)

        self.requests.append({(offset.topic, offset.partition): offset.offset for offset in offsets})
        self.topic_ids += map(read_topic_id, offsets)
        return None if asynchronous else self.results(self.requests[-1])

    def poll(self, timeout: float) -> None:
        self.clock.advance(timeout)
        self.on_poll()

    def results(self, offsets: Offsets) -> list[Any]:
        return [
            SimpleNamespace(topic=topic, partition=number, offset=offset, error=self.errors.get((topic, number)))
            for (topic, number), offset in offsets.items()
        ]

    def acknowledge(self, offsets: Offsets) -> None:
        self.commits.add(offsets)
        self.commits.send(self)

    def respond(self, offsets: Offsets, error: KafkaError | None = None) -> None:
        self.commits.on_commit(error, self.results(offsets))

    def retry(self) -> None:
        self.clock.advance(COMMIT_RETRY_SECONDS)
        self.commits.send(self)


@pytest.fixture
def client(tracker: PartitionTracker) -> ScriptedConsumer:
    return ScriptedConsumer(tracker)


def test_the_newest_offsets_are_committed_once_the_previous_commit_has_finished(client: ScriptedConsumer) -> None:
    client.acknowledge({FIRST: 1, SECOND: 1})
    client.acknowledge({FIRST: 2, REFUNDS: 1})
    client.acknowledge({FIRST: 3})
    assert len(client.requests) == 1

    client.respond({FIRST: 1, SECOND: 1})
    client.retry()

    assert client.requests == [{FIRST: 1, SECOND: 1}, {FIRST: 3, REFUNDS: 1}]


@pytest.mark.parametrize("fails_in", ["client", "request", "partitions"])
def test_a_failed_commit_is_repeated_unless_there_is_a_newer_offset(client: ScriptedConsumer, fails_in: str) -> None:
    client.refuses_requests = fails_in == "client"
    client.acknowledge({FIRST: 1, SECOND: 1})
    client.acknowledge({FIRST: 2})
    client.refuses_requests = False
    if fails_in == "partitions":
        client.errors = {FIRST: REBALANCING, SECOND: REBALANCING}

    client.respond({FIRST: 1, SECOND: 1}, REBALANCING if fails_in == "request" else None)
    client.retry()

    assert client.requests[-1] == {FIRST: 2, SECOND: 1}


def test_a_commit_for_a_deleted_topic_is_not_repeated(client: ScriptedConsumer) -> None:
    client.errors = {FIRST: KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART), REFUNDS: REBALANCING}
    client.acknowledge({FIRST: 7, REFUNDS: 1})

    client.respond({FIRST: 7, REFUNDS: 1}, REBALANCING)
    client.retry()

    assert client.requests[1:] == [{REFUNDS: 1}]


def test_a_revocation_commits_the_newest_offsets_of_its_partitions_for_the_last_time(client: ScriptedConsumer) -> None:
    client.acknowledge({FIRST: 1, SECOND: 1})
    client.acknowledge({FIRST: 2, REFUNDS: 1})

    client.commits.revoked(client, [FIRST, SECOND])
    client.respond({FIRST: 1, SECOND: 1}, REBALANCING)
    client.respond({FIRST: 2, SECOND: 1}, REBALANCING)
    client.retry()
    client.commits.revoked(client, [REFUNDS])

    assert client.requests[1:] == [{FIRST: 2, SECOND: 1}, {REFUNDS: 1}, {REFUNDS: 1}]


def test_the_offsets_of_lost_partitions_are_never_committed(client: ScriptedConsumer) -> None:
    client.acknowledge({FIRST: 1, SECOND: 1})
    client.acknowledge({FIRST: 2, SECOND: 2, REFUNDS: 1})

    client.commits.lost([FIRST, SECOND])
    client.respond({FIRST: 1, SECOND: 1}, REBALANCING)
    client.retry()

    assert client.requests[1:] == [{REFUNDS: 1}]


def test_a_late_response_does_not_finish_the_commit_of_a_later_assignment(client: ScriptedConsumer) -> None:
    client.acknowledge({FIRST: 7})
    client.commits.lost([FIRST])
    client.acknowledge({FIRST: 2})

    client.respond({FIRST: 7})
    client.respond({FIRST: 2}, REBALANCING)
    client.retry()

    assert client.requests == [{FIRST: 7}, {FIRST: 2}, {FIRST: 2}]


def test_each_kind_of_commit_stores_the_id_of_each_topic(client: ScriptedConsumer) -> None:
    client.acknowledge({FIRST: 1, REFUNDS: 1})
    client.commits.revoked(client, [FIRST, REFUNDS])
    client.commits.add({FIRST: 2, REFUNDS: 2})
    client.commits.commit_on_close(client, seconds=1)

    assert client.topic_ids == ["orders-1", "refunds-1"] * 3


@pytest.mark.parametrize("metadata", ["", "written by another client"])
def test_an_offset_of_another_client_has_no_topic_id(metadata: str) -> None:
    assert read_topic_id(TopicPartition("orders", 0, 7, metadata)) == ""


def test_closing_commits_the_newest_offsets_even_if_a_commit_is_in_flight(client: ScriptedConsumer) -> None:
    client.acknowledge({FIRST: 1, SECOND: 1})
    client.acknowledge({FIRST: 2, REFUNDS: 1})

    client.commits.commit_on_close(client, seconds=1)

    assert client.requests[1:] == [{FIRST: 2, SECOND: 1, REFUNDS: 1}]


def test_closing_during_a_rebalance_repeats_the_commit_only_for_the_partitions_that_stay(
    client: ScriptedConsumer,
) -> None:
    def finish_rebalance() -> None:
        client.errors = {}
        client.commits.lost([FIRST])

    client.commits.add({FIRST: 1, SECOND: 1, REFUNDS: 1})
    client.errors = {FIRST: KafkaError(KafkaError.UNKNOWN_MEMBER_ID), SECOND: REBALANCING}
    client.on_poll = finish_rebalance

    client.commits.commit_on_close(client, seconds=1)

    assert client.requests[1:] == [{SECOND: 1}]


def test_closing_does_not_wait_for_a_rebalance_that_never_ends(client: ScriptedConsumer) -> None:
    client.commits.add({FIRST: 1})
    client.refuses_requests = True

    client.commits.commit_on_close(client, seconds=1)

    assert client.clock.monotonic() == pytest.approx(1, abs=0.2)

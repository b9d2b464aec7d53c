"""Tracks a consumer's assigned partitions and its progress in each, and commits the offsets.

Offsets are committed asynchronously, one request at a time. A failed commit is retried until it succeeds or the
partition is revoked. The consumer waits for a commit only when it closes, and then only briefly: an uncommitted offset
merely causes a redelivery, which the inbox discards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.cimpl import Consumer

from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.kafka")

COMMIT_RETRY_SECONDS: Final = 1.0
"""The pause before retrying a commit that was rejected, for example during a rebalance."""

REBALANCING: Final = frozenset(
    {KafkaError.REBALANCE_IN_PROGRESS, KafkaError.ILLEGAL_GENERATION, KafkaError.STALE_MEMBER_EPOCH}
)
"""The errors of a commit during a rebalance. The last one belongs to ``group.protocol=consumer``."""
_REBALANCE_POLL_SECONDS: Final = 0.1
_TOPIC_ID_PREFIX: Final = "topic-id="

TopicAndPartition = tuple[str, int]


@dataclass(slots=True, eq=False)
class AssignedPartition:
    """The progress in one partition, from its assignment until its revocation."""

    partition_id: TopicAndPartition
    topic_id: str = ""  # the ID of the topic that the offsets refer to, or empty if it is not known yet
    unfinished: dict[int, None] = field(default_factory=dict)  # an ordered set of delivered, unacknowledged offsets
    first_offset: int = -1  # the first offset delivered since the assignment, or -1 if there is none yet
    next_offset: int = -1  # the last delivered offset plus one, or -1 if there is none yet
    topic_recreated: bool = False  # if True, the unfinished messages were deleted, so Kafka cannot redeliver them

    @property
    def position(self) -> int:
        """The offset to commit. All lower offsets have been acknowledged."""
        return next(iter(self.unfinished), self.next_offset)


class RecordPosition(msgspec.Struct, frozen=True, gc=False):
    """A record's offset, and the state of its partition. A partition that is assigned again gets a new state object."""

    partition: AssignedPartition
    offset: int


class PartitionTracker:
    """The partitions assigned to one group member. A partition that is assigned again starts with fresh state."""

    def __init__(self) -> None:
        self._assigned: dict[TopicAndPartition, AssignedPartition] = {}

    def assigned(self, partition_ids: Iterable[TopicAndPartition], topic_id: str = "") -> None:
        """Start tracking newly assigned partitions. ``topic_id`` was stored with their committed offsets."""
        for partition_id in partition_ids:
            self._assigned[partition_id] = AssignedPartition(partition_id, topic_id)

    def revoked(self, partition_ids: Iterable[TopicAndPartition]) -> int:
        """Stop tracking revoked partitions. Return the number of their unacknowledged messages."""
        unacknowledged_count = 0
        for partition_id in partition_ids:
            partition = self._assigned.pop(partition_id, None)
            if partition is not None:
                unacknowledged_count += len(partition.unfinished)
        return unacknowledged_count

    def record_delivery(self, partition_id: TopicAndPartition, offset: int) -> RecordPosition | None:
        """Record that a message is being delivered. Return its position, or None if its partition was revoked."""
        partition = self._assigned.get(partition_id)
        if partition is None:
            return None

        if offset < partition.next_offset:  # the offsets restarted, so the topic was recreated
            partition = self._reset(partition_id, partition.topic_id)
        if partition.first_offset < 0:
            partition.first_offset = offset

        partition.unfinished[offset] = None
        partition.next_offset = offset + 1
        return RecordPosition(partition, offset)

    def reset_recreated(self, topic_ids: Mapping[str, str]) -> list[TopicAndPartition]:
        """Restart and return the partitions whose offsets refer to an earlier topic of the same name."""
        recreated = []
        for partition_id, partition in self._assigned.items():
            topic, _ = partition_id
            current = topic_ids.get(topic, partition.topic_id)
            partition.topic_id = partition.topic_id or current
            if partition.topic_id != current:
                self._reset(partition_id, current)
                recreated.append(partition_id)

        return recreated

    def _reset(self, partition_id: TopicAndPartition, topic_id: str) -> AssignedPartition:
        self._assigned[partition_id].topic_recreated = True
        self._assigned[partition_id] = AssignedPartition(partition_id, topic_id)
        return self._assigned[partition_id]

    def topic_id_of(self, partition_id: TopicAndPartition) -> str:
        partition = self._assigned.get(partition_id)
        return "" if partition is None else partition.topic_id

    def owns(self, position: RecordPosition) -> bool:
        """Return whether the message is unacknowledged and its partition has not been revoked since its delivery."""
        partition = position.partition
        # Kafka cannot redeliver the messages of a deleted topic to another member, so this member keeps them.
        still_owned = partition.topic_recreated or self._assigned.get(partition.partition_id) is partition
        return still_owned and position.offset in partition.unfinished

    def finish(self, positions: Iterable[RecordPosition]) -> dict[TopicAndPartition, int]:
        """Mark messages as acknowledged, in any order. Return the offsets to commit for partitions still assigned.

        A partition's offset never advances past an unacknowledged message.
        """
        changed: dict[TopicAndPartition, AssignedPartition] = {}
        for position in positions:
            partition = position.partition
            partition.unfinished.pop(position.offset, None)
            if self._assigned.get(partition.partition_id) is partition:
                changed[partition.partition_id] = partition

        return {partition_id: partition.position for partition_id, partition in changed.items()}

    @property
    def assignment(self) -> list[TopicAndPartition]:
        return list(self._assigned)


class OffsetCommits:
    """Commits offsets. It is used by a single thread.

    Kafka stores an offset by the topic's name, even if the topic was recreated after the record was read. Each offset
    therefore has the topic's ID as its metadata, so that the partition's next owner can recognize an outdated one.
    """

    def __init__(
        self, consumer: str, topic_id_of: Callable[[TopicAndPartition], str], monotonic: Callable[[], float]
    ) -> None:
        self._consumer = consumer
        self._topic_id_of = topic_id_of
        self._monotonic = monotonic
        self._pending: dict[TopicAndPartition, int] = {}
        self._in_flight: dict[TopicAndPartition, int] = {}
        self._revoked: dict[TopicAndPartition, int] = {}  # the final offsets in the latest revocation
        self._retry_at = 0.0

    def add(self, offsets: Mapping[TopicAndPartition, int]) -> None:
        """Queue offsets for the next commit."""
        self._pending |= offsets

    def send(self, client: Consumer) -> None:
        """Commit the queued offsets asynchronously, unless a commit is already in flight."""
        if not self._pending or self._in_flight or self._monotonic() < self._retry_at:
            return

        self._in_flight, self._pending = self._pending, {}
        try:
            client.commit(offsets=self._with_topic_ids(self._in_flight), asynchronous=True)
        except KafkaException as error:
            self._retry_later(list(self._in_flight), error.args[0])

    def on_commit(self, error: KafkaError | None, partitions: Iterable[TopicPartition]) -> None:
        """Handle the result of an asynchronous commit. This is the client's ``on_commit`` callback."""
        for partition in partitions:
            partition_id = (partition.topic, partition.partition)
            commit_error = partition.error or error
            if self._in_flight.get(partition_id) != partition.offset:
                # The partition was revoked, or this is the result of a final synchronous commit.
                if commit_error is not None and self._revoked.get(partition_id) == partition.offset:
                    self._log_errors({partition_id: commit_error})
            elif commit_error is None:
                del self._in_flight[partition_id]
            else:
                self._retry_later([partition_id], commit_error)

    def revoked(self, client: Consumer, partition_ids: Iterable[TopicAndPartition]) -> None:
        """Commit the final offsets of revoked partitions, and forget the partitions. Call this in ``on_revoke``.

        The commit is asynchronous, because a synchronous one has no timeout. librdkafka waits for the response before
        it lets another member have the partitions. Another thread must not commit instead: since version 2.16,
        confluent-kafka blocks other threads until the callback has returned.
        """
        self._revoked = {}
        for partition_id in partition_ids:
            # The rebalance may reject a commit that is in flight, so commit its offset again. If there is also a
            # pending offset, use that one, because it is newer.
            for offsets in (self._in_flight, self._pending):
                if partition_id in offsets:
                    self._revoked[partition_id] = offsets.pop(partition_id)

        if self._revoked:
            try:
                client.commit(offsets=self._with_topic_ids(self._revoked), asynchronous=True)
            except KafkaException as error:
                self._log_errors(dict.fromkeys(self._revoked, error.args[0]))
            except RuntimeError as error:  # the client is closing
                self._log_errors(dict.fromkeys(self._revoked, KafkaError(KafkaError._DESTROY, str(error))))

    def lost(self, partition_ids: Iterable[TopicAndPartition]) -> None:
        """Drop the uncommitted offsets of partitions that belong to another member, or whose topic was recreated."""
        for partition_id in partition_ids:
            self._pending.pop(partition_id, None)
            self._in_flight.pop(partition_id, None)

    def commit_on_close(self, client: Consumer, seconds: float) -> None:
        """Commit the remaining offsets. If a rebalance prevents that, keep trying for up to ``seconds``."""
        deadline = self._monotonic() + seconds
        while offsets := self._in_flight | self._pending:
            self._in_flight = {}
            self._pending = {}
            errors = self._commit(client, offsets)
            if self._monotonic() >= deadline or not any(error.code() in REBALANCING for error in errors.values()):
                self._log_errors(errors)
                return

            # A rebalance finishes only if the client polls. The rebalance callbacks remove the partitions that move to
            # another member, so the retry cannot overwrite the new owner's offsets. If the poll returns a message,
            # ignoring it is safe: its offset is not committed, so it is redelivered.
            self._pending = {partition_id: offsets[partition_id] for partition_id in errors}
            client.poll(_REBALANCE_POLL_SECONDS)

    def _commit(
        self, client: Consumer, offsets: Mapping[TopicAndPartition, int]
    ) -> dict[TopicAndPartition, KafkaError]:
        """Commit synchronously, and return the errors by partition."""
        try:
            results = client.commit(offsets=self._with_topic_ids(offsets), asynchronous=False)
        except KafkaException as error:
            return dict.fromkeys(offsets, error.args[0])
        except RuntimeError as error:  # the client has been closed
            return dict.fromkeys(offsets, KafkaError(KafkaError._DESTROY, str(error)))

        return {(result.topic, result.partition): result.error for result in results or () if result.error is not None}

    def _with_topic_ids(self, offsets: Mapping[TopicAndPartition, int]) -> list[TopicPartition]:
        return [
            TopicPartition(*partition_id, offset, f"{_TOPIC_ID_PREFIX}{self._topic_id_of(partition_id)}")
            for partition_id, offset in offsets.items()
        ]

    def _log_errors(self, errors: Mapping[TopicAndPartition, KafkaError]) -> None:
        for (topic, partition), error in errors.items():
            text = "consumer %s: the last offset of %s/%d was not committed: %s"
            _log.warning(text, self._consumer, topic, partition, error.str())

    def _retry_later(self, partition_ids: Iterable[TopicAndPartition], error: KafkaError) -> None:
        for partition_id in partition_ids:
            offset = self._in_flight.pop(partition_id)
            # Do not retry for a deleted topic, because the offset could be applied to a new topic of the same name.
            if error.code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                self._pending.setdefault(partition_id, offset)

        if self._monotonic() >= self._retry_at:
            _log.warning("consumer %s: offsets were not committed and will be retried: %s", self._consumer, error.str())
        self._retry_at = self._monotonic() + COMMIT_RETRY_SECONDS


def is_pillarbox_commit(committed: TopicPartition) -> bool:
    """Return whether a Pillarbox consumer has committed this offset."""
    return (committed.metadata or "").startswith(_TOPIC_ID_PREFIX)


def read_topic_id(committed: TopicPartition) -> str:
    """Return the topic ID that was stored with an offset. Empty if there is none, as after a manual reset."""
    metadata = committed.metadata or ""
    if not metadata.startswith(_TOPIC_ID_PREFIX):
        return ""
    return metadata.removeprefix(_TOPIC_ID_PREFIX)

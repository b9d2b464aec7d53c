"""Finds the records that Kafka deleted before a consumer read them. The client skips such records without an error.

A jump in the offsets is not enough, because compaction and transactions also cause jumps. Only deletion moves the
*start* of a partition, which Kafka calls its log start offset. So a gap is a start beyond the next expected offset.

The committed offset usually shows what to expect. The stored position (``brokers/gaps.py``) is the start at the
consumer's first run or at its latest gap. It covers expired offsets and partitions without a commit, and prevents a
second report of a gap, whose offsets are not committed until a later record is handled.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final

from confluent_kafka import OFFSET_BEGINNING, KafkaException, TopicPartition
from confluent_kafka.cimpl import Consumer

from pillarbox.brokers.gaps import GapLog
from pillarbox.brokers.kafka.offsets import PartitionTracker, TopicAndPartition
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.kafka")

IDLE_CHECK_SECONDS: Final = 1.0
PAUSED_CHECK_SECONDS: Final = 10.0
_PAUSED_CHECK_TIMEOUT: Final = 2.0
_PREFIX: Final = "kafka "


class GapDetector:
    """Reports the gaps of one group member. ``topic_ids`` is kept up to date by the caller."""

    def __init__(self, gaps: GapLog, topic_ids: Mapping[str, str]) -> None:
        self._gaps = gaps
        self._topic_ids = topic_ids
        self._checked_ids: dict[str, str] = {}  # by topic
        self._expected: dict[TopicAndPartition, int] = {}  # negative if the group has no offset
        self._idle_check_at = 0.0
        self._reading_at = time.monotonic()  # when the consumer last asked for records
        self._paused_check_at = 0.0

    def check_topic(self, topic: str, starts: Mapping[int, int], committed: Mapping[int, int]) -> None:
        """Check all partitions before joining the group. A short run may end before it is assigned any of them."""
        # A group can be older than its stored positions. Its first positions must not hide what its offsets reveal.
        behind = {number: offset for number, offset in committed.items() if 0 <= offset < starts[number]}
        self._check_topic_id(topic, {**starts, **behind})
        self._check_starts(topic, starts, committed)

    def check_recreated(self) -> None:
        """Report the topics whose ID has changed. This does no I/O unless one has."""
        for topic in self._checked_ids:
            self._check_topic_id(topic, {0: 0})

    def record_assignment(self, committed: TopicPartition) -> None:
        self._expected[committed.topic, committed.partition] = committed.offset

    def check_record(self, client: Consumer, partition_id: TopicAndPartition, offset: int) -> None:
        """Report a gap before this record, if there is one.

        Call this before the record is tracked, so that no commit can pass a gap that was not recorded.
        """
        if offset > self._expected.get(partition_id, offset):
            self._check_start(partition_id, min(offset, _get_cached_start(client, partition_id)))
        self._expected[partition_id] = offset + 1

    def get_starts_if_due(self, client: Consumer, partitions: PartitionTracker) -> dict[TopicAndPartition, int]:
        """Return the cached start of each partition, or nothing if no check is due.

        Call this before a poll, and pass the result to `check_idle` if the poll returns nothing.
        """
        if time.monotonic() < self._idle_check_at:
            return {}

        self._idle_check_at = time.monotonic() + IDLE_CHECK_SECONDS
        return {partition_id: _get_cached_start(client, partition_id) for partition_id in partitions.assignment}

    def check_idle(self, starts: Mapping[TopicAndPartition, int]) -> None:
        """Find gaps that no record follows. The empty poll has shown that the client buffers no deleted record."""
        for partition_id, start in starts.items():
            self._check_start(partition_id, start)

    def check_paused(self, client: Consumer, partitions: PartitionTracker, *, is_reading: bool) -> None:
        """Ask Kafka for the starts while the consumer does not read, and once more when it continues.

        The other checks would find a gap only after the client's buffer is handled, which can be thousands of records.
        Those records count as part of the gap here, because a long pause or a restart discards them.
        """
        now = time.monotonic()
        was_paused = now - self._reading_at >= PAUSED_CHECK_SECONDS
        is_due = is_reading or now >= self._paused_check_at
        if was_paused and is_due:
            self._paused_check_at = now + PAUSED_CHECK_SECONDS
            for partition_id, start in self._fetch_starts(client, partitions).items():
                self._check_start(partition_id, start)

        if is_reading:
            self._reading_at = now

    def _fetch_starts(self, client: Consumer, partitions: PartitionTracker) -> dict[TopicAndPartition, int]:
        request = [TopicPartition(topic, number, OFFSET_BEGINNING) for topic, number in partitions.assignment]
        if not request:
            return {}

        try:
            starts = client.offsets_for_times(request, timeout=_PAUSED_CHECK_TIMEOUT)
        except KafkaException as error:  # A later check finds the gap.
            _log.info("consumer %s could not look up the oldest records: %s", self._gaps.consumer, error)
            return {}

        return {(start.topic, start.partition): start.offset for start in starts if not start.error}

    def _check_start(self, partition_id: TopicAndPartition, start: int) -> None:
        topic, number = partition_id
        expected = self._expected[partition_id]
        if start > max(expected, 0):
            self._check_starts(topic, starts={number: start}, expected={number: expected})
            self._expected[partition_id] = start

    def _check_topic_id(self, topic: str, positions: Mapping[int, int]) -> None:
        """Store the first positions in a topic, and report a gap if it replaces one that the consumer has read."""
        topic_id = self._topic_ids.get(topic)
        if topic_id is None or topic_id == self._checked_ids.get(topic):
            return

        logs = [log for log in self._gaps.read_positions(topic) if log.startswith(_PREFIX)]
        is_known = any(log.startswith(_name_log(topic_id, "")) for log in logs)
        if not is_known:
            if logs:
                self._gaps.report(topic, f"the topic was replaced by a new one with the ID {topic_id}")
            self._gaps.advance(topic, {_name_log(topic_id, number): offset for number, offset in positions.items()})

        self._checked_ids[topic] = topic_id

    def _check_starts(self, topic: str, starts: Mapping[int, int], expected: Mapping[int, int]) -> None:
        suspects = {number: start for number, start in starts.items() if start > max(expected[number], 0)}
        if not suspects:
            return

        stored = self._gaps.read_positions(topic)
        topic_id = self._checked_ids.get(topic)
        ranges = []
        positions = {}
        for number, start in sorted(suspects.items()):
            log = _name_log(topic_id or "", number)
            first = max(expected[number], stored.get(log, 0))  # A partition without a position was added later.
            has_commit = expected[number] >= 0
            # If `check_topic` did not run, a new consumer has no positions. Then only a commit is evidence.
            if first < start and (topic_id or has_commit):
                remark = "" if has_commit else " (for which the group has no committed offset)"
                ranges.append(f"{first} to {start - 1} of partition {number}{remark}")
                positions[log] = start

        if ranges:
            self._gaps.report(topic, f"Kafka has deleted the offsets {', '.join(ranges)}")
            if topic_id:
                self._gaps.advance(topic, positions)


def _name_log(topic_id: str, partition: int | str) -> str:
    return f"{_PREFIX}{topic_id} {partition}"


def _get_cached_start(client: Consumer, partition_id: TopicAndPartition) -> int:
    """Return the start in the latest fetch response, or a negative number if there was none. This does no I/O."""
    return client.get_watermark_offsets(TopicPartition(*partition_id), cached=True)[0]

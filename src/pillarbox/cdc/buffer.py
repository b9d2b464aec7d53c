"""Hold events in memory on their way from the transaction log to the broker.

`Prefetcher` reads and decodes the log in a background thread. The relay's thread checks that the decoded events
were committed and adds them to an `EventBuffer`, where they stay until the outcome of publishing them is known. Both
classes have size limits. When the limits are reached, reading stops, and the unread log stays on the database server.

An event is *recorded* once the database tracks it in one of two ways. A range marks consecutive row IDs as published. A
ready row makes the relay publish the event by polling, instead of from this buffer.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from pillarbox.cdc.interface import Checkpoint, Chunk, LoggedEvent, LogStream
from pillarbox.db.queries.event_rows import count_within_bytes
from pillarbox.db.queries.ranges import Range, build_ranges, merge_ranges
from pillarbox.errors import LogPositionLostError
from pillarbox.process.background_work import create_thread
from pillarbox.relay.batch import Columns
from pillarbox.relay.store import DeliveryKey, ReadResult

MAX_PREFETCHED_EVENTS: Final = 8_000
MAX_PREFETCHED_BYTES: Final = 4 << 20
MAX_BUFFERED_EVENTS: Final = 16_000
MAX_BUFFERED_BYTES: Final = 32 << 20

_STOP_CHECK_SECONDS: Final = 0.1
_MAX_PAUSE_SECONDS: Final = 0.05
_LOW_TRAFFIC_EVENTS: Final = 50


class Prefetcher:
    """Reads a log stream in a background thread.

    When traffic is low, waking the thread for each event would cost more than processing the event. The thread
    therefore pauses after the first event, and `take` reads any later events in the caller's thread.

    Args:
        stream: The stream to read. The prefetcher closes it when the thread stops.
        position: The log position at which the stream starts.
        wake: Called when events become available or the stream fails.
        scale: A factor for the size limits. It is below 1 if the process has little memory.

    Attributes:
        confirmed_position: The server is told that it may discard the log up to here. Set it after each checkpoint.
    """

    def __init__(self, stream: LogStream, position: str, wake: Callable[[], None], scale: float = 1.0) -> None:
        self.stream = stream
        self.confirmed_position = position
        self._wake = wake
        self._max_events, self._max_bytes = MAX_PREFETCHED_EVENTS * scale, MAX_PREFETCHED_BYTES * scale
        self._changed = threading.Condition()
        self._events: list[LoggedEvent] = []
        self._bytes = 0
        self._position, self._offset = position, 0
        self._error: Exception | None = None
        self._stopping = self._paused = False
        self._thread = create_thread(target=self._run, name="pillarbox-log", daemon=True)
        self._thread.start()

    def take(self, timeout: float = 0.0) -> Chunk:
        """Return everything read since the last call. If there are no events, wait up to ``timeout`` seconds.

        If the stream has failed, its error is raised after all earlier events have been returned.
        """
        with self._changed:
            if timeout and not self._events and self._error is None:
                self._changed.wait(timeout)
            if self._paused:
                self._paused = False
                self._read()
            if self._error is not None and not self._events:
                raise self._error
            chunk = Chunk(self._events, self._position, self._offset, self._bytes)
            self._events, self._bytes = [], 0
            self._changed.notify_all()
            return chunk

    def close(self) -> None:
        """Stop the thread, which then closes the stream."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        self._thread.join(2.0)

    def _run(self) -> None:
        try:
            while not self._stopping and self._error is None:
                self.stream.confirm(self.confirmed_position)
                if self._wait_for_space() and self._read(_STOP_CHECK_SECONDS):
                    self._wake()
                    self._pause_if_traffic_is_low()
        except Exception as error:  # noqa: BLE001 - take() raises it in the relay's thread
            self._error = error
        finally:
            self.stream.close()
            if self._error is not None:
                self._wake()

    def _wait_for_space(self) -> bool:
        with self._changed:
            return self._changed.wait_for(
                lambda: len(self._events) < self._max_events and self._bytes < self._max_bytes, _STOP_CHECK_SECONDS
            )

    def _read(self, timeout: float = 0.0) -> bool:
        """Read one chunk. Return True if it has events and no earlier events were waiting for `take`."""
        try:
            chunk = self.stream.read(timeout)
        except Exception as error:  # noqa: BLE001 - take() raises it after returning the earlier events
            self._error = error
            return False
        size = _total_size(chunk.events)
        with self._changed:
            events_became_available = bool(chunk.events) and not self._events
            self._events += chunk.events
            self._bytes += size
            self._position, self._offset = chunk.position, chunk.offset
            self._changed.notify_all()
        return events_became_available

    def _pause_if_traffic_is_low(self) -> None:
        """Wait briefly for `take`. During the pause, `take` may read the stream in the relay's thread."""
        with self._changed:
            self._paused = 0 < len(self._events) < _LOW_TRAFFIC_EVENTS
            self._changed.wait_for(lambda: not self._paused, _MAX_PAUSE_SECONDS)
            self._paused = False


@dataclass(slots=True)
class _BufferedChunk:
    unrecorded: dict[int, LoggedEvent]  # By row ID: the events that have neither a range nor a ready row yet.
    count: int  # The number of events that the chunk started with.
    size: int  # Their size in bytes.
    checkpoint: Checkpoint | None


class EventBuffer:
    """The events from the log that wait to be published, in one queue per partition.

    An event is *pending* until the broker confirms it or it is removed. A *chunk* is the result of one read of the log.

    Partitions progress independently, but there is only one log position. The checkpoint therefore moves past a chunk
    only when the chunk is *completed*: there are no pending events in that chunk or in any earlier chunk. Until then,
    all events of the chunk count towards the size limits.

    Args:
        partitions: The number of partitions of the outbox.
        checkpoint: The checkpoint at which reading starts.
        scale: A factor for the size limits. It is below 1 if the process has little memory.

    Attributes:
        checkpoint: The point in the log before which every event has been published or has ready rows.
        confirmed_count: The number of events that the broker has confirmed so far.
    """

    def __init__(self, partitions: int, checkpoint: Checkpoint, scale: float = 1.0) -> None:
        self.checkpoint = checkpoint
        self.confirmed_count = 0
        self._max_events, self._max_bytes = MAX_BUFFERED_EVENTS * scale, MAX_BUFFERED_BYTES * scale
        self._pending_ids: set[int] = set()
        self._queues: list[dict[int, LoggedEvent]] = [{} for _ in range(partitions)]
        self._chunks: deque[_BufferedChunk] = deque()
        self._event_count = self._bytes = 0
        self._delayed_chunks = 0
        self._published_ranges: list[Range] = []

    def __len__(self) -> int:
        return len(self._pending_ids)

    @property
    def is_full(self) -> bool:
        return self._event_count >= self._max_events or self._bytes >= self._max_bytes

    @property
    def has_delayed(self) -> bool:
        """True until all chunks that `mark_delayed` has marked are completed."""
        return self._delayed_chunks > 0

    @property
    def has_published_ranges(self) -> bool:
        """True if there are published ID ranges that `pop_published_ranges` has not returned yet."""
        return bool(self._published_ranges)

    def mark_delayed(self) -> None:
        """Note that the buffered events have had to wait for the broker, so their rows may have been deleted since."""
        self._delayed_chunks = len(self._chunks)

    def add(self, events: list[LoggedEvent], checkpoint: Checkpoint, size: int = 0) -> None:
        """Append the next chunk of the log.

        Args:
            events: Events that have a key hash and a single destination.
            checkpoint: The checkpoint after these events.
            size: Their size in bytes, or 0 to compute it.

        Raises:
            LogPositionLostError: A different event with the same row ID is still pending (PB-102).
        """
        if not events and self._chunks:
            self._chunks[-1].checkpoint = checkpoint
            return
        new_events = {event.id: event for event in events}
        # A row that was deleted and inserted again appears twice in the log, but is published only once.
        for row_id in self._pending_ids.intersection(new_events):
            duplicate = new_events.pop(row_id)
            pending = self._queue_for(duplicate).get(row_id)
            if pending is None or pending.message.event_id != duplicate.message.event_id:
                raise LogPositionLostError(f"Row ID {row_id} was reused before its first event was published.")
        queues, partitions = self._queues, len(self._queues)
        for row_id, event in new_events.items():
            queues[(event.key_hash or 0) % partitions][row_id] = event
        self._pending_ids.update(new_events)
        self._chunks.append(_BufferedChunk(new_events, len(new_events), size or _total_size(events), checkpoint))
        self._event_count += len(new_events)
        self._bytes += self._chunks[-1].size
        self._advance_past_completed_chunks()

    def rewind(self, checkpoint: Checkpoint) -> None:
        """Prepare for a new stream that starts at ``checkpoint``. Pending events stay in the buffer."""
        self.checkpoint = checkpoint
        for chunk in self._chunks:
            chunk.checkpoint = None  # The chunk's old checkpoint would be ahead of the new stream.

    def read(self, partition_nos: Iterable[int], limit: int, max_bytes: int) -> ReadResult:
        """Return the oldest pending events of these partitions, without removing them."""
        ids: dict[int, list[int]] = {}
        events: list[LoggedEvent] = []
        for partition_no in partition_nos:
            if row_ids := [*islice(self._queues[partition_no], limit - len(events))]:
                ids[partition_no] = row_ids
                events += islice(self._queues[partition_no].values(), len(row_ids))
        deliveries = Columns(ids, [event.key_hash or 0 for event in events], [event.message for event in events])
        if self._bytes > max_bytes:
            count = count_within_bytes([len(message.payload) for message in deliveries.messages], max_bytes)
            if count < len(deliveries):
                return ReadResult(deliveries[:count], (), True)
        # The last field, `more`, is also True if other partitions have a backlog, so that the relay reads those next.
        return ReadResult(deliveries, (), bool(deliveries) and len(self) >= limit)

    def contains(self, key: DeliveryKey) -> bool:
        """Return True if the event with this partition and row ID is pending."""
        return key.id in self._queues[key.partition_no]

    def contains_all(self, ids: Mapping[int, Sequence[int]]) -> bool:
        """Return True if all of these row IDs, which are grouped by partition, are pending."""
        return all(map(self._pending_ids.issuperset, ids.values()))

    def get(self, keys: Iterable[DeliveryKey]) -> list[LoggedEvent]:
        """Return the event for each key. Ignore keys that are not pending."""
        return [self._queues[key.partition_no][key.id] for key in keys if self.contains(key)]

    def get_by_partition(self, partition_nos: Iterable[int]) -> list[LoggedEvent]:
        return [event for partition_no in partition_nos for event in self._queues[partition_no].values()]

    def get_by_key_hash(self, max_ids: Mapping[int | None, int]) -> list[LoggedEvent]:
        """Return the pending events of each key hash in ``max_ids``, up to the row ID given for that hash."""
        events = self.get_by_partition({(key_hash or 0) % len(self._queues) for key_hash in max_ids})
        return [event for event in events if event.id <= max_ids.get(event.key_hash, 0)]

    def unrecorded_ids(self) -> set[int]:
        """Return the row IDs of the pending and published events that have no range or ready row in the database."""
        published = (range(first, last + 1) for first, last, _ in self._published_ranges)
        return set[int]().union(*published, *(chunk.unrecorded for chunk in self._chunks))

    def confirm(self, ids: Mapping[int, Sequence[int]]) -> None:
        """Mark these row IDs, which are grouped by partition, as confirmed by the broker."""
        for partition_no, row_ids in ids.items():
            queue = self._queues[partition_no]
            for row_id in row_ids:
                del queue[row_id]
            self._pending_ids.difference_update(row_ids)
            self.confirmed_count += len(row_ids)
        self._advance_past_completed_chunks()

    def remove(self, events: Sequence[LoggedEvent]) -> None:
        """Remove events without marking them as published, because they now have ready rows or were deleted."""
        removed = {event.id for event in events if self._queue_for(event).pop(event.id, None)}
        self._pending_ids -= removed
        for chunk in self._chunks:
            for row_id in removed.intersection(chunk.unrecorded):
                del chunk.unrecorded[row_id]
        self._advance_past_completed_chunks()

    def pop_published_ranges(self, key_hashes: Iterable[int | None] | None = ()) -> list[Range]:
        """Remove and return the ranges of published events.

        By default, only completed chunks are included. Their row IDs have few gaps, so a few ranges cover them.

        Args:
            key_hashes: Also include published events of incomplete chunks if they have one of these key hashes. None
                means all hashes.
        """
        wanted_hashes = None if key_hashes is None else set(key_hashes)
        if wanted_hashes is None or wanted_hashes:
            for chunk in self._chunks:
                events = chunk.unrecorded
                published = [
                    row_id
                    for row_id, event in events.items()
                    if row_id not in self._pending_ids and (wanted_hashes is None or event.key_hash in wanted_hashes)
                ]
                self._add_ranges({row_id: events.pop(row_id) for row_id in published})
        ranges, self._published_ranges = self._published_ranges, []
        return merge_ranges(ranges)

    def _queue_for(self, event: LoggedEvent) -> dict[int, LoggedEvent]:
        return self._queues[(event.key_hash or 0) % len(self._queues)]

    def _advance_past_completed_chunks(self) -> None:
        while self._chunks and self._pending_ids.isdisjoint(self._chunks[0].unrecorded):
            chunk = self._chunks.popleft()
            self._delayed_chunks = max(0, self._delayed_chunks - 1)
            self._event_count -= chunk.count
            self._bytes -= chunk.size
            self._add_ranges(chunk.unrecorded)
            self.checkpoint = chunk.checkpoint or self.checkpoint

    def _add_ranges(self, events: Mapping[int, LoggedEvent]) -> None:
        self._published_ranges += build_ranges(list(events), lambda row_id: events[row_id].message.event_id)


def _total_size(events: list[LoggedEvent]) -> int:
    return sum([len(event.message.payload) + len(event.message.headers or "") for event in events])

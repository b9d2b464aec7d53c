"""Read events from the transaction log into the buffer, and write checkpoints.

A checkpoint saves the log position, and records the published events as ranges of consecutive row IDs. Most events
therefore need no database write of their own. Some events need more state: those that failed, wait behind a failed
event, may have crashed the relay, or have several destinations. The reader *enqueues* them: it inserts ready rows for
them. From then on they are handled exactly as in polling mode.

A *chunk* is the result of one read of the log. An *audit* checks that the table's unpublished events appear in the log.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from sqlalchemy import Connection, Engine

from pillarbox import faultpoints
from pillarbox.cdc import state
from pillarbox.cdc.buffer import MAX_BUFFERED_BYTES, EventBuffer, Prefetcher
from pillarbox.cdc.interface import Checkpoint, Chunk, LoggedEvent
from pillarbox.cdc.sources import get_log_source
from pillarbox.cdc.state import Fence, StepDownError
from pillarbox.cdc.verification import Audit, Auditor, CommitFilter, find_missing_rows, warn_about_skipped_events
from pillarbox.db.connections.persistent_connection import Database
from pillarbox.db.errors import translate_error
from pillarbox.db.queries import incidents
from pillarbox.db.queries.ranges import Range
from pillarbox.errors import DatabaseUnavailableError, LogPositionLostError, PillarboxError
from pillarbox.process.memory_limit import cap_to_memory_limit
from pillarbox.relay.store import ReadResult
from pillarbox.text.logs import get_logger

log = get_logger("pillarbox.cdc")

CHECKPOINT_SECONDS: Final = 0.25
"""The checkpoint interval under load. A crash duplicates the events published since the last checkpoint."""

HEARTBEAT_SECONDS: Final = 5.0
"""The interval at which the reader writes a checkpoint, checks the stream and audits the log, even if it is idle."""


class _OpenStream(NamedTuple):
    prefetcher: Prefetcher
    commit_filter: CommitFilter


class LogReader:
    """Reads the transaction log while one relay holds the leases on all partitions.

    Create a new reader when the relay acquires new leases, and use it only from the relay's main thread. Any method may
    raise a DatabaseError or StepDownError (a lease or the log position is lost), and can be called again.

    Args:
        engine: The relay's engine.
        database: The connection of the relay's main thread.
        fence: The relay's leases. Each write first checks that the relay still holds them.
        wake: Called from another thread when events arrive.
        on_checkpoint: Called in the transaction of each checkpoint.

    Attributes:
        buffer: The events that wait in memory.
        partitions_to_poll: The partitions that may have ready rows.
        seen_id: The highest row ID read from the log. A ready row with an ID up to ``seen_id`` can be published
            without breaking the order of its key. All earlier events with that key were committed before ``seen_id``
            was allocated, so the reader has already received them.
        paused_until: A ``time.monotonic()`` value. Reading pauses until then, or until no partition needs polling.
        newest_event: The newest event of the last chunk. The relay later checks that the event is still in the table,
            to detect that the database has lost commits.
    """

    def __init__(
        self,
        engine: Engine,
        database: Database,
        fence: Fence,
        *,
        wake: Callable[[], None],
        on_checkpoint: Callable[[Connection], None],
    ) -> None:
        log_state = database.read(state.read_log_state)
        database.read(fence.check)
        if log_state is None or not log_state.log_position:
            raise DatabaseUnavailableError(state.SWITCH_UNFINISHED, fix="Wait for it to finish, or run it again.")
        self._engine = engine
        self._database = database
        self._wake = wake
        self._on_checkpoint = on_checkpoint
        self._source = get_log_source(engine)
        self._slot = log_state.slot
        self._partitions = len(fence.leases)
        self._memory_scale = cap_to_memory_limit(MAX_BUFFERED_BYTES) / MAX_BUFFERED_BYTES
        self._must_recheck_slot = False
        self._stream: _OpenStream | None = None
        self._pool_at_connect = engine.pool
        self._auditor = Auditor(self._source, self._partitions, log_state.first_id, log_state.seen_id)
        self._running_audit: Audit | None = None
        self._passed_audit: Audit | None = None
        self._stored_checkpoint = Checkpoint(log_state.log_position, log_state.seen_id)
        self._unwritten_ranges: list[Range] = []
        self._last_confirmed_count = 0
        self._checkpoint_at = self._heartbeat_at = time.monotonic()

        self.fence = fence
        self.buffer = EventBuffer(self._partitions, self._stored_checkpoint, self._memory_scale)
        self.partitions_to_poll = set(range(self._partitions))
        self.seen_id = log_state.seen_id
        self.paused_until = 0.0
        self.newest_event: LoggedEvent | None = None

    def advance(self, timeout: float = 0.0) -> None:
        """Buffer new events, waiting up to ``timeout`` seconds, and write a checkpoint if it is due."""
        try:
            self._advance(timeout)
        except BaseException as error:
            self.disconnect()  # The next stream repeats the events that did not reach the buffer.
            if isinstance(error, LogPositionLostError):
                reason = error.message
                self._write_checkpoint(None, lambda connection: state.record_lost_position(connection, reason))
                log.error("the log position is lost, starting recovery: %s", reason)
                # The next owner of the partitions runs the recovery, starting with an empty buffer.
                raise StepDownError from error
            raise

    def catch_up(self, timeout: float) -> bool:
        """Read all events committed so far. Return False if the buffer fills up or the timeout expires first."""
        self.paused_until = 0.0
        self.advance()
        audit = self._start_audit()
        deadline = time.monotonic() + timeout
        while self._running_audit is audit and not self.buffer.is_full and time.monotonic() < deadline:
            self.advance(0.02)
        return self._passed_audit is audit

    def enqueue(self, events: Sequence[LoggedEvent]) -> None:
        """Insert ready rows for these events and remove them from the buffer.

        Earlier events with the same key hash also get ready rows. After a crash, the relay polls the ready rows before
        it reads the log again, so an earlier event that is only in the log would be published out of order.
        """
        if not events:
            return
        max_id_by_key_hash = {event.key_hash: event.id for event in sorted(events, key=lambda event: event.id)}
        moved = [*{event.id: event for event in (*self.buffer.get_by_key_hash(max_id_by_key_hash), *events)}.values()]
        self.partitions_to_poll.update((key_hash or 0) % self._partitions for key_hash in max_id_by_key_hash)
        self._write_checkpoint(
            max_id_by_key_hash, lambda connection: state.enqueue_events(connection, moved, self._partitions)
        )
        faultpoints.reach("log.after-enqueue")
        self.buffer.remove(moved)

    def drop_deleted(self, result: ReadResult, partition_nos: Sequence[int]) -> bool:
        """Remove events from the buffer if their rows have been deleted. Return True if the buffer changed.

        Each row was already checked when its event was buffered, so this method checks again only if a slow broker
        has kept events in the buffer. It checks the events in ``result`` first. If one of them was deleted, it checks
        all buffered events of these partitions.
        """

        def find_deleted(connection: Connection) -> list[LoggedEvent]:
            if not find_missing_rows(connection, self.buffer.get([delivery.key for delivery in result.deliveries])):
                return []
            events = find_missing_rows(connection, self.buffer.get_by_partition(partition_nos))
            self.fence.check(connection)
            return events

        if not self.buffer.has_delayed or not (deleted := self._database.read(find_deleted)):
            return False
        warn_about_skipped_events(deleted)
        self.buffer.remove(deleted)
        return True

    def checkpoint(self) -> None:
        """Save the log position, and record all events that the broker has confirmed as published."""
        self._write_checkpoint(None)

    def disconnect(self) -> None:
        """Close the stream. The next `advance` opens a new one."""
        if self._stream is not None:
            self._stream.prefetcher.close()
        self._stream = self._running_audit = None

    @property
    def _may_have_failed_over(self) -> bool:
        """True if the engine has lost a connection since the stream was opened. It may now use another server."""
        return self._pool_at_connect is not self._engine.pool

    @property
    def _needs_checkpoint(self) -> bool:
        """True if events were read or published since the last checkpoint.

        A new log position alone does not count, because writing a checkpoint itself advances the log.
        """
        has_read = self.buffer.checkpoint.seen_id != self._stored_checkpoint.seen_id
        return has_read or self.buffer.has_published_ranges or bool(self._unwritten_ranges)

    def _advance(self, timeout: float) -> None:
        if self._may_have_failed_over:
            self.disconnect()
        prefetcher, commit_filter = self._stream or self._connect()
        if not self.partitions_to_poll:
            self.paused_until = 0.0
        if not self.buffer.is_full and time.monotonic() >= self.paused_until:
            self._buffer_chunk(self._take_chunk(prefetcher, timeout), commit_filter)
        now = time.monotonic()
        if now - self._heartbeat_at >= HEARTBEAT_SECONDS:
            self._heartbeat(prefetcher)
            self._heartbeat_at = time.monotonic()
        elif now - self._checkpoint_at >= CHECKPOINT_SECONDS and self._needs_checkpoint:
            self._write_checkpoint(())

    def _connect(self) -> _OpenStream:
        self._database.read(self._source.check)
        pool = self._engine.pool
        self.checkpoint()
        self.buffer.rewind(self._stored_checkpoint)
        self._stream, self._pool_at_connect = self._database.read(self._open_stream), pool
        log.info("reading the transaction log from %s", self._stored_checkpoint.position)
        return self._stream

    def _open_stream(self, connection: Connection) -> _OpenStream:
        position = self._stored_checkpoint.position
        self._check_position(connection)
        self._must_recheck_slot = bool(self._slot)
        commit_filter = CommitFilter(connection, self._source, self.fence, self.buffer.unrecorded_ids())
        try:
            stream = self._source.open(connection, self._slot, position)
        except PillarboxError:
            raise
        except Exception as error:  # The stream may use a different driver than the engine.
            raise translate_error(error, self._engine.url) from error
        return _OpenStream(Prefetcher(stream, position, self._wake, self._memory_scale), commit_filter)

    def _check_position(self, connection: Connection) -> None:
        if reason := self._source.inspect(connection, self._slot, self._stored_checkpoint.position).lost:
            raise LogPositionLostError(reason)

    def _take_chunk(self, prefetcher: Prefetcher, timeout: float) -> Chunk:
        try:
            return prefetcher.take(timeout)
        except PillarboxError:
            raise
        except Exception as error:
            self._database.read(self.fence.check)  # A new owner of the partitions may have terminated the stream.
            raise translate_error(error, self._engine.url) from error

    def _buffer_chunk(self, chunk: Chunk, commit_filter: CommitFilter) -> None:
        if self._must_recheck_slot and (chunk.events or chunk.position != self._stored_checkpoint.position):
            # Another session may have replaced the slot before the stream acquired it. PostgreSQL then starts at the
            # new slot's position, without an error.
            self._database.read(self._check_position)
            self._must_recheck_slot = False
        events: list[LoggedEvent] = []
        if chunk.events:
            events = self._database.read(lambda connection: commit_filter.select(connection, chunk.events))
            if self._may_have_failed_over:  # The events may have been checked against another server's table.
                self.disconnect()
                return
            # The filter omits events that already have ready rows, among others. Only polling publishes those events.
            if len(events) < len(chunk.events):
                self.partitions_to_poll.update(range(self._partitions))
            if self._running_audit is not None and self._running_audit.expected_ids:
                self._running_audit.expected_ids.difference_update([event.id for event in chunk.events])
            if events:
                self.newest_event = max(events, key=attrgetter("id"))
            events = self._enqueue_unbufferable(events)
            self.seen_id = max(self.seen_id, max([event.id for event in chunk.events]))
        size = chunk.size if len(events) == len(chunk.events) else 0  # 0 makes the buffer compute the size.
        self.buffer.add(events, Checkpoint(chunk.position, self.seen_id), size)
        if self._running_audit is not None and chunk.offset >= self._running_audit.end_offset:
            self._finish_audit(self._running_audit)

    def _enqueue_unbufferable(self, events: list[LoggedEvent]) -> list[LoggedEvent]:
        """Insert ready rows for the events that need them, and return the other events.

        An event with several destinations needs ready rows, because a range cannot record each destination separately.
        """
        key_hashes = {event.key_hash for event in events if event.more_destinations is not None}
        if not key_hashes:
            return events
        self.enqueue([event for event in events if event.key_hash in key_hashes])
        return [event for event in events if event.key_hash not in key_hashes]

    def _heartbeat(self, prefetcher: Prefetcher) -> None:
        self.partitions_to_poll.update(range(self._partitions))  # An operator may have replayed events.
        # Published events are normally recorded only when their whole chunk is done. If the broker has confirmed
        # nothing since the last heartbeat, the chunks may stay unfinished for long, so record all published events now.
        is_stalled = self.buffer.confirmed_count == self._last_confirmed_count
        self._last_confirmed_count = self.buffer.confirmed_count
        self._write_checkpoint(None if is_stalled else ())
        if not self._database.read(prefetcher.stream.check):
            self.disconnect()
        elif self._running_audit is None and self._stream is not None:
            self._start_audit()

    def _start_audit(self) -> Audit:
        buffered_ids = self.buffer.unrecorded_ids()
        self._running_audit = self._database.read(lambda connection: self._auditor.start(connection, buffered_ids))
        return self._running_audit

    def _finish_audit(self, audit: Audit) -> None:
        missed = self._database.read(lambda connection: self._auditor.find_missed(connection, audit))
        if not missed:
            self._running_audit, self._passed_audit = None, audit
            self.seen_id = max(self.seen_id, audit.highest_id)
            return
        count, ids = len(missed), (missed[0], missed[-1])

        def write_incident(connection: Connection) -> None:
            incidents.write(connection, incidents.LOG_INCOMPLETE, by=self.fence.owner, events=count, ids=ids)

        self._write_checkpoint((), write_incident)
        # An audit covers only some row IDs, so older events may be missing too. This error starts a recovery, which
        # scans the table and enqueues all unpublished events in order.
        raise LogPositionLostError(f"The log does not contain {count} events of rows {ids[0]} to {ids[1]}.")

    def _write_checkpoint(
        self, key_hashes: Iterable[int | None] | None, extra_work: Callable[[Connection], None] | None = None
    ) -> None:
        """Commit the published ranges together with the position, and only then confirm the position to the server.

        Args:
            key_hashes: The published events of finished chunks are always recorded. From unfinished chunks, also record
                the published events with these key hashes. Pass ``()`` for no such events, or None for all of them.
            extra_work: Additional work for the same transaction.
        """
        self._unwritten_ranges += self.buffer.pop_published_ranges(key_hashes)

        def write(connection: Connection) -> Checkpoint:
            self.fence.lock(connection)
            self._source.require_durable_commit(connection)
            self._on_checkpoint(connection)
            state.write_ranges(connection, self.fence.owner, self._unwritten_ranges)
            if extra_work is not None:
                extra_work(connection)
            # After a failover, the buffer's position could skip unread events on the new server. Keep the stored
            # checkpoint instead.
            if self._may_have_failed_over:
                return state.read_checkpoint(connection)
            state.write_checkpoint(connection, self.buffer.checkpoint)
            return self.buffer.checkpoint

        faultpoints.reach("log.before-checkpoint")
        checkpoint = self._database.write(write)
        faultpoints.reach("log.after-checkpoint")
        self._unwritten_ranges, self._stored_checkpoint, self._checkpoint_at = [], checkpoint, time.monotonic()
        if self._stream is not None:
            self._stream.prefetcher.confirmed_position = checkpoint.position

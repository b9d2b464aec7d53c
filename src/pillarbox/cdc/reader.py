"""One relay's turn at the log: for as long as it owns all partitions under the same leases.

Events that the broker confirms never touch a table but for their range. Any other (refused, held, suspected of a
crash, with several destinations) gets ready rows first, and from then on is an event like those of a polling outbox.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter
from typing import Final

from sqlalchemy import Connection, Engine

from pillarbox import faultpoints
from pillarbox.cdc import state
from pillarbox.cdc.admission import Admission, log_skipped, missing
from pillarbox.cdc.audit import Audit, Auditor
from pillarbox.cdc.buffer import BYTES, Buffer, Mark
from pillarbox.cdc.feed import Feed
from pillarbox.cdc.source import Logged, Piece
from pillarbox.cdc.sources import source_of
from pillarbox.cdc.state import Deposed, Fence
from pillarbox.db import incidents as notes
from pillarbox.db.dialects import Dialect
from pillarbox.db.errors import translate_error
from pillarbox.db.ranges import Range
from pillarbox.errors import DatabaseUnavailableError, LogPositionLostError, PillarboxError
from pillarbox.logs import get_logger
from pillarbox.memory_limit import cap_to_memory_limit
from pillarbox.relay.polling.connection import Database
from pillarbox.relay.store import ReadResult

log = get_logger("pillarbox.db")

CHECKPOINT_SECONDS: Final = 0.25
"""While events flow: what was sent in so long is sent again after a crash, beside what was in memory."""

HEARTBEAT_SECONDS: Final = 5.0
"""Without events, too, the position is stored so often, and the log is audited."""


class LogReader:
    """For the relay's own thread. Every call may raise Deposed or DatabaseUnavailableError, and may then be repeated.

    ``unread``: partitions that may have ready rows. Those up to ``seen_id`` may be sent: whatever their keys had
    before them was committed before that id was drawn, and so has been read from the log.
    ``by_table``: every event gets ready rows. ``beside`` is written with each checkpoint.
    """

    def __init__(
        self,
        engine: Engine,
        database: Database,
        dialect: Dialect,
        fence: Fence,
        wake: Callable[[], None],
        beside: Callable[[Connection], None],
        *,
        by_table: bool,
    ) -> None:
        stored = database.read(state.load)
        database.read(fence.check)
        if stored is None or not stored.read_to:
            raise DatabaseUnavailableError(state.UNFINISHED, fix="Wait for it, or run it again.")
        self.fence = fence
        self._partitions = len(fence.leases)
        self._checkpoint = Mark(stored.read_to, stored.seen_id)
        self._share = cap_to_memory_limit(BYTES) / BYTES
        self.buffer = Buffer(self._partitions, self._checkpoint, self._share)
        self.unread = set(range(self._partitions))
        self.paused_until = 0.0  # until this monotonic time, nothing is taken from the log while partitions are unread
        self.seen_id = stored.seen_id
        self.newest: Logged | None = None  # of those admitted last: with it gone, the database has lost commits
        self._engine, self._database, self._dialect = engine, database, dialect
        self._wake, self._beside, self._by_table = wake, beside, by_table
        self._stored = stored
        self._source = source_of(engine)
        self._auditor = Auditor(self._source, dialect, self._partitions, stored.first_id, stored.seen_id)
        self._open: tuple[Feed, Admission] | None = None
        self._pool = engine.pool
        self._audit: Audit | None = None
        self._passed: Audit | None = None
        self._confirmed = 0  # at the last heartbeat
        self._unwritten: list[Range] = []
        self._checkpoint_at = self._heartbeat_at = time.monotonic()

    def advance(self, seconds: float = 0.0) -> None:
        """Take in what the log has brought, waiting at most so long for it, and store the position when that is due."""
        try:
            self._advance(seconds)
        except BaseException as error:
            self.hang_up()  # what was taken and not admitted comes again
            if isinstance(error, LogPositionLostError):
                reason = error.message
                self._checkpoint_with(lambda connection: state.store_loss(connection, reason), None)
                log.error("the log position is lost, starting recovery: %s", reason)
                raise Deposed from error  # the next owner of the partitions recovers, with nothing in memory
            raise

    def catch_up(self, seconds: float) -> bool:
        """Read on until all that is committed now is here. False: memory was full before, or the time was over."""
        self.paused_until = 0.0
        self.advance()
        audit = self._begin_audit()
        until = time.monotonic() + seconds
        while self._audit is audit and not self.buffer.is_full and time.monotonic() < until:
            self.advance(0.02)
        return self._passed is audit

    def hand_over(self, events: Sequence[Logged]) -> None:
        """Give these events ready rows. Earlier ones of their keys go with them: after a crash, the tables are read
        before the log has brought anything again."""
        if not events:
            return
        last = {one.key_hash: one.id for one in sorted(events, key=lambda one: one.id)}
        moving = [*{one.id: one for one in (*self.buffer.up_to(last), *events)}.values()]
        self.unread.update((key_hash or 0) % self._partitions for key_hash in last)
        self._checkpoint_with(lambda connection: state.queue(connection, moving, self._partitions), last)
        faultpoints.reach("log.after-enqueue")
        self.buffer.remove(moving)

    def drop_deleted(self, reading: ReadResult, partitions: Sequence[int]) -> bool:
        """If an event in ``reading`` was deleted from the table, drop all deleted ones of these partitions from memory.

        Returns whether any were dropped. It asks the database only while the buffer has delayed events.
        """

        def deleted(connection: Connection) -> list[Logged]:
            if not missing(connection, self._dialect, self.buffer.get([one.key for one in reading.deliveries])):
                return []
            gone = missing(connection, self._dialect, self.buffer.waiting_in(partitions))
            self.fence.check(connection)
            return gone

        if not self.buffer.has_delayed or not (gone := self._database.read(deleted)):
            return False
        log_skipped(gone)
        self.buffer.remove(gone)
        return True

    def checkpoint(self) -> None:
        """Record all that was confirmed, and the position."""
        self._checkpoint_with(None, None)

    def hang_up(self) -> None:
        """The next call connects again."""
        if self._open is not None:
            self._open[0].close()
        self._open = self._audit = None

    def _advance(self, seconds: float) -> None:
        if self._pool is not self._engine.pool:  # a connection was lost: the name may lead to another server by now
            self.hang_up()
        feed, admission = self._open or self._connect()
        if not self.unread:
            self.paused_until = 0.0
        if not self.buffer.is_full and time.monotonic() >= self.paused_until:
            self._admit(self._take(feed, seconds), admission)
        now = time.monotonic()
        if now - self._heartbeat_at >= HEARTBEAT_SECONDS:
            self._heartbeat(feed)
            self._heartbeat_at = time.monotonic()
        elif now - self._checkpoint_at >= CHECKPOINT_SECONDS and self._has_news:
            self._checkpoint_with(None, ())

    @property
    def _has_news(self) -> bool:
        """The position alone is none: each checkpoint moves the log."""
        return self.buffer.has_sent or bool(self._unwritten) or self.buffer.mark.seen_id != self._checkpoint.seen_id

    def _connect(self) -> tuple[Feed, Admission]:
        self._database.read(self._source.check)
        pool = self._engine.pool
        self.checkpoint()
        self.buffer.rewind()
        self.buffer.mark = self._checkpoint
        self._open, self._pool = self._database.read(self._start), pool
        log.info("reads the log from %s", self._checkpoint.position)
        return self._open

    def _start(self, connection: Connection) -> tuple[Feed, Admission]:
        slot, position = self._stored.slot, self._checkpoint.position
        if lost := self._source.retained(connection, slot, position).lost:
            raise LogPositionLostError(lost)
        admission = Admission(connection, self._source, self._dialect, self.fence, self.buffer.known())
        try:
            stream = self._source.open(connection, slot, position)
        except PillarboxError:
            raise
        except Exception as error:  # its driver may be another than the engine's
            raise translate_error(error, self._engine.url) from error
        return Feed(stream, position, self._wake, self._share), admission

    def _take(self, feed: Feed, seconds: float) -> Piece:
        try:
            return feed.take(seconds)
        except PillarboxError:
            raise
        except Exception as error:
            self._database.read(self.fence.check)
            raise translate_error(error, self._engine.url) from error

    def _admit(self, piece: Piece, admission: Admission) -> None:
        events: list[Logged] = []
        if piece.events:
            events = self._database.read(lambda connection: admission.admit(connection, piece.events))
            if self._pool is not self._engine.pool:  # the rows may have been counted on another server
                self.hang_up()
                return
            if len(events) < len(piece.events):
                self.unread.update(range(self._partitions))
            if self._audit is not None and self._audit.expected:
                self._audit.expected.difference_update([one.id for one in piece.events])
            self._note_newest(events)
            events = self._without_table_bound(events)
            self.seen_id = max(self.seen_id, max([one.id for one in piece.events]))
        self.buffer.add(
            events, Mark(piece.position, self.seen_id), piece.size if len(events) == len(piece.events) else 0
        )
        if self._audit is not None and piece.offset >= self._audit.end:
            self._end_audit(self._audit)

    def _note_newest(self, admitted: list[Logged]) -> None:
        if admitted:
            self.newest = max(admitted, key=itemgetter(0))

    def _without_table_bound(self, events: list[Logged]) -> list[Logged]:
        """A range cannot say that one of several destinations has an event."""
        keys = {one.key_hash for one in events if one.more_destinations is not None or self._by_table}
        if not keys:
            return events
        self.hand_over([one for one in events if one.key_hash in keys])
        return [one for one in events if one.key_hash not in keys]

    def _heartbeat(self, feed: Feed) -> None:
        self.unread.update(range(self._partitions))  # for what operators have put there
        is_stuck = self.buffer.confirmed == self._confirmed  # then all that was sent is recorded, gaps or not
        self._confirmed = self.buffer.confirmed
        self._checkpoint_with(None, None if is_stuck else ())
        if not self._database.read(feed.stream.look):
            self.hang_up()
        elif self._audit is None and self._open is not None:
            self._begin_audit()

    def _begin_audit(self) -> Audit:
        self._audit = self._database.read(lambda connection: self._auditor.begin(connection, self.buffer.known()))
        return self._audit

    def _end_audit(self, audit: Audit) -> None:
        if missed := self._database.read(lambda connection: self._auditor.missed(connection, audit)):
            # An audit sees only some ids. Older events may be missing too, and a recovery queues them all in order.
            count, ids = str(len(missed)), (missed[0], missed[-1])
            self._checkpoint_with(
                lambda c: notes.write(c, notes.LOG_INCOMPLETE, by=self.fence.owner, subject=count, ids=ids), ()
            )
            raise LogPositionLostError(f"The log does not contain {count} events of rows {ids[0]} to {ids[1]}.")
        self._audit, self._passed, self.seen_id = None, audit, max(self.seen_id, audit.highest)

    def _checkpoint_with(self, more: Callable[[Connection], None] | None, early: Iterable[int | None] | None) -> None:
        """The server hears of a position only when it is committed, and that only with the ranges before it."""
        self._unwritten += self.buffer.take_sent(early)

        def write(connection: Connection) -> Mark:
            self.fence.lock(connection)
            state.commit_durably(connection)
            self._beside(connection)
            state.store_ranges(connection, self.fence.owner, self._unwritten)
            if more is not None:
                more(connection)
            if self._pool is not self._engine.pool:  # after a failover, other events may lie before our position
                return state.stored_mark(connection)
            state.store_mark(connection, self.buffer.mark)
            return self.buffer.mark

        faultpoints.reach("log.before-checkpoint")
        mark = self._database.write(write)
        faultpoints.reach("log.after-checkpoint")
        self._unwritten, self._checkpoint, self._checkpoint_at = [], mark, time.monotonic()
        if self._open is not None:
            self._open[0].stored = mark.position

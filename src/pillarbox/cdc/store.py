"""The store that follows the outbox's mode: it polls, or it reads the log, and the relay does not notice which.

A change of the mode ends all leases, so the mode that is read with a claim holds for as long as that claim.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Engine

from pillarbox.cdc.buffer import merged
from pillarbox.cdc.reader import LogReader
from pillarbox.cdc.recovery import Recovery
from pillarbox.cdc.state import Deposed, Fence, load, mode_of
from pillarbox.db import modes
from pillarbox.db.dialects import dialect_of
from pillarbox.db.ranges import estimate_log_backlog
from pillarbox.errors import DatabaseUnavailableError, SourceMismatchError
from pillarbox.relay.batch import ids_of
from pillarbox.relay.polling import leases as ownership
from pillarbox.relay.polling.statements import Renewal
from pillarbox.relay.polling.store import PollingStore
from pillarbox.relay.store import (
    DeliveryKey,
    Lease,
    Members,
    Partition,
    PendingWork,
    Progress,
    ReadResult,
    Settlement,
    SettleResult,
    Span,
)

_NOTHING: Final = ReadResult((), (), False)
_ACCEPTS: Final = {
    "auto": modes.RELAY_READS_LOG | {modes.POLLING},
    "polling": {modes.POLLING},
    "log": modes.RELAY_READS_LOG,
}
_CATCH_UP: Final = 3.0  # seconds
_QUEUED_FIRST: Final = 5.0
"""After a recovery, the events that it queued are published before the log is read, for at most this many seconds.

If the cause persists, reading the log ends the leases at once. No batch could then be marked as sent, and each recovery
would publish the same events again."""


class LogStore(PollingStore):
    """A PollingStore that is a ports.Log, too. ``source`` polling or log: SourceMismatchError (PB-103) with the other one.

    While the log is the source, one relay owns all partitions and the others stand by. Calls may then raise LogMisconfiguredError
    (PB-101) and LogPositionLostError (PB-102) as well.

    >>> from pillarbox.db.engines import relay_engine
    >>> LogStore(relay_engine("sqlite:///outbox.db"), relay_id="relay-1", lease=60.0).is_active()
    False
    """

    def __init__(self, engine: Engine, *, source: str = "auto", keep_sent: bool = True, **options: Any) -> None:
        super().__init__(engine, keep_sent=keep_sent, **options)
        self._source = source
        self._keep_sent = keep_sent
        self._by_log = False
        self._wake: Callable[[], None] = lambda: None
        self._claimed: dict[int, Partition] = {}  # since the last reader, while the log is the source
        self._log: LogReader | None = None
        self._progress: dict[int, Progress] = {}  # of batches that were settled in memory
        self._after_crash = self._stands_aside = self._is_recovering = False
        self._recovery = Recovery(engine)

    # ports.Log ------------------------------------------------------------------------------------------------------

    def is_active(self) -> bool:
        """See ports.Log.is_active."""
        return self._by_log

    def set_wake_callback(self, wake: Callable[[], None]) -> None:
        """See ports.Log.wakes."""
        self._wake = wake

    def note_delay(self) -> None:
        """See ports.Log.note_delay."""
        if self._log is not None:
            self._log.buffer.mark_delayed()

    def is_drained(self) -> bool:
        """See ports.Log.is_drained."""
        with self._fenced():
            if (reader := self._current()) is not None:
                return reader.catch_up(_CATCH_UP) and not len(reader.buffer)
            if self._is_recovering:
                self._recovery.is_running(_CATCH_UP)
                return False
        return not self._by_log or not self._database.read(estimate_log_backlog).events

    # ports.Ownership ------------------------------------------------------------------------------------------------

    def members(self) -> Members:
        """See ports.Ownership.members. For the log there is one relay, which has all partitions or none."""
        with self._fenced():
            found = super().members()
        mine = [one.owner == self.relay_id for one in found.partitions]
        if not any(mine):
            self._resign()
            if self._look_at_mode():
                return self.members()
        if not self._by_log:
            return found
        leads = mine[0] or all(one.free or is_mine for one, is_mine in zip(found.partitions, mine, strict=True))
        return Members([self.relay_id], found.partitions if leads else [])

    def acquire(self, partition_nos: Sequence[int]) -> Sequence[Partition]:
        """See ports.Ownership.acquire. No lease serves two readers: a batch of the first must not be settled."""
        if self._log is not None:
            self._resign()
            self._database.write(lambda connection: ownership.end_leases(connection, self.relay_id))
            self._log, self._progress = None, {}
        taken = super().acquire(partition_nos, self._on_claim)
        if self._by_log:
            taken = [one._replace(low_watermark=0) for one in taken]  # commits come in any order of ids
            self._claimed |= {one.lease.partition_no: one._replace(holds=()) for one in taken}
        return taken

    def release(self, progress: Sequence[Progress]) -> None:
        """See ports.Ownership.release."""
        leases = {one.lease for one in progress}
        if self._log is not None and self._claimed and not leases.isdisjoint(self._log.fence.leases):
            with self._fenced():
                self._log.checkpoint()
            self._resign()
        self._claimed = {number: one for number, one in self._claimed.items() if one.lease not in leases}
        super().release(progress)

    # ports.Deliveries -----------------------------------------------------------------------------------------------

    def read(self, spans: Sequence[Span], limit: int, max_bytes: int, held: Collection[int]) -> ReadResult:
        """See ports.Deliveries.read. What is in memory was read as the owner, as a batch under way was."""
        if not self._by_log:
            return super().read(spans, limit, max_bytes, held)
        with self._fenced():
            if (reader := self._current()) is not None:
                numbers = sorted({span.partition_no for span in spans})
                reading = self._read_both(reader, numbers, limit, max_bytes)
                if reader.drop_deleted(reading, numbers):
                    return self._read_both(reader, numbers, limit, max_bytes)
                return reading
        return _NOTHING

    def has_work(self, spans: Sequence[Span]) -> PendingWork:
        """See ports.Deliveries.has_work."""
        with self._fenced():
            found = super().has_work(spans)
            if (reader := self._current()) is not None:
                if not found.ready:
                    reader.paused_until = 0.0
                reader.unread.update([span.partition_no for span in spans if found.ready])
                return found._replace(ready=found.ready or len(reader.buffer) > 0, relays=1)
        return found._replace(relays=0) if self._by_log else found  # another number: it looks at the members

    def move_due(self, leases: Sequence[Lease], limit: int) -> Mapping[int, int]:
        """See ports.Deliveries.move_due. It looks after the log, too: while the broker is away, nothing is read."""
        with self._fenced():
            reader, moved = self._current(), super().move_due(leases, limit)
            if reader is not None:
                reader.unread.update(moved)
            return moved
        return {}

    def increment_claims(self, lease: Lease, key: DeliveryKey, parked: bool) -> int:
        """See ports.Deliveries.charge."""
        with self._fenced():
            if self._log is not None:
                self._log.hand_over(self._log.buffer.get([key]))
        return super().increment_claims(lease, key, parked)

    def settle(self, settlement: Settlement) -> SettleResult:
        """See ports.Deliveries.settle. A batch from the log that is all confirmed waits for the next checkpoint."""
        reader, leases = self._log, [one.lease for one in settlement.progress]
        if reader is None or reader.fence.leases.isdisjoint(leases):
            return super().settle(settlement)
        with self._fenced():
            return self._settle_both(reader, settlement)
        return SettleResult(0, 0, lost=leases)

    def close(self) -> None:
        """Hang up, too."""
        self._resign()
        super().close()

    # The log --------------------------------------------------------------------------------------------------------

    def _on_claim(self, connection: Connection) -> None:
        self._by_log = self._is_by_log(connection)

    def _look_at_mode(self) -> bool:
        """A relay that refuses the source is to have no share: nobody would send it. True: it is a member again."""
        try:
            self._by_log = self._database.read(self._is_by_log)
        except SourceMismatchError:
            self._stands_aside = True
            self._database.write(partial(self._registration.want_share, wanted=False))
            raise
        if not self._stands_aside:
            return False
        self._database.write(partial(self._registration.want_share, wanted=True))
        self._stands_aside = False
        return True

    def _is_by_log(self, connection: Connection) -> bool:
        mode = mode_of(connection)
        if mode == modes.CDC:
            raise SourceMismatchError(
                "Debezium sends this outbox.", fix="Stop this relay, or run `pillarbox cdc remove`."
            )
        if mode not in _ACCEPTS[self._source]:
            wanted = modes.POLLING if self._source == "auto" else self._source
            raise SourceMismatchError(
                f"The outbox is in mode {mode!r}, and this relay's source is {self._source!r}.",
                fix=f"Run `pillarbox init --source {wanted}`; a relay without a source follows polling and log alike.",
            )
        return mode in modes.RELAY_READS_LOG

    def _current(self) -> LogReader | None:
        """The reader, with all that the log has brought; None during a recovery, or unless all partitions are ours."""
        if not self._by_log or len(self._claimed) < self._look()[1]:
            return None
        if self._log is None:
            fence = Fence(self.relay_id, frozenset(one.lease for one in self._claimed.values()))
            was_recovering = self._is_recovering
            if self._recovers(fence):
                return None
            parts = (self._engine, self._database, dialect_of(self._engine), fence, self._wake, self._write_progress)
            self._log = LogReader(*parts, by_table=not self._keep_sent)
            if was_recovering:
                self._log.paused_until = time.monotonic() + _QUEUED_FIRST
            self._after_crash = any(one.crashes for one in self._claimed.values())
        if self._after_crash:  # an empty read would mean that all which was on its way is through
            self._log.catch_up(_CATCH_UP)
            self._after_crash = False
        self._log.advance()
        if self._log.newest is not None:
            self._newest.note_buffered(self._log.newest.id, self._log.newest.message.event_id)
            self._log.newest = None
        return self._log

    def _recovers(self, fence: Fence) -> bool:
        """Return True while the stored position is lost, and start a recovery if none is running."""
        if self._recovery.is_running():
            self._database.read(fence.check)
            return True
        stored = self._database.read(load)
        self._is_recovering = bool(stored and stored.read_to and stored.lost)  # without read_to, `init` is recovering
        if self._is_recovering:
            self._recovery.start(fence, self._wake)
        return self._is_recovering

    def _read_both(self, reader: LogReader, numbers: list[int], limit: int, max_bytes: int) -> ReadResult:
        if unread := [number for number in numbers if number in reader.unread]:
            table = super().read([Span(number, 0, reader.seen_id) for number in unread], limit, max_bytes, ())
            self._database.read(reader.fence.check)  # else it only seems that nothing is ready
            if keys := [one.key for one in table.deliveries] + [one.key for one in table.orphans]:
                reader.buffer.remove(reader.buffer.get(keys))
                return merged(table, reader.buffer.read(numbers, sys.maxsize, sys.maxsize), limit)
            reader.unread.difference_update(unread)
        return reader.buffer.read(numbers, limit, max_bytes)

    def _settle_both(self, reader: LogReader, settlement: Settlement) -> SettleResult:
        buffer, moving = reader.buffer, [one.key for one in settlement.parked]
        if any(one.crashes > 1 for one in settlement.progress):  # each step has to outlive the relay
            moving += [one.key for one in settlement.sent]
        reader.hand_over(buffer.get(moving))
        of_log = ids_of(settlement.sent)
        if of_log and buffer.has_all(of_log) and not (settlement.parked or settlement.holds):
            self._progress |= {one.lease.partition_no: one for one in settlement.progress}
            settled = SettleResult(0, 0)
        else:
            for one in settlement.progress:
                self._progress.pop(one.lease.partition_no, None)
            of_log = ids_of([one for one in settlement.sent if buffer.has(one.key)])
            of_table = [one for one in settlement.sent if not buffer.has(one.key)]
            settled = super().settle(replace(settlement, sent=of_table))
        for event in buffer.get([DeliveryKey(number, max(rows), 0) for number, rows in of_log.items() if rows]):
            self._newest.note_published(event.id, event.message.event_id)
        buffer.confirm(of_log)
        return settled._replace(sent=settled.sent + sum(map(len, of_log.values())))

    def _write_progress(self, connection: Connection) -> None:
        """Once: it renews their leases, and one that the relay has given up has to end."""
        progress, self._progress = sorted(self._progress.values()), {}
        if progress:
            self._statements.advance(connection, Renewal(self.relay_id, self._lease), progress)

    @contextmanager
    def _fenced(self) -> Iterator[None]:
        """Leaves the block when the log is another relay's, and gives up what is left of the partitions."""
        try:
            yield
        except Deposed:
            self._database.write(lambda connection: ownership.end_leases(connection, self.relay_id))
            self._resign()
        except DatabaseUnavailableError:
            if self._log is not None:
                self._log.hang_up()
            raise

    def _resign(self) -> None:
        self._claimed, self._is_recovering = {}, False
        if self._log is not None:
            self._log.hang_up()

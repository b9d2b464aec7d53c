"""What is looked after beside the batches: events that came due, holds that operators released, the watermarks, and a
sweep for what should not be there."""

from __future__ import annotations

from typing import Final

from pillarbox.errors import DatabaseUnavailableError
from pillarbox.logs import get_logger
from pillarbox.relay.partitions import OwnedPartition, OwnedPartitions
from pillarbox.relay.settings import RelaySettings
from pillarbox.relay.stats import RelayStats
from pillarbox.relay.store import Lease, PendingWork, Span, Store, TransactionLog
from pillarbox.relay.watermark import Watermarks

log = get_logger("pillarbox.relay")

MARK_SECONDS: Final = 1.0
IDLE_MARK_SECONDS: Final = 15.0  # a transaction may stay open for hours, and costs an idle relay next to nothing
SWEEP_SECONDS: Final = 60.0


class Housekeeping:
    """Every method takes the monotonic time. All may raise DatabaseUnavailableError, and are then simply due again."""

    def __init__(
        self,
        store: Store,
        owned: OwnedPartitions,
        settings: RelaySettings,
        stats: RelayStats,
        transaction_log: TransactionLog | None = None,
    ) -> None:
        self._log = transaction_log
        self._store = store
        self._owned = owned
        self._settings = settings
        self._stats = stats
        self._marks = Watermarks(store.open_transactions, settings.late_commit)
        self._marked: set[Lease] = set()  # under another lease a mark may be of ids that the database has lost
        self._next = dict.fromkeys(("due", "holds", "marks", "sweep"), 0.0)

    def at_work(self, now: float) -> None:
        """While there is work: each task when its time has come."""
        if now >= self._next["due"]:
            self._move_due(now)
        if now >= self._next["holds"]:
            self._next["holds"] = now + self._settings.due_interval
            if any(one.holds for one in self._owned):
                self._read_holds(now)
        if now >= self._next["marks"]:
            self._next["marks"] = now + MARK_SECONDS
            self._move_marks(now)
        if now >= self._next["sweep"]:
            self._sweep(now)

    def look_for_work(self, now: float) -> PendingWork:
        """Idle: one cheap statement tells whether there is anything to do."""
        if now >= self._next["sweep"]:
            self._sweep(now)
        if self._marks.waiting and now >= self._next["marks"]:
            self._next["marks"] = now + IDLE_MARK_SECONDS
            self._move_marks(now)
        return self._store.has_work(self._spans())

    def follow(self, found: PendingWork, now: float) -> bool:
        """Do what such a look has found to be due. Returns False when there is nothing to send."""
        if found.due:
            self._move_due(now)
        if found.drain:
            self._read_holds(now)
        return found.ready or found.due or self._any_hold_due(now)

    def is_done(self, now: float) -> bool:
        """True when nothing that is owned can go now; of a relay that owns nothing, when nothing at all can."""
        if self._log is not None and not self._log.is_drained():
            return False
        if self._owned:
            return not self._store.has_work(self._spans()).ready and not self._any_hold_due(now)
        found = self._store.has_work([Span(one.partition_no, 0) for one in self._store.members().partitions])
        return not (found.ready or found.due or found.drain)

    def _any_hold_due(self, now: float) -> bool:
        return any(one.is_free and one.holds and one.holds.due(now, 1) for one in self._owned)

    def _spans(self) -> list[Span]:
        return [span for one in self._owned for span in one.spans()]

    def _move_due(self, now: float) -> None:
        self._next["due"] = now + self._settings.due_interval
        free = [one for one in self._owned if one.is_free]
        try:
            moved = (
                self._store.move_due([one.lease for one in free], self._settings.batch_size("polling")) if free else {}
            )
        except DatabaseUnavailableError:
            for one in free:  # it may be committed: then rows are ready below the watermarks
                _lower(one, 0)
            raise
        for number, lowest in moved.items():
            _lower(self._owned.by_number[number], lowest - 1)
            self._stats.came_due += 1
            self._next["due"] = now

    def _read_holds(self, now: float) -> None:
        """An operator may have released a hold, here or anywhere."""
        for hold in self._store.holds([one.number for one in self._owned], drain_only=True):
            owned = self._owned.by_number.get(hold.ordering_key.partition_no)
            if owned is None or owned.busy:
                continue
            known = owned.holds.get(hold.ordering_key)
            if known is None or known.hold.mode != "drain":
                owned.holds.put(hold, now)

    def _move_marks(self, now: float) -> None:
        if self._log is not None and self._log.is_active():
            self._marks.forget()
            return
        for number, mark in self._marks.passed(now).items():
            if (owned := self._owned.by_number.get(number)) is not None and owned.lease in self._marked:
                owned.passed = max(owned.passed, mark)
        if not self._marks.waiting:
            self._marked = set(self._owned.leases())
        self._marks.mark({one.number: one.settled_to for one in self._owned if one.settled_to > one.passed}, now)

    def _sweep(self, now: float) -> None:
        self._next["sweep"] = now + SWEEP_SECONDS
        spans = [Span(one.number, one.low_watermark) for one in self._owned if one.is_free]
        if spans and (found := self._store.find_stragglers(spans)):
            self.begin_anew(found[0])

    def begin_anew(self, number: int) -> None:
        """An event lies below its partition's watermark: the marks are wrong, not the event."""
        log.error(
            "partition %d: an event below the watermark. Did ids begin again (truncated table, sequence not copied),"
            " or may the relay not see who writes? All partitions are read from the start",
            number,
        )
        self._stats.stragglers += 1
        self._marks.forget()
        for one in self._owned:
            one.begin_anew()


def _lower(owned: OwnedPartition, to: int) -> None:
    """There is something to read below the watermark; the next read takes it up again."""
    owned.low_watermark = min(owned.low_watermark, to)

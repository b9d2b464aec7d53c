"""The stores from which a relay gets its events when it can read the database's transaction log.

`LogStore` and `pillarbox.relay.sql.store.PollingStore` are the two implementations of
`pillarbox.relay.store.Store`, which documents the methods. A relay uses a `ModeSwitchingStore`, which
forwards each call to the implementation for the outbox's current mode.

Events from the log wait in an in-memory buffer until a checkpoint records them. A delivery that needs state of its own
gets a ready row or a parked row.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

from sqlalchemy import Connection, Engine

from pillarbox.cdc.reader import LogReader
from pillarbox.cdc.state import Fence, StepDownError, read_log_state, read_mode
from pillarbox.cdc.switching import BackgroundRecovery
from pillarbox.db import modes
from pillarbox.db.queries.ranges import estimate_log_backlog
from pillarbox.errors import DatabaseError, SourceMismatchError
from pillarbox.relay.batch import group_ids_by_partition
from pillarbox.relay.sql.statements import ALWAYS
from pillarbox.relay.sql.store import PollingStore
from pillarbox.relay.store import (
    DanglingDelivery,
    Delivery,
    DeliveryKey,
    Hold,
    Lease,
    Members,
    OrderingKey,
    Partition,
    PendingWork,
    Progress,
    ReadResult,
    Settlement,
    SettleResult,
    Span,
    Store,
)

_MODES_BY_SOURCE: Final = {
    "auto": modes.RELAY_READS_LOG | {modes.POLLING},
    "polling": {modes.POLLING},
    "log": modes.RELAY_READS_LOG,
}
_CATCH_UP_TIMEOUT: Final = 3.0
_PAUSE_AFTER_RECOVERY: Final = 5.0
"""After a recovery, the relay publishes the ready rows for up to this many seconds before it reads the log again.

If the problem that made the recovery necessary persists, reading the log fails immediately and the relay loses its
leases. Without the pause, the relay would lose them before it could record a batch as published, so it would publish
the same events after every recovery."""


class _SharedOperations:
    """The operations that never read the log. They only use tables, so they are forwarded to the polling store."""

    def __init__(self, polling_store: PollingStore) -> None:
        self.relay_id = polling_store.relay_id
        self._polling_store = polling_store

    def register(self, seconds: float) -> None:
        self._polling_store.register(seconds)

    def renew(self, seconds: float, leases: Sequence[Lease]) -> Sequence[Lease]:
        return self._polling_store.renew(seconds, leases)

    def deregister(self) -> None:
        self._polling_store.deregister()

    def read_parked(self, ordering_key: OrderingKey, limit: int, max_bytes: int) -> ReadResult:
        return self._polling_store.read_parked(ordering_key, limit, max_bytes)

    def holds(self, partition_nos: Sequence[int], *, drain_only: bool) -> Sequence[Hold]:
        return self._polling_store.holds(partition_nos, drain_only=drain_only)

    def find_stragglers(self, spans: Sequence[Span]) -> Sequence[int]:
        return self._polling_store.find_stragglers(spans)

    def open_transactions(self) -> frozenset[str] | None:
        return self._polling_store.open_transactions()


class ModeSwitchingStore(_SharedOperations):
    """A store that polls or reads the transaction log, depending on the outbox's mode.

    The store reads the mode when it claims partitions. Changing the mode ends all leases, so the mode cannot change
    while the relay holds them. This class also implements `pillarbox.relay.store.TransactionLog`.

    Args:
        engine: The relay's engine.
        source: ``"auto"`` (the default) follows the mode. With ``"polling"`` or ``"log"``, the store raises
            SourceMismatchError (PB-103) while the outbox is in the other mode.
        **options: The other arguments of `pillarbox.relay.sql.store.PollingStore`.

    Example:
        >>> from pillarbox.db.connections.engines import relay_engine
        >>> store = ModeSwitchingStore(relay_engine("sqlite:///outbox.db"), relay_id="relay-1", lease=60.0)
    """

    def __init__(self, engine: Engine, *, source: str = "auto", **options: Any) -> None:
        super().__init__(PollingStore(engine, **options))
        self.journal = self._polling_store.journal
        self.broker_registry = self._polling_store.broker_registry
        self.crash_detector = self._polling_store.crash_detector
        self.election = self._polling_store.election
        self._source = source
        self._log_store = LogStore(engine, self._polling_store)
        self._current: Store = self._polling_store
        self._is_standby = False

    def is_active(self) -> bool:
        return self._current is self._log_store

    def set_wake_callback(self, wake: Callable[[], None]) -> None:
        self._log_store.wake = wake

    def note_delay(self) -> None:
        self._log_store.note_delay()

    def is_drained(self) -> bool:
        return not self.is_active() or self._log_store.is_drained()

    def members(self) -> Members:
        """Return the relays and partitions. If this relay does not own any, also check whether the mode changed."""
        members = self._log_store.read_all_members() if self.is_active() else self._polling_store.members()
        if not any(partition.owner == self.relay_id for partition in members.partitions):
            self._log_store.step_down()
            if self._choose_store_or_stand_by():
                return self.members()
        return self._log_store.as_single_relay(members) if self.is_active() else members

    def acquire(self, partition_nos: Sequence[int]) -> Sequence[Partition]:
        """Claim partitions, and read the mode in the same transaction."""
        self._log_store.discard_reader()
        partitions = self._polling_store.acquire(partition_nos, on_claim=self._choose_store)
        return self._log_store.adopt(partitions) if self.is_active() else partitions

    def release(self, progress: Sequence[Progress]) -> None:
        self._store_with_leases.release(progress)

    def read(self, spans: Sequence[Span], limit: int, max_bytes: int, held: Collection[int]) -> ReadResult:
        return self._current.read(spans, limit, max_bytes, held)

    def has_work(self, spans: Sequence[Span]) -> PendingWork:
        return self._current.has_work(spans)

    def move_due(self, leases: Sequence[Lease], limit: int) -> Mapping[int, int]:
        return self._current.move_due(leases, limit)

    def count_isolated_attempt(self, lease: Lease, key: DeliveryKey, parked: bool) -> int:
        """Record that a delivery that is suspected of crashing the relay is about to be published."""
        return self._store_with_leases.count_isolated_attempt(lease, key, parked)

    def settle(self, settlement: Settlement) -> SettleResult:
        return self._store_with_leases.settle(settlement)

    def close(self) -> None:
        self._log_store.close()

    @property
    def _store_with_leases(self) -> Store:
        """The log store while it still has leases, even after a switch to polling. Otherwise the current store."""
        return self._log_store if self._log_store.has_leases else self._current

    def _choose_store(self, connection: Connection) -> None:
        mode = read_mode(connection)
        if mode == modes.DEBEZIUM:
            raise SourceMismatchError(
                "Debezium publishes this outbox.", fix="Stop this relay, or run `pillarbox debezium remove`."
            )
        if mode not in _MODES_BY_SOURCE[self._source]:
            source = modes.POLLING if self._source == "auto" else self._source
            raise SourceMismatchError(
                f"The outbox is in mode {mode!r}, but this relay's source is {self._source!r}.",
                fix=f"Run `pillarbox init --source {source}`, or remove the relay's source setting so that it follows"
                " the outbox's mode.",
            )
        self._current = self._log_store if mode in modes.RELAY_READS_LOG else self._polling_store

    def _choose_store_or_stand_by(self) -> bool:
        """Choose the store for the mode, and enter or leave standby. Return True if this relay has just left standby.

        A relay goes on standby if its ``source`` setting does not allow the mode. This method then raises
        SourceMismatchError, and other relays take over this relay's share of the partitions.
        """
        try:
            self._polling_store.database.read(self._choose_store)
        except SourceMismatchError:
            self._is_standby = True
            self._polling_store.set_standby(standby=True)
            raise
        if not self._is_standby:
            return False
        self._polling_store.set_standby(standby=False)
        self._is_standby = False
        return True


class LogStore(_SharedOperations):
    """A store that takes its events from the transaction log.

    One relay owns all partitions and reads the log, and the others stand by. Besides the errors of the polling store,
    the methods may raise LogMisconfiguredError (PB-101) and LogPositionLostError (PB-102).

    Args:
        engine: The relay's engine.
        polling_store: Manages the leases, and the events that have ready or parked rows.

    Attributes:
        wake: Called from another thread when events arrive or a recovery ends.
    """

    def __init__(self, engine: Engine, polling_store: PollingStore) -> None:
        super().__init__(polling_store)
        self.wake: Callable[[], None] = lambda: None
        self._engine = engine
        self._database = polling_store.database
        self._claimed: dict[int, Partition] = {}
        self._reader: LogReader | None = None
        self._unwritten_progress: dict[int, Progress] = {}  # By partition. The next checkpoint writes it.
        self._recovery = BackgroundRecovery(engine)
        self._is_recovering = False
        self._must_catch_up = False

    # Leases

    @property
    def has_leases(self) -> bool:
        """True if the relay may still use leases that it claimed in order to read the log."""
        return self._reader is not None or bool(self._claimed)

    def members(self) -> Members:
        """Return this relay as the only member, so that it claims either all partitions or none."""
        return self.as_single_relay(self.read_all_members())

    def read_all_members(self) -> Members:
        """Return all relays and partitions, as they are stored."""
        try:
            return self._polling_store.members()
        except DatabaseError:
            self._disconnect()
            raise

    def as_single_relay(self, members: Members) -> Members:
        """Hide the other relays, and also hide the partitions unless this relay may claim all of them.

        This relay may claim them if it owns the first partition, or if no other relay owns a partition.
        """
        is_leader = members.partitions[0].owner == self.relay_id or all(
            partition.free or partition.owner == self.relay_id for partition in members.partitions
        )
        return Members([self.relay_id], members.partitions if is_leader else [])

    def acquire(self, partition_nos: Sequence[int]) -> Sequence[Partition]:
        """Claim partitions. Reading starts when the relay has all of them."""
        self.discard_reader()
        return self.adopt(self._polling_store.acquire(partition_nos))

    def discard_reader(self) -> None:
        """Drop the previous log reader and end its leases, so that its in-flight batches can no longer be recorded."""
        if self._reader is not None:
            self.step_down()
            self._polling_store.end_leases()
            self._reader, self._unwritten_progress = None, {}

    def adopt(self, partitions: Sequence[Partition]) -> Sequence[Partition]:
        """Remember newly claimed partitions.

        ``low_watermark`` makes the relay skip row IDs up to that value. It is set to 0 (skip nothing), because the log
        is in commit order, and a lower row ID can still arrive.
        """
        partitions = [partition._replace(low_watermark=0) for partition in partitions]
        self._claimed |= {partition.lease.partition_no: partition._replace(holds=()) for partition in partitions}
        return partitions

    def release(self, progress: Sequence[Progress]) -> None:
        """Write a final checkpoint and release the partitions."""
        leases = {entry.lease for entry in progress}
        if self._reader is not None and self._claimed and not leases.isdisjoint(self._reader.fence.leases):
            with self._handle_reader_errors():
                self._reader.checkpoint()
            self.step_down()
        self._claimed = {number: claimed for number, claimed in self._claimed.items() if claimed.lease not in leases}
        self._polling_store.release(progress)

    def step_down(self) -> None:
        """Forget the claimed partitions and stop reading the log."""
        self._claimed, self._is_recovering = {}, False
        self._disconnect()

    def close(self) -> None:
        self.step_down()
        self._polling_store.close()

    # Deliveries

    def read(self, spans: Sequence[Span], limit: int, max_bytes: int, held: Collection[int]) -> ReadResult:
        """Return the next deliveries from the buffer and the ready rows.

        Buffered events need no lease check, because the relay held the leases when it read the events from the log.
        """
        with self._handle_reader_errors():
            if (reader := self._advance_reader()) is not None:
                partition_nos = sorted({span.partition_no for span in spans})
                result = self._read_merged(reader, partition_nos, limit, max_bytes)
                if reader.drop_deleted(result, partition_nos):
                    return self._read_merged(reader, partition_nos, limit, max_bytes)
                return result
        return ReadResult(deliveries=(), dangling=(), more=False)

    def has_work(self, spans: Sequence[Span]) -> PendingWork:
        """Check the tables and the buffer for work."""
        with self._handle_reader_errors():
            work = self._polling_store.has_work(spans)
            if (reader := self._advance_reader()) is not None:
                if work.ready:
                    reader.partitions_to_poll.update(span.partition_no for span in spans)
                else:
                    reader.paused_until = 0.0  # No ready rows are left, so end the pause after a recovery.
                return work._replace(ready=work.ready or len(reader.buffer) > 0, relays=1)
        return work._replace(needs_rebalance=True)  # This relay is not reading the log, so it may lack a partition.

    def move_due(self, leases: Sequence[Lease], limit: int) -> Mapping[int, int]:
        """Turn the parked deliveries whose retry time or scheduled time has come into ready rows.

        This method also reads the log, because the relay does not call read() during a broker outage.
        """
        with self._handle_reader_errors():
            reader = self._advance_reader()
            moved = self._polling_store.move_due(leases, limit)
            if reader is not None:
                reader.partitions_to_poll.update(moved)
            return moved
        return {}

    def count_isolated_attempt(self, lease: Lease, key: DeliveryKey, parked: bool) -> int:
        """Record that a delivery that is suspected of crashing the relay is about to be published.

        The count is stored in the delivery's ready row, so that row is inserted first.
        """
        with self._handle_reader_errors():
            if self._reader is not None:
                self._reader.enqueue(self._reader.buffer.get([key]))
        return self._polling_store.count_isolated_attempt(lease, key, parked)

    def settle(self, settlement: Settlement) -> SettleResult:
        """Record the outcomes of a batch. A fully confirmed batch from the buffer is left to the next checkpoint."""
        reader, leases = self._reader, [entry.lease for entry in settlement.progress]
        if reader is None or reader.fence.leases.isdisjoint(leases):
            return self._polling_store.settle(settlement)
        with self._handle_reader_errors():
            return self._settle_with_reader(reader, settlement)
        return SettleResult(sent=0, parked=0, lost=leases)  # Reached only if StepDownError was suppressed.

    def note_delay(self) -> None:
        """Record that the broker is slow. `read` then checks that the buffered events were not deleted meanwhile."""
        if self._reader is not None:
            self._reader.buffer.mark_delayed()

    def is_drained(self) -> bool:
        """Return True if no committed event is waiting in the log. This may take a few seconds."""
        with self._handle_reader_errors():
            if (reader := self._advance_reader()) is not None:
                return reader.catch_up(_CATCH_UP_TIMEOUT) and not len(reader.buffer)
            if self._is_recovering:
                self._recovery.is_running(_CATCH_UP_TIMEOUT)  # Called only to wait for the recovery.
                return False
        return not self._database.read(estimate_log_backlog).events

    def _advance_reader(self) -> LogReader | None:
        """Buffer new events and return the reader. Return None during a recovery, or if a partition is not claimed."""
        if len(self._claimed) < self._polling_store.partition_count:
            return None
        reader = self._reader = self._reader or self._create_reader()
        if reader is None:
            return None
        # After a crash, read to the end of the log first. If read() returned nothing, the relay would wrongly assume
        # that the events suspected of causing the crash were already published.
        if self._must_catch_up:
            reader.catch_up(_CATCH_UP_TIMEOUT)
            self._must_catch_up = False
        reader.advance()
        # Remember the newest event. If its row disappears later, the detector knows that the database has lost commits.
        if (newest := reader.newest_event) is not None:
            self._polling_store.rewind_detector.note_buffered(newest.id, newest.message.event_id)
            reader.newest_event = None
        return reader

    def _create_reader(self) -> LogReader | None:
        fence = Fence(self.relay_id, frozenset(partition.lease for partition in self._claimed.values()))
        was_recovering = self._is_recovering
        if self._recover_if_lost(fence):
            return None
        reader = LogReader(self._engine, self._database, fence, wake=self.wake, on_checkpoint=self._write_progress)
        if was_recovering:
            reader.paused_until = time.monotonic() + _PAUSE_AFTER_RECOVERY
        self._must_catch_up = any(partition.crashes for partition in self._claimed.values())
        return reader

    def _recover_if_lost(self, fence: Fence) -> bool:
        """Return True while the log cannot be read from the stored position. Start a recovery if none is running."""
        if self._recovery.is_running():
            self._database.read(fence.check)  # Raises StepDownError if this relay has lost a lease.
            return True
        log_state = self._database.read(read_log_state)
        # If log_position is empty, `pillarbox init` is already running a recovery, so do not start a second one.
        self._is_recovering = bool(log_state and log_state.log_position and log_state.lost)
        if self._is_recovering:
            self._recovery.start(fence, self.wake)
        return self._is_recovering

    def _read_merged(self, reader: LogReader, partition_nos: list[int], limit: int, max_bytes: int) -> ReadResult:
        if to_poll := [partition_no for partition_no in partition_nos if partition_no in reader.partitions_to_poll]:
            spans = [Span(partition_no, 0, reader.seen_id) for partition_no in to_poll]
            polled = self._polling_store.read_if(ALWAYS, spans, limit, max_bytes, ())
            # If a lease was lost, `polled` can be empty even though rows exist. The fence then raises StepDownError.
            self._database.read(reader.fence.check)
            if keys := [row.key for row in polled.deliveries] + [row.key for row in polled.dangling]:
                reader.buffer.remove(reader.buffer.get(keys))
                return _merge_by_id(polled, reader.buffer.read(partition_nos, sys.maxsize, sys.maxsize), limit)
            reader.partitions_to_poll.difference_update(to_poll)
        return reader.buffer.read(partition_nos, limit, max_bytes)

    def _settle_with_reader(self, reader: LogReader, settlement: Settlement) -> SettleResult:
        buffer = reader.buffer
        keys_to_enqueue = [parked.key for parked in settlement.parked]
        # After repeated crashes, record published events in the tables now, because the next checkpoint may not happen.
        if any(entry.crashes > 1 for entry in settlement.progress):
            keys_to_enqueue += [sent.key for sent in settlement.sent]
        reader.enqueue(buffer.get(keys_to_enqueue))
        buffered_ids = group_ids_by_partition(settlement.sent)
        if buffered_ids and buffer.contains_all(buffered_ids) and not (settlement.parked or settlement.holds):
            self._unwritten_progress |= {entry.lease.partition_no: entry for entry in settlement.progress}
            result = SettleResult(sent=0, parked=0)
        else:
            for entry in settlement.progress:
                self._unwritten_progress.pop(entry.lease.partition_no, None)
            buffered_ids = group_ids_by_partition([sent for sent in settlement.sent if buffer.contains(sent.key)])
            polled = [sent for sent in settlement.sent if not buffer.contains(sent.key)]
            result = self._polling_store.settle(replace(settlement, sent=polled))
        newest_keys = [DeliveryKey(partition_no, max(ids), 0) for partition_no, ids in buffered_ids.items() if ids]
        for event in buffer.get(newest_keys):
            self._polling_store.rewind_detector.note_published(event.id, event.message.event_id)
        buffer.confirm(buffered_ids)
        return result._replace(sent=result.sent + sum(map(len, buffered_ids.values())))

    def _write_progress(self, connection: Connection) -> None:
        """Write the partition state that `settle` kept in memory for the next checkpoint.

        Writing a partition's state also renews the partition's lease. Repeated writes would keep renewing a lease that
        should expire, so each entry is written only once.
        """
        progress, self._unwritten_progress = sorted(self._unwritten_progress.values()), {}
        if progress:
            self._polling_store.write_progress(connection, progress)

    @contextmanager
    def _handle_reader_errors(self) -> Iterator[None]:
        """Suppress StepDownError after giving up all partitions. Close the stream if the database is unavailable."""
        try:
            yield
        except StepDownError:
            self._polling_store.end_leases()
            self.step_down()
        except DatabaseError:
            self._disconnect()
            raise

    def _disconnect(self) -> None:
        if self._reader is not None:
            self._reader.disconnect()


def _merge_by_id(polled: ReadResult, buffered: ReadResult, limit: int) -> ReadResult:
    """Merge ready rows and buffered events by row ID.

    If some ready rows were not read yet, the result ends at the last one that was read. Otherwise a later buffered
    event could be published before them. ``buffered`` must contain all buffered events of the partitions, because the
    buffer is not sorted by row ID.
    """
    polled_rows: list[Delivery | DanglingDelivery] = [*polled.deliveries, *polled.dangling]
    rows = sorted([*polled_rows, *buffered.deliveries], key=lambda row: row.key)
    if polled.more:
        last_key = max(row.key for row in polled_rows)
        rows = [row for row in rows if row.key <= last_key]
    deliveries = [row for row in rows[:limit] if isinstance(row, Delivery)]
    dangling = [row for row in rows[:limit] if not isinstance(row, Delivery)]
    return ReadResult(deliveries, dangling, polled.more or len(rows) > limit)

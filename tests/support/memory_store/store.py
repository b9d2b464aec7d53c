"""An in-memory `pillarbox.core.relay.store.Store`. That protocol documents the public methods.

Each method runs under the tables' lock, so it acts as one transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Literal, TypeVar

from pillarbox.core.relay.store import (
    ISOLATION_THRESHOLD,
    DanglingDelivery,
    Delivery,
    DeliveryKey,
    Hold,
    Lease,
    Members,
    OrderingKey,
    Partition,
    PartitionState,
    PendingWork,
    Progress,
    ReadResult,
    Settlement,
    SettleResult,
    Span,
)
from tests.support.memory_store.outbox import NEVER, MemoryOutbox, PartitionRow, ReadyRow
from tests.support.memory_store.settlement import MemorySettlement

FaultHook = Callable[[str, Literal["before", "after"]], None]
"""Called with a method's name before and after its transaction. Exceptions propagate to the method's caller."""

R = TypeVar("R")
_Row = tuple[DeliveryKey, int, int, int]  # key, key_hash, attempts, isolated_attempts


class MemoryStore:
    """A relay's store on a `MemoryOutbox`. To simulate a crash, stop using the store.

    Args:
        outbox: The outbox to work on. Defaults to a new, empty one.
        relay_id: The name of the relay.
        lease: The duration of a lease, in seconds.
        fault: Simulates connection failures. If it raises in the ``"after"`` phase, the transaction has committed but
            its response is lost.
        sees_transactions: False simulates a database on which the relay may not list other sessions' transactions.

    >>> store = MemoryStore(MemoryOutbox(), relay_id="a")
    >>> store.register(10.0)
    >>> [partition.low_watermark for partition in store.acquire([0, 1])]
    [0, 0]
    """

    def __init__(
        self,
        outbox: MemoryOutbox | None = None,
        *,
        relay_id: str = "memory",
        lease: float = 60.0,
        fault: FaultHook | None = None,
        sees_transactions: bool = True,
    ) -> None:
        self.relay_id = relay_id
        self.lease = lease
        self.fault = fault
        self.sees_transactions = sees_transactions
        self.outbox = outbox or MemoryOutbox()
        self._tables = self.outbox.tables

    def _run_transaction(self, name: str, work: Callable[[], R]) -> R:
        if self.fault is not None:
            self.fault(name, "before")
        with self._tables.lock:
            result = work()
        if self.fault is not None:
            self.fault(name, "after")
        return result

    # Ownership ----------------------------------------------------------------------------------------------------

    def register(self, seconds: float) -> None:
        """Register the relay, and create any missing partitions."""
        self._run_transaction("register", lambda: self._initialize(seconds))

    def renew(self, seconds: float, leases: Sequence[Lease]) -> Sequence[Lease]:
        """Renew the registration and the leases, and return the leases that were lost."""
        return self._run_transaction("renew", lambda: self._renew_all(seconds, leases))

    def deregister(self) -> None:
        self._run_transaction("deregister", lambda: self._tables.relays.pop(self.relay_id, None))

    def refresh_members(self) -> Members:
        """Return the active relays and the state of each partition."""
        return self._run_transaction(
            "refresh_members", lambda: Members(self._active_relays(), [*self._partition_states()])
        )

    def acquire(self, partition_nos: Sequence[int]) -> Sequence[Partition]:
        """Acquire each of these partitions that is free."""
        now = self.outbox.clock.now()

        def acquire_free() -> list[Partition]:
            rows = self._tables.partitions
            free = [
                (partition_no, rows[partition_no])
                for partition_no in sorted(set(partition_nos))
                if rows[partition_no].is_free(now)
            ]
            owners_with_events_in_flight = {row.owner for row in rows.values() if row.in_flight_max_id}
            for _, row in free:
                # After ISOLATION_THRESHOLD crashes, a relay publishes one event at a time to find out which event
                # causes the crashes. If the last owner crashed with nothing in flight, the cause cannot be an event, so
                # reset the count.
                if row.crashes >= ISOLATION_THRESHOLD and row.owner and row.owner not in owners_with_events_in_flight:
                    row.crashes = row.recovery_max_id = 0

            return [self._acquire_partition(partition_no, row) for partition_no, row in free]

        return self._run_transaction("acquire", acquire_free)

    def release(self, progress: Sequence[Progress]) -> None:
        """Save the progress of these partitions and release them."""
        self._run_transaction("release", lambda: [*map(self._release_partition, progress)])

    # Deliveries ---------------------------------------------------------------------------------------------------

    def read(self, spans: Sequence[Span], limit: int, max_bytes: int, held: Collection[int]) -> ReadResult:
        """Read the ready deliveries in these spans, from the partitions that the relay owns."""

        def rows() -> list[_Row]:
            keys = _ready_in(self._tables.ready, spans)
            owned = ((key, self._tables.ready[key]) for key in sorted(keys) if self._owns(key.partition_no))
            return [(key, row.key_hash, row.attempts, row.isolated_attempts) for key, row in owned]

        return self._run_transaction("read", lambda: self._read_result(rows(), limit, max_bytes, frozenset(held)))

    def read_parked(self, ordering_key: OrderingKey, limit: int, max_bytes: int) -> ReadResult:
        """Read the deliveries that the hold on this ordering key blocks."""

        def rows() -> Iterator[_Row]:
            for key, row in (
                self._tables.parked_under_hold(ordering_key) if self._owns(ordering_key.partition_no) else ()
            ):
                yield key, row.ordering_key.key_hash, row.attempts, row.isolated_attempts

        return self._run_transaction("read_parked", lambda: self._read_result([*rows()], limit, max_bytes, frozenset()))

    def holds(self, partition_nos: Sequence[int], *, drain_only: bool) -> Sequence[Hold]:
        """Return the holds of these partitions, or only those that are draining."""
        wanted = set(partition_nos)
        return self._run_transaction(
            "holds", lambda: [hold for hold in self._holds(wanted) if hold.mode == "drain" or not drain_only]
        )

    def has_work(self, spans: Sequence[Span]) -> PendingWork:
        """Report whether there are ready deliveries, due deliveries or draining holds."""

        def check() -> PendingWork:
            partition_nos = {span.partition_no for span in spans}
            now = self.outbox.clock.now()
            ready = any(_ready_in(self._tables.ready, spans))
            drain = any(hold.mode == "drain" for hold in self._holds(partition_nos))
            return PendingWork(ready, bool(self._tables.due(partition_nos, now)), drain, len(self._active_relays()))

        return self._run_transaction("has_work", check)

    def repair_parked_rows(self, partition_nos: Sequence[int]) -> None:
        """Do nothing, because nobody edits this store's rows by hand or sets its clock back."""

    def find_stragglers(self, spans: Sequence[Span]) -> Sequence[int]:
        """Return the partitions that have ready deliveries at or below their low watermark."""
        watermarks = {span.partition_no: span.after for span in spans}
        ready = self._tables.ready
        return self._run_transaction(
            "find_stragglers",
            lambda: sorted({key.partition_no for key in ready if key.id <= watermarks.get(key.partition_no, -1)}),
        )

    def move_due(self, leases: Sequence[Lease], limit: int) -> Mapping[int, int]:
        """Move due deliveries to the ready table, and lower their partitions' low watermarks to include them."""
        return self._run_transaction("move_due", lambda: self._move_due(leases, limit))

    def open_transactions(self) -> frozenset[str] | None:
        """Return the writers' open transactions, or None if the relay may not list them."""
        return self._run_transaction(
            "open_transactions", lambda: frozenset(self._tables.open) if self.sees_transactions else None
        )

    def count_isolated_attempt(self, lease: Lease, key: DeliveryKey, parked: bool) -> int:
        """Increment and return the number of attempts to publish a delivery in a batch of one after relay crashes.

        Return 0 if the lease is lost or the row no longer exists. The delivery must not be published in that case.
        """

        def increment() -> int:
            row = (self._tables.parked if parked else self._tables.ready).get(key)
            if row is None or not self._is_lease_current(lease):
                return 0
            row.isolated_attempts += 1
            return row.isolated_attempts

        return self._run_transaction("count_isolated_attempt", increment)

    def settle(self, settlement: Settlement) -> SettleResult:
        """Record the outcomes of a batch, and renew the leases that are still valid."""

        def write() -> SettleResult:
            lost = [progress.lease for progress in settlement.progress if not self._is_lease_current(progress.lease)]
            still_owned = [progress for progress in settlement.progress if progress.lease not in lost]
            for progress in still_owned:
                self._save_progress(progress)
                self._extend_lease(self._tables.partitions[progress.lease.partition_no])

            tokens = {progress.lease.partition_no: progress.lease.token for progress in still_owned}
            written = MemorySettlement(self._tables, self.relay_id, tokens, self.outbox.clock.now()).write(settlement)
            return written._replace(lost=tuple(lost))

        return self._run_transaction("settle", write)

    def close(self) -> None:
        """Do nothing, because there are no connections to close."""

    # Ownership helpers (the caller holds the lock) ----------------------------------------------------------------

    def _initialize(self, seconds: float) -> None:
        for partition_no in range(self.outbox.partitions):
            self._tables.partitions.setdefault(partition_no, PartitionRow())
        self._register(seconds)

    def _register(self, seconds: float) -> None:
        self._tables.relays[self.relay_id] = self.outbox.clock.now() + timedelta(seconds=seconds)

    def _renew_all(self, seconds: float, leases: Sequence[Lease]) -> Sequence[Lease]:
        self._register(seconds)
        for lease in leases:
            if self._is_lease_current(lease):
                self._extend_lease(self._tables.partitions[lease.partition_no])
        return [lease for lease in leases if not self._is_lease_current(lease)]

    def _active_relays(self) -> list[str]:
        now = self.outbox.clock.now()
        return sorted(name for name, expires_at in self._tables.relays.items() if expires_at > now)

    def _partition_states(self) -> Iterator[PartitionState]:
        now = self.outbox.clock.now()
        for partition_no, row in sorted(self._tables.partitions.items()):
            free = row.is_free(now)
            yield PartitionState(
                partition_no, row.owner, free, 0.0 if free else (row.leased_until - now).total_seconds()
            )

    def _acquire_partition(self, partition_no: int, row: PartitionRow) -> Partition:
        last_row_id = max(self._tables.events, default=0)
        if row.owner and row.in_flight_max_id:  # the owner crashed or lost its lease with events in flight
            row.crashes += 1
            row.recovery_max_id = max(row.recovery_max_id, min(row.in_flight_max_id, last_row_id))
        row.in_flight_max_id = 0  # 0 records that nothing is in flight

        if row.low_watermark > last_row_id:  # row IDs are reused after a database restore
            row.low_watermark = 0

        # The nonce tells two leases apart if a database restore causes a fencing token to be reused.
        row.owner = self.relay_id
        row.token += 1
        row.nonce = next(self._tables.nonces)
        self._extend_lease(row)
        lease = Lease(partition_no, row.token, row.nonce)
        return Partition(lease, row.low_watermark, row.recovery_max_id, row.crashes, [*self._holds({partition_no})])

    def _release_partition(self, progress: Progress) -> None:
        if self._is_lease_current(progress.lease):
            self._save_progress(progress)
            row = self._tables.partitions[progress.lease.partition_no]
            row.owner = ""
            row.leased_until = NEVER

    def _owns(self, partition_no: int) -> bool:
        row = self._tables.partitions.get(partition_no)
        return row is not None and row.owner == self.relay_id

    def _is_lease_current(self, lease: Lease) -> bool:
        row = self._tables.partitions.get(lease.partition_no)
        return row is not None and (row.owner, row.token, row.nonce) == (self.relay_id, lease.token, lease.nonce)

    def _extend_lease(self, row: PartitionRow) -> None:
        row.leased_until = self.outbox.clock.now() + timedelta(seconds=self.lease)
        row.lease = self.lease

    def _save_progress(self, progress: Progress) -> None:
        row = self._tables.partitions[progress.lease.partition_no]
        row.low_watermark = progress.low_watermark
        row.in_flight_max_id = progress.in_flight_max_id
        row.recovery_max_id = progress.recovery_max_id
        row.crashes = progress.crashes

    # Delivery helpers (the caller holds the lock) -----------------------------------------------------------------

    def _read_result(self, rows: list[_Row], limit: int, max_bytes: int, held: frozenset[int]) -> ReadResult:
        deliveries: list[Delivery] = []
        dangling: list[DanglingDelivery] = []  # deliveries whose event row is missing
        rows_read = total_bytes = 0
        for key, key_hash, attempts, isolated_attempts in rows[:limit]:
            message = self._tables.message(key)
            if message is not None and key_hash in held:  # a blocked event is not published, so omit its payload
                message = message._replace(payload=b"")

            total_bytes += 0 if message is None else len(message.payload)
            if rows_read and total_bytes > max_bytes:
                break

            rows_read += 1
            if message is None:
                dangling.append(DanglingDelivery(key, key_hash, attempts))
            else:
                deliveries.append(Delivery(key, key_hash, attempts, isolated_attempts, message))

        return ReadResult(deliveries, dangling, rows_read < len(rows))

    def _holds(self, partition_nos: Collection[int]) -> Iterable[Hold]:
        now = self.outbox.clock.now()
        for ordering_key, row in sorted(self._tables.holds.items(), key=lambda item: item[0]):
            if ordering_key.partition_no in partition_nos:
                due_in = None if row.due_at is None else max(0.0, (row.due_at - now).total_seconds())
                yield Hold(ordering_key, row.mode, row.head_id, due_in, row.destination, row.reason, row.cause)

    def _move_due(self, leases: Sequence[Lease], limit: int) -> dict[int, int]:
        lowest_ids: dict[int, int] = {}
        owned = {lease.partition_no for lease in leases if self._is_lease_current(lease)}
        due = self._tables.due(owned, self.outbox.clock.now())
        retries = [(key, row) for key, row in due if row.state == "RETRY"]
        scheduled = [(key, row) for key, row in due if row.state == "SCHEDULED"]
        for key, row in retries[:limit] + scheduled[:limit]:
            del self._tables.parked[key]
            self._tables.ready.setdefault(key, ReadyRow(row.ordering_key.key_hash, row.attempts, row.isolated_attempts))
            lowest_ids[key.partition_no] = min(key.id, lowest_ids.get(key.partition_no, key.id))

        for partition_no, lowest_id in lowest_ids.items():
            partition = self._tables.partitions[partition_no]
            partition.low_watermark = min(partition.low_watermark, lowest_id - 1)

        return lowest_ids


def _ready_in(ready: Iterable[DeliveryKey], spans: Sequence[Span]) -> Iterator[DeliveryKey]:
    ranges: dict[int, list[Span]] = {}
    for span in spans:
        ranges.setdefault(span.partition_no, []).append(span)
    for key in ready:
        if any(span.after < key.id <= span.to for span in ranges.get(key.partition_no, ())):
            yield key

"""The in-memory store of the relay: ports.Store as an executable specification, for tests.

Each call is one transaction, made by the lock of the tables.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Literal, TypeVar

from pillarbox.relay.store import (
    ISOLATION_THRESHOLD,
    Delivery,
    DeliveryKey,
    Hold,
    Lease,
    Members,
    OrderingKey,
    OrphanDelivery,
    Partition,
    PartitionState,
    PendingWork,
    Progress,
    ReadResult,
    Settlement,
    SettleResult,
    Span,
)
from pillarbox_lab.memory_store.outbox import NEVER, MemoryOutbox, PartitionRow, ReadyRow
from pillarbox_lab.memory_store.settlement import MemorySettlement

Fault = Callable[[str, Literal["before", "after"]], None]
"""Called with the name of each method before and after its transaction; what it raises, the method raises."""

R = TypeVar("R")
_Row = tuple[DeliveryKey, int, int, int]  # key, key_hash, attempts, claims


class MemoryStore:
    """A ports.Store on a MemoryOutbox, its own unless given. A crash is to forget it. ``lease`` in seconds.

    ``fault`` lets tests cut the connection: raised "after", the transaction is committed and its answer lost.
    ``knows_writers`` False: as on a server where the relay may not see the transactions of others.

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
        fault: Fault | None = None,
        knows_writers: bool = True,
    ) -> None:
        self.relay_id = relay_id
        self.lease = lease
        self.fault = fault
        self.knows_writers = knows_writers
        self.outbox = outbox or MemoryOutbox()
        self._tables = self.outbox.tables

    def _call(self, name: str, work: Callable[[], R]) -> R:
        if self.fault is not None:
            self.fault(name, "before")
        with self._tables.lock:
            result = work()
        if self.fault is not None:
            self.fault(name, "after")
        return result

    # ports.Ownership ----------------------------------------------------------------------------------------------

    def register(self, seconds: float) -> None:
        """See ports.Ownership.enter."""
        self._call("register", lambda: self._enter(seconds))

    def renew(self, seconds: float, leases: Sequence[Lease]) -> Sequence[Lease]:
        """See ports.Ownership.stay."""
        return self._call("renew", lambda: self._stay(seconds, leases))

    def deregister(self) -> None:
        """See ports.Ownership.leave."""
        self._call("deregister", lambda: self._tables.relays.pop(self.relay_id, None))

    def members(self) -> Members:
        """See ports.Ownership.members."""
        return self._call("members", lambda: Members(self._living(), [*self._states()]))

    def acquire(self, partition_nos: Sequence[int]) -> Sequence[Partition]:
        """See ports.Ownership.acquire."""
        now = self.outbox.clock.now()

        def take() -> list[Partition]:
            rows = self._tables.partitions
            free = [(n, rows[n]) for n in sorted(set(partition_nos)) if rows[n].is_free(now)]
            at_work = {row.owner for row in rows.values() if row.in_flight_max_id}
            for _, row in free:
                # Its owner died with nothing on its way: no event kills relays.
                if row.crashes >= ISOLATION_THRESHOLD and row.owner and row.owner not in at_work:
                    row.crashes = row.recovery_max_id = 0
            return [self._take(number, row) for number, row in free]

        return self._call("acquire", take)

    def release(self, progress: Sequence[Progress]) -> None:
        """See ports.Ownership.release."""
        self._call("release", lambda: [*map(self._let_go, progress)])

    # ports.Deliveries -------------------------------------------------------------------------------------------

    def read(self, spans: Sequence[Span], limit: int, max_bytes: int, held: Collection[int]) -> ReadResult:
        """See ports.Deliveries.read."""

        def rows() -> list[_Row]:
            found = _ready_in(self._tables.ready, spans)
            mine = ((key, self._tables.ready[key]) for key in sorted(found) if self._owns(key.partition_no))
            return [(key, row.key_hash, row.attempts, row.claims) for key, row in mine]

        return self._call("read", lambda: self._reading(rows(), limit, max_bytes, frozenset(held)))

    def read_parked(self, ordering_key: OrderingKey, limit: int, max_bytes: int) -> ReadResult:
        """See ports.Deliveries.read_parked."""

        def rows() -> Iterator[_Row]:
            for key, row in self._tables.waiting(ordering_key) if self._owns(ordering_key.partition_no) else ():
                yield key, row.ordering_key.key_hash, row.attempts, row.claims

        return self._call("read_parked", lambda: self._reading([*rows()], limit, max_bytes, frozenset()))

    def holds(self, partition_nos: Sequence[int], *, drain_only: bool) -> Sequence[Hold]:
        """See ports.Deliveries.holds."""
        wanted = set(partition_nos)
        return self._call(
            "holds", lambda: [hold for hold in self._holds(wanted) if hold.mode == "drain" or not drain_only]
        )

    def has_work(self, spans: Sequence[Span]) -> PendingWork:
        """See ports.Deliveries.has_work."""

        def look() -> PendingWork:
            numbers, now = {span.partition_no for span in spans}, self.outbox.clock.now()
            ready = any(_ready_in(self._tables.ready, spans))
            drain = any(hold.mode == "drain" for hold in self._holds(numbers))
            return PendingWork(ready, bool(self._tables.due(numbers, now)), drain, len(self._living()))

        return self._call("has_work", look)

    def find_stragglers(self, spans: Sequence[Span]) -> Sequence[int]:
        """See ports.Deliveries.stragglers."""
        low = {span.partition_no: span.after for span in spans}
        ready = self._tables.ready
        return self._call(
            "find_stragglers", lambda: sorted({k.partition_no for k in ready if k.id <= low.get(k.partition_no, -1)})
        )

    def move_due(self, leases: Sequence[Lease], limit: int) -> Mapping[int, int]:
        """See ports.Deliveries.move_due. The partition's ``low_watermark`` falls below what is moved at once."""
        return self._call("move_due", lambda: self._move_due(leases, limit))

    def open_transactions(self) -> frozenset[str] | None:
        """See ports.Deliveries.writers."""
        return self._call("open_transactions", lambda: frozenset(self._tables.open) if self.knows_writers else None)

    def increment_claims(self, lease: Lease, key: DeliveryKey, parked: bool) -> int:
        """See ports.Deliveries.charge. 0 when the partition is lost or the row is gone: then it must not be sent."""

        def add_one() -> int:
            row = (self._tables.parked if parked else self._tables.ready).get(key)
            if row is None or not self._is_ours(lease):
                return 0
            row.claims += 1
            return row.claims

        return self._call("increment_claims", add_one)

    def settle(self, settlement: Settlement) -> SettleResult:
        """See ports.Deliveries.settle."""

        def write() -> SettleResult:
            lost = [one.lease for one in settlement.progress if not self._is_ours(one.lease)]
            kept = [one for one in settlement.progress if one.lease not in lost]
            for progress in kept:
                self._advance(progress)
                self._renew(self._tables.partitions[progress.lease.partition_no])
            ours = {one.lease.partition_no: one.lease.token for one in kept}
            written = MemorySettlement(self._tables, self.relay_id, ours, self.outbox.clock.now()).write(settlement)
            return written._replace(lost=tuple(lost))

        return self._call("settle", write)

    def close(self) -> None:
        """Nothing to return."""

    # Under the lock: ownership ------------------------------------------------------------------------------------

    def _enter(self, seconds: float) -> None:
        for number in range(self.outbox.partitions):
            self._tables.partitions.setdefault(number, PartitionRow())
        self._register(seconds)

    def _register(self, seconds: float) -> None:
        self._tables.relays[self.relay_id] = self.outbox.clock.now() + timedelta(seconds=seconds)

    def _stay(self, seconds: float, leases: Sequence[Lease]) -> Sequence[Lease]:
        self._register(seconds)
        for lease in leases:
            if self._is_ours(lease):
                self._renew(self._tables.partitions[lease.partition_no])
        return [lease for lease in leases if not self._is_ours(lease)]

    def _living(self) -> list[str]:
        now = self.outbox.clock.now()
        return sorted(name for name, alive_until in self._tables.relays.items() if alive_until > now)

    def _states(self) -> Iterator[PartitionState]:
        now = self.outbox.clock.now()
        for number, row in sorted(self._tables.partitions.items()):
            free = row.is_free(now)
            yield PartitionState(number, row.owner, free, 0.0 if free else (row.leased_until - now).total_seconds())

    def _take(self, number: int, row: PartitionRow) -> Partition:
        last_event = max(self._tables.events, default=0)
        if row.owner and row.in_flight_max_id:  # not released, with events on their way: its owner crashed, or lost it
            row.crashes += 1
            row.recovery_max_id = max(row.recovery_max_id, min(row.in_flight_max_id, last_event))
        row.in_flight_max_id = 0
        row.low_watermark = (
            row.low_watermark if row.low_watermark <= last_event else 0
        )  # ids are used again after a restore
        row.owner, row.token, row.nonce = self.relay_id, row.token + 1, next(self._tables.nonces)
        self._renew(row)
        lease = Lease(number, row.token, row.nonce)
        return Partition(lease, row.low_watermark, row.recovery_max_id, row.crashes, [*self._holds({number})])

    def _let_go(self, progress: Progress) -> None:
        if self._is_ours(progress.lease):
            self._advance(progress)
            row = self._tables.partitions[progress.lease.partition_no]
            row.owner, row.leased_until = "", NEVER

    def _owns(self, partition_no: int) -> bool:
        row = self._tables.partitions.get(partition_no)
        return row is not None and row.owner == self.relay_id

    def _is_ours(self, lease: Lease) -> bool:
        row = self._tables.partitions.get(lease.partition_no)
        return row is not None and (row.owner, row.token, row.nonce) == (self.relay_id, lease.token, lease.nonce)

    def _renew(self, row: PartitionRow) -> None:
        row.leased_until, row.lease = self.outbox.clock.now() + timedelta(seconds=self.lease), self.lease

    def _advance(self, progress: Progress) -> None:
        row = self._tables.partitions[progress.lease.partition_no]
        row.low_watermark, row.in_flight_max_id = progress.low_watermark, progress.in_flight_max_id
        row.recovery_max_id, row.crashes = progress.recovery_max_id, progress.crashes

    # Under the lock: the queue ------------------------------------------------------------------------------------

    def _reading(self, rows: list[_Row], limit: int, max_bytes: int, held: frozenset[int]) -> ReadResult:
        deliveries: list[Delivery] = []
        orphans: list[OrphanDelivery] = []
        taken = size = 0
        for key, key_hash, attempts, claims in rows[:limit]:
            message = self._tables.message(key)
            if message is not None and key_hash in held:
                message = message._replace(payload=b"")
            size += 0 if message is None else len(message.payload)
            if taken and size > max_bytes:
                break
            taken += 1
            if message is None:
                orphans.append(OrphanDelivery(key, key_hash, attempts, claims))
            else:
                deliveries.append(Delivery(key, key_hash, attempts, claims, message))
        return ReadResult(deliveries, orphans, taken < len(rows))

    def _holds(self, partition_nos: Collection[int]) -> Iterable[Hold]:
        now = self.outbox.clock.now()
        for ordering_key, row in sorted(self._tables.holds.items(), key=lambda one: one[0]):
            if ordering_key.partition_no in partition_nos:
                due_in = None if row.due_at is None else max(0.0, (row.due_at - now).total_seconds())
                yield Hold(ordering_key, row.mode, row.head_id, due_in, row.destination, row.reason)

    def _move_due(self, leases: Sequence[Lease], limit: int) -> dict[int, int]:
        lowest: dict[int, int] = {}
        mine = {one.partition_no for one in leases if self._is_ours(one)}
        for key, row in self._tables.due(mine, self.outbox.clock.now())[:limit]:
            del self._tables.parked[key]
            self._tables.ready.setdefault(key, ReadyRow(row.ordering_key.key_hash, row.attempts, row.claims))
            lowest[key.partition_no] = min(key.id, lowest.get(key.partition_no, key.id))
        for number, first in lowest.items():
            partition = self._tables.partitions[number]
            partition.low_watermark = min(partition.low_watermark, first - 1)
        return lowest


def _ready_in(ready: Iterable[DeliveryKey], spans: Sequence[Span]) -> Iterator[DeliveryKey]:
    ranges: dict[int, list[Span]] = {}
    for span in spans:
        ranges.setdefault(span.partition_no, []).append(span)
    for key in ready:
        if any(span.after < key.id <= span.to for span in ranges.get(key.partition_no, ())):
            yield key

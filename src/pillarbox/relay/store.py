"""What a relay needs of a store: ownership of partitions, reading and settling in order."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, Protocol

from pillarbox.events.message import Message

EVERY_KEY: Final = -1
"""The key hash of a hold on a whole destination."""


ISOLATION_THRESHOLD: Final = 5
"""Crashes in a row after which events are sent alone, and after which a relay that dies idle clears its partitions."""


class DeliveryKey(NamedTuple):
    """A work row: one event (``id``) for one of its destinations (``destination_no`` counts from 0)."""

    partition_no: int
    id: int
    destination_no: int


class Delivery(NamedTuple):
    """One event for one destination, read for publishing.

    ``attempts`` counts failures that were charged, ``claims`` how often it was sent alone after crashes.
    """

    key: DeliveryKey
    key_hash: int
    attempts: int
    claims: int
    message: Message


class OrphanDelivery(NamedTuple):
    """A work row without its event: never skipped, always parked as dead with that reason."""

    key: DeliveryKey
    key_hash: int
    attempts: int
    claims: int


class Sent(NamedTuple):
    """To settle: the broker confirmed it. Partition and offset where the broker has them."""

    key: DeliveryKey
    partition: int | None
    offset: int | None


class OrderingKey(NamedTuple):
    """What stays in order: the events of one key for one destination. Both are hashed."""

    partition_no: int
    key_hash: int
    destination_hash: int


class Hold(NamedTuple):
    """A key, or with EVERY_KEY a whole destination, whose later events wait in the parked table.

    ``backoff``: its head failed and is tried again in ``due_in`` seconds. ``dead``: its head was given up, and a person
    decides. ``outage``: the destination is in trouble, and is tried in ``due_in`` seconds. ``drain``: send what waits.
    """

    ordering_key: OrderingKey
    mode: Literal["backoff", "dead", "outage", "drain"]
    head_id: int
    due_in: float | None
    destination: str
    reason: str


class Lease(NamedTuple):
    """The right to one partition: every settlement carries it, and the store refuses a stale one."""

    partition_no: int
    token: int
    nonce: int


class Partition(NamedTuple):
    """A partition as its new owner finds it.

    Nothing at or below ``low_watermark`` can become ready any more. Ids up to ``recovery_max_id`` were on their way when an owner
    crashed, ``crashes`` times in a row; 0 for both when the last one left in order.
    """

    lease: Lease
    low_watermark: int
    recovery_max_id: int
    crashes: int
    holds: Sequence[Hold]


class PartitionState(NamedTuple):
    """A partition as anybody sees it. ``free``: it may be acquired; else at the earliest in ``free_in`` seconds."""

    partition_no: int
    owner: str
    free: bool
    free_in: float


class Members(NamedTuple):
    """The relays that live, sorted, and all partitions."""

    relays: Sequence[str]
    partitions: Sequence[PartitionState]


class Span(NamedTuple):
    """Where to read a partition: rows with an id above ``after``, and up to ``to``."""

    partition_no: int
    after: int
    to: int = 2**63 - 1


class ReadResult(NamedTuple):
    """Rows in order of partition, id, destination number.

    ``more`` is False when the spans hold nothing behind the last row. Where ``held`` keys were named, their deliveries
    come with an empty payload.
    """

    deliveries: Sequence[Delivery]
    orphans: Sequence[OrphanDelivery]
    more: bool


class PendingWork(NamedTuple):
    """What one cheap look found: rows in the spans, parked rows that are due, holds set to drain, living relays."""

    ready: bool
    due: bool
    drain: bool
    relays: int


class Progress(NamedTuple):
    """The new state of one owned partition, written with each settlement. Marks go up, except ``low_watermark`` after a
    straggler. ``in_flight_max_id`` 0: nothing is on its way."""

    lease: Lease
    low_watermark: int
    in_flight_max_id: int
    recovery_max_id: int
    crashes: int


class Parked(NamedTuple):
    """To settle: it leaves the queue, or changes its place among the parked. ``due_in`` seconds for RETRY."""

    key: DeliveryKey
    ordering_key: OrderingKey
    state: Literal["RETRY", "HELD", "DEAD"]
    due_in: float | None
    attempts: int
    error: str


class SentParked(NamedTuple):
    """To settle: a parked one (of a key that drains) that the broker confirmed."""

    key: DeliveryKey
    key_hash: int
    partition: int | None
    offset: int | None


@dataclass(frozen=True, slots=True)
class Settlement:
    """Outcomes of one batch, written in one transaction. A row is named at most once.

    ``progress`` names every partition of every row. ``sent`` and ``parked`` are ready rows, ``sent_parked`` and
    ``parked_again`` parked ones. ``holds`` are written or replaced; ``freed`` are removed unless something is still
    parked under them as HELD or RETRY.
    """

    progress: Sequence[Progress]
    sent: Sequence[Sent] = ()
    parked: Sequence[Parked] = ()
    sent_parked: Sequence[SentParked] = ()
    parked_again: Sequence[Parked] = ()
    holds: Sequence[Hold] = ()
    freed: Sequence[OrderingKey] = ()


class SettleResult(NamedTuple):
    """What really happened. Of a ``lost`` partition nothing was written.

    ``vanished`` rows were gone though the partition was ours: the receipts of sent ones are written all the same.
    ``kept`` keys of ``freed`` are not free: something is parked under them.
    """

    sent: int
    parked: int
    lost: Sequence[Lease] = ()
    vanished: Sequence[DeliveryKey] = ()
    kept: Sequence[OrderingKey] = ()


class Ownership(Protocol):
    """Who owns which partition. All may raise DatabaseUnavailableError (PB-004), and may then be repeated."""

    def register(self, seconds: float) -> None:
        """Register as a living relay for ``seconds``."""
        ...

    def renew(self, seconds: float, leases: Sequence[Lease]) -> Sequence[Lease]:
        """Register again and renew the leases; returns those that are lost. The one call for another thread."""
        ...

    def deregister(self) -> None:
        """Take the registration back."""
        ...

    def members(self) -> Members:
        """Look at relays and partitions."""
        ...

    def acquire(self, partition_nos: Sequence[int]) -> Sequence[Partition]:
        """Take those of the partitions that are free at this moment, each by compare-and-set."""
        ...

    def release(self, progress: Sequence[Progress]) -> None:
        """Give partitions up in order, for others to take at once. Stale leases change nothing."""
        ...


class Deliveries(Protocol):
    """Reading the owned partitions and settling. One thread.

    ``read`` and ``read_parked`` leave out, in the same snapshot, partitions whose owner is another relay by now: who
    was stalled before the read knows old holds, and would send what has to wait. A batch that was read as the owner is
    a prefix of the events of each key for ever.
    """

    def read(self, spans: Sequence[Span], limit: int, max_bytes: int, held: Collection[int]) -> ReadResult:
        """Up to ``limit`` ready rows and ``max_bytes`` of payloads (but at least one), in one snapshot."""
        ...

    def read_parked(self, ordering_key: OrderingKey, limit: int, max_bytes: int) -> ReadResult:
        """Parked HELD and RETRY rows, by id; with EVERY_KEY those of all keys that have no hold of their own."""
        ...

    def holds(self, partition_nos: Sequence[int], *, drain_only: bool) -> Sequence[Hold]:
        """The holds of owned partitions; an operator may have changed their mode."""
        ...

    def has_work(self, spans: Sequence[Span]) -> PendingWork:
        """One cheap look for an idle relay: one statement."""
        ...

    def find_stragglers(self, spans: Sequence[Span]) -> Sequence[int]:
        """Partitions with a ready row at or below ``after``, where none should be."""
        ...

    def move_due(self, leases: Sequence[Lease], limit: int) -> Mapping[int, int]:
        """Move due RETRY and SCHEDULED rows without a hold to ready; the lowest id moved, by partition."""
        ...

    def open_transactions(self) -> frozenset[str] | None:
        """Transactions that are open now and may have drawn ids for events; None where that cannot be known."""
        ...

    def increment_claims(self, lease: Lease, key: DeliveryKey, parked: bool) -> int:
        """Add one to the row's ``claims`` and return it, committed, before a suspect is sent alone."""
        ...

    def settle(self, settlement: Settlement) -> SettleResult:
        """Write all of it in one transaction, fenced by each partition's lease."""
        ...


class Store(Ownership, Deliveries, Protocol):
    """What a relay needs of a store."""

    relay_id: str

    def close(self) -> None:
        """Return connections."""
        ...


class TransactionLog(Protocol):
    """What a store adds that may take its events from the database's log."""

    def is_active(self) -> bool:
        """Whether it does now. Events then come in the order of their commits, and there are no watermarks."""
        ...

    def set_wake_callback(self, wake: Callable[[], None]) -> None:
        """Call ``wake``, on any thread, when events have come."""
        ...

    def note_delay(self) -> None:
        """The broker is unavailable or slow: check that the events now in memory still exist before they are read."""
        ...

    def is_drained(self) -> bool:
        """Whether nothing that is committed now still waits in the log. May take some seconds."""
        ...

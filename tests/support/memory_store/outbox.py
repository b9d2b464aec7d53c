"""In-memory versions of the outbox tables, and of the transactions that write to them.

`MemoryStore` operates on these tables. Together they are the executable specification of
`pillarbox.core.relay.store.Store`, and tests check that the SQL stores behave in the same way.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final, Literal, NamedTuple

from pillarbox.core.relay.store import EVERY_KEY, DeliveryKey, OrderingKey, OutageCause
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.events.partitions import PARTITIONS, hash_of, key_hash_of, partition_of
from pillarbox.support.process.clock import Clock, SystemClock

NEVER: Final = datetime(1970, 1, 1, tzinfo=UTC)

Mode = Literal["backoff", "dead", "outage", "drain"]
"""What a hold waits for.

* ``backoff``: the next attempt to publish its head.
* ``dead``: an operator, who replays or discards its head.
* ``outage``: the recovery of its destination.
* ``drain``: the relay, which publishes the deliveries that the hold had blocked.
"""


@dataclass(slots=True)
class ReadyRow:
    """A row of pillarbox_ready."""

    key_hash: int
    attempts: int = 0
    isolated_attempts: int = 0  # how often it was published alone, to find out whether it crashes the relay


@dataclass(slots=True)
class ParkedDelivery:
    """A row of pillarbox_parked. ``due_at`` is None in the states HELD (blocked by a hold) and DEAD."""

    ordering_key: OrderingKey
    state: str
    due_at: datetime | None
    attempts: int
    error: str
    isolated_attempts: int = 0


@dataclass(slots=True)
class HoldRow:
    """A row of pillarbox_hold."""

    mode: Mode
    head_id: int
    due_at: datetime | None
    destination: str
    reason: str
    cause: OutageCause | None = None


@dataclass(slots=True)
class PartitionRow:
    """A row of pillarbox_partition. ``lease`` is the lease's duration in seconds."""

    owner: str = ""
    token: int = 0
    nonce: int = 0  # distinguishes two leases that have the same fencing token
    leased_until: datetime = NEVER
    lease: float = 0.0
    low_watermark: int = 0  # reads start above this row ID
    in_flight_max_id: int = 0  # rows up to this ID may be in flight; 0 if none are
    recovery_max_id: int = 0  # rows up to this ID may have been in flight when an owner crashed; otherwise 0
    crashes: int = 0

    def is_free(self, now: datetime) -> bool:
        """Return whether the lease is released, expired or invalid.

        A lease is invalid if its remaining time exceeds its full duration. A clock change or a manual edit can cause
        this.
        """
        return not self.owner or self.leased_until <= now or self.leased_until > now + timedelta(seconds=self.lease)


class MemoryReceipt(NamedTuple):
    """The relay and fencing token that published a delivery, and its position in the broker."""

    relay: str
    token: int
    partition: int | None
    offset: int | None


@dataclass(slots=True)
class Tables:
    """All rows of the outbox. Changes made while holding ``lock`` act as one transaction."""

    lock: threading.RLock = field(default_factory=threading.RLock)
    ids: itertools.count[int] = field(default_factory=lambda: itertools.count(1))
    nonces: itertools.count[int] = field(default_factory=lambda: itertools.count(1))
    events: dict[int, tuple[Message, ...]] = field(default_factory=dict)
    ready: dict[DeliveryKey, ReadyRow] = field(default_factory=dict)
    parked: dict[DeliveryKey, ParkedDelivery] = field(default_factory=dict)
    holds: dict[OrderingKey, HoldRow] = field(default_factory=dict)
    partitions: dict[int, PartitionRow] = field(default_factory=dict)
    relays: dict[str, datetime] = field(default_factory=dict)  # when each relay's registration expires
    receipts: dict[DeliveryKey, MemoryReceipt] = field(default_factory=dict)
    # Maps the name of each open transaction that has added events to one of the row IDs that it allocated.
    open: dict[str, int] = field(default_factory=dict)

    def hold_on(self, ordering_key: OrderingKey) -> HoldRow | None:
        """Return the key's own hold, or else the hold on its whole destination."""
        return self.holds.get(ordering_key) or self.holds.get(ordering_key._replace(key_hash=EVERY_KEY))

    def parked_under_hold(self, ordering_key: OrderingKey) -> list[tuple[DeliveryKey, ParkedDelivery]]:
        """Return the HELD and RETRY rows that a hold blocks.

        For a hold on a whole destination (EVERY_KEY), the result omits the rows of keys that have their own hold.
        """
        rows = [(key, row) for key, row in self.parked.items() if row.state in ("HELD", "RETRY")]
        if ordering_key.key_hash != EVERY_KEY:
            return sorted(
                ((key, row) for key, row in rows if row.ordering_key == ordering_key), key=lambda item: item[0]
            )

        matching = [
            (key, row)
            for key, row in rows
            if row.ordering_key._replace(key_hash=EVERY_KEY) == ordering_key and row.ordering_key not in self.holds
        ]
        return sorted(matching, key=lambda item: (item[1].ordering_key.key_hash, item[0]))

    def due(self, partition_nos: Collection[int], now: datetime) -> list[tuple[DeliveryKey, ParkedDelivery]]:
        """Return the parked rows that are due and not blocked by a hold, earliest first."""
        rows = [
            (row.due_at, key, row)
            for key, row in self.parked.items()
            if key.partition_no in partition_nos and row.state in ("RETRY", "SCHEDULED")
            if row.due_at is not None and row.due_at <= now and self.hold_on(row.ordering_key) is None
        ]
        return [(key, row) for _, key, row in sorted(rows, key=lambda item: item[:2])]

    def message(self, key: DeliveryKey) -> Message | None:
        """Return a delivery's message, or None if the delivery is dangling."""
        messages = self.events.get(key.id, ())
        return messages[key.destination_no] if key.destination_no < len(messages) else None


class MemoryTransaction:
    """A writer's transaction. ``add`` allocates row IDs, and ``commit`` makes the rows visible."""

    def __init__(self, tables: Tables, clock: Clock, partitions: int, name: str) -> None:
        self.name = name
        self._tables = tables
        self._clock = clock
        self._partitions = partitions
        # The arguments of `_insert` for each added event.
        self._pending_inserts: list[tuple[int, tuple[Message, ...], float | None, bool]] = []

    def add(
        self,
        messages: Sequence[Message],
        extra_destinations: Sequence[Destination] = (),
        *,
        available_in: float | None = None,
        ordered: bool = True,
    ) -> list[int]:
        """Add events, each for its own destination and for ``extra_destinations``, and return their row IDs."""
        with self._tables.lock:
            row_ids = [next(self._tables.ids) for _ in messages]
            if row_ids:
                self._tables.open[self.name] = row_ids[0]

        for row_id, message in zip(row_ids, messages, strict=True):
            others = (
                message._replace(destination=destination.name, routing_key=destination.routing_key)
                for destination in extra_destinations
            )
            self._pending_inserts.append((row_id, (message, *others), available_in, ordered))

        return row_ids

    def commit(self) -> None:
        """Make the added events visible."""
        with self._tables.lock:
            for arguments in self._pending_inserts:
                self._insert(*arguments)
            self.rollback()  # The rows are already inserted, so this only clears the transaction's state.

    def rollback(self) -> None:
        """Discard the added events. Their row IDs are not reused."""
        with self._tables.lock:
            self._pending_inserts = []
            self._tables.open.pop(self.name, None)

    def _insert(self, row_id: int, messages: tuple[Message, ...], available_in: float | None, ordered: bool) -> None:
        first = messages[0]
        key_hash = key_hash_of(first.key, first.event_id, ordered=ordered)
        partition_no = partition_of(key_hash, self._partitions)
        self._tables.events[row_id] = messages
        for destination_no, message in enumerate(messages):
            key = DeliveryKey(partition_no, row_id, destination_no)
            if available_in is None:
                self._tables.ready[key] = ReadyRow(key_hash)
                continue

            ordering_key = OrderingKey(partition_no, key_hash, hash_of(message.destination))
            due_at = self._clock.now() + timedelta(seconds=available_in)
            self._tables.parked[key] = ParkedDelivery(ordering_key, "SCHEDULED", due_at, 0, "")


class MemoryOutbox:
    """A thread-safe in-memory outbox that the stores of several relays can share.

    >>> now = datetime(2026, 1, 1, tzinfo=UTC)
    >>> outbox = MemoryOutbox()
    >>> outbox.add([Message("id-1", "t", 1, None, None, "k", now, None, "text/plain", b"x", "orders", None)])
    [1]
    >>> outbox.states()
    {(1, 0): 'PENDING'}
    """

    def __init__(self, clock: Clock | None = None, *, partitions: int = PARTITIONS) -> None:
        self.clock = clock or SystemClock()
        self.partitions = partitions
        self.tables = Tables()
        self._names = itertools.count(1)
        for partition_no in range(partitions):
            self.tables.partitions[partition_no] = PartitionRow()

    def begin(self) -> MemoryTransaction:
        """Begin a transaction, which the caller must commit or roll back."""
        return MemoryTransaction(self.tables, self.clock, self.partitions, f"writer-{next(self._names)}")

    @contextmanager
    def transaction(self) -> Iterator[MemoryTransaction]:
        """Yield a transaction that commits when the block ends, or rolls back if the block raises."""
        transaction = self.begin()
        try:
            yield transaction
        except BaseException:
            transaction.rollback()
            raise
        transaction.commit()

    def add(
        self,
        messages: Sequence[Message],
        extra_destinations: Sequence[Destination] = (),
        *,
        available_in: float | None = None,
        ordered: bool = True,
    ) -> list[int]:
        """Add and commit events, and return their row IDs. ``available_in`` delays them by that many seconds."""
        with self.transaction() as transaction:
            return transaction.add(messages, extra_destinations, available_in=available_in, ordered=ordered)

    def delete_event_row(self, row_id: int) -> None:
        """Delete an event but not its deliveries, which are then dangling."""
        with self.tables.lock:
            del self.tables.events[row_id]

    # Operator actions ---------------------------------------------------------------------------------------------

    def replay(self, row_id: int, destination_no: int = 0) -> None:
        """Make a dead letter due now with zero attempts. If it caused a hold, the hold starts draining."""
        with self.tables.lock:
            _, row = self._find_dead_letter(row_id, destination_no)
            row.state = "RETRY"
            row.due_at = self.clock.now()
            row.attempts = 0
            row.isolated_attempts = 0
            self._start_draining(row.ordering_key, row_id)

    def discard(self, row_id: int, destination_no: int = 0) -> None:
        """Discard a dead letter. If it caused a hold, the hold starts draining."""
        with self.tables.lock:
            _, row = self._find_dead_letter(row_id, destination_no)
            row.state = "DISCARDED"
            self._start_draining(row.ordering_key, row_id)

    def drain(self, ordering_key: OrderingKey) -> None:
        """Make a hold start draining, whatever the state of its head."""
        with self.tables.lock:
            self.tables.holds[ordering_key].mode = "drain"

    def _start_draining(self, ordering_key: OrderingKey, head_id: int) -> None:
        hold = self.tables.hold_on(ordering_key)
        if hold is not None and hold.head_id == head_id:
            hold.mode = "drain"
            hold.due_at = None

    def _find_dead_letter(self, row_id: int, destination_no: int) -> tuple[DeliveryKey, ParkedDelivery]:
        return next(
            (key, row)
            for key, row in self.tables.parked.items()
            if (key.id, key.destination_no, row.state) == (row_id, destination_no, "DEAD")
        )

    # Inspection ---------------------------------------------------------------------------------------------------

    def states(self) -> dict[tuple[int, int], str]:
        """Return PENDING, SENT or the parked state of each delivery, by row ID and destination number."""
        with self.tables.lock:
            states = {(key.id, key.destination_no): "SENT" for key in self.tables.receipts}
            states |= {(key.id, key.destination_no): row.state for key, row in self.tables.parked.items()}
            return states | {(key.id, key.destination_no): "PENDING" for key in self.tables.ready}

    def receipts(self) -> dict[tuple[int, int], MemoryReceipt]:
        """Return all receipts, by row ID and destination number."""
        with self.tables.lock:
            return {(key.id, key.destination_no): receipt for key, receipt in self.tables.receipts.items()}

    def parked(self) -> dict[tuple[int, int], tuple[str, int, str]]:
        """Return the state, attempts and error of each parked delivery, by row ID and destination number."""
        with self.tables.lock:
            return {
                (key.id, key.destination_no): (row.state, row.attempts, row.error)
                for key, row in self.tables.parked.items()
            }

"""An outbox in memory: what the tables hold, and the transactions that write to it. Nothing durable, one process.

:class:`.memory_ordered.MemoryStore` works on it; together they are the executable specification of
:class:`..ports.Store`, which tests hold the databases to.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final, Literal, NamedTuple

from pillarbox.clock import Clock, SystemClock
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.events.partitions import PARTITIONS, hash_of, key_hash_of, partition_of
from pillarbox.relay.store import EVERY_KEY, DeliveryKey, OrderingKey

NEVER: Final = datetime(1970, 1, 1, tzinfo=UTC)

Mode = Literal["backoff", "dead", "outage", "drain"]


@dataclass(slots=True)
class ReadyRow:
    """A row of outbox_ready."""

    key_hash: int
    attempts: int = 0
    claims: int = 0


@dataclass(slots=True)
class ParkedRow:
    """A row of outbox_parked; ``due_at`` is None for HELD and DEAD."""

    ordering_key: OrderingKey
    state: str
    due_at: datetime | None
    attempts: int
    error: str
    claims: int = 0


@dataclass(slots=True)
class HoldRow:
    """A row of outbox_hold."""

    mode: Mode
    head_id: int
    due_at: datetime | None
    destination: str
    reason: str


@dataclass(slots=True)
class PartitionRow:
    """A row of outbox_partition; ``lease`` in seconds: an end further away than this is impossible."""

    owner: str = ""
    token: int = 0
    nonce: int = 0
    leased_until: datetime = NEVER
    lease: float = 0.0
    low_watermark: int = 0
    in_flight_max_id: int = 0
    recovery_max_id: int = 0
    crashes: int = 0

    def is_free(self, now: datetime) -> bool:
        """Released, expired, or with an end that no lease can have (a clock was set back, a hand wrote it)."""
        return not self.owner or self.leased_until <= now or self.leased_until > now + timedelta(seconds=self.lease)


class MemoryReceipt(NamedTuple):
    """What was sent, by whom, under which token, and to where."""

    relay: str
    token: int
    partition: int | None
    offset: int | None


@dataclass(slots=True)
class Tables:
    """All rows, and the lock that makes a transaction of whatever is done while it is held."""

    lock: threading.RLock = field(default_factory=threading.RLock)
    ids: itertools.count[int] = field(default_factory=lambda: itertools.count(1))
    nonces: itertools.count[int] = field(default_factory=lambda: itertools.count(1))
    events: dict[int, tuple[Message, ...]] = field(default_factory=dict)
    ready: dict[DeliveryKey, ReadyRow] = field(default_factory=dict)
    parked: dict[DeliveryKey, ParkedRow] = field(default_factory=dict)
    holds: dict[OrderingKey, HoldRow] = field(default_factory=dict)
    partitions: dict[int, PartitionRow] = field(default_factory=dict)
    relays: dict[str, datetime] = field(default_factory=dict)  # until when each counts as living
    receipts: dict[DeliveryKey, MemoryReceipt] = field(default_factory=dict)
    open: dict[str, int] = field(default_factory=dict)  # transactions that drew ids and have not ended

    def hold_on(self, ordering_key: OrderingKey) -> HoldRow | None:
        """The hold of a key: its own, or that of its whole destination."""
        return self.holds.get(ordering_key) or self.holds.get(ordering_key._replace(key_hash=EVERY_KEY))

    def waiting(self, ordering_key: OrderingKey) -> list[tuple[DeliveryKey, ParkedRow]]:
        """What is parked under a hold as HELD or RETRY; under EVERY_KEY, of keys that have no hold of their own."""
        found = [(key, row) for key, row in self.parked.items() if row.state in ("HELD", "RETRY")]
        if ordering_key.key_hash != EVERY_KEY:
            return sorted(((k, r) for k, r in found if r.ordering_key == ordering_key), key=lambda one: one[0])
        mine = [
            (k, r)
            for k, r in found
            if r.ordering_key._replace(key_hash=EVERY_KEY) == ordering_key and r.ordering_key not in self.holds
        ]
        return sorted(mine, key=lambda one: (one[1].ordering_key.key_hash, one[0]))

    def due(self, partition_nos: Collection[int], now: datetime) -> list[tuple[DeliveryKey, ParkedRow]]:
        """What may leave the parked table now, the longest due first: nothing holds it."""
        found = [
            (row.due_at, key, row)
            for key, row in self.parked.items()
            if key.partition_no in partition_nos and row.state in ("RETRY", "SCHEDULED")
            if row.due_at is not None and row.due_at <= now and self.hold_on(row.ordering_key) is None
        ]
        return [(key, row) for _, key, row in sorted(found, key=lambda one: one[:2])]

    def message(self, key: DeliveryKey) -> Message | None:
        """The message of a work row; None for an orphan."""
        messages = self.events.get(key.id, ())
        return messages[key.destination_no] if key.destination_no < len(messages) else None


class MemoryTransaction:
    """A writer's transaction: ids are drawn by ``add``, seen by others after ``commit``."""

    def __init__(self, tables: Tables, clock: Clock, partitions: int, name: str) -> None:
        self.name = name
        self._tables = tables
        self._clock = clock
        self._partitions = partitions
        self._written: list[tuple[int, tuple[Message, ...], float | None, bool]] = []

    def add(
        self,
        messages: Sequence[Message],
        more: Sequence[Destination] = (),
        *,
        available_in: float | None = None,
        ordered: bool = True,
    ) -> list[int]:
        """Write events for their own destination and ``more``; returns their row ids."""
        with self._tables.lock:
            numbers = [next(self._tables.ids) for _ in messages]
            if numbers:
                self._tables.open[self.name] = numbers[0]
        for number, message in zip(numbers, messages, strict=True):
            others = (message._replace(destination=one.name, routing_key=one.routing_key) for one in more)
            self._written.append((number, (message, *others), available_in, ordered))
        return numbers

    def commit(self) -> None:
        """Let others see it."""
        with self._tables.lock:
            for written in self._written:
                self._insert(*written)
            self.rollback()

    def rollback(self) -> None:
        """Forget it; its ids are not used again."""
        with self._tables.lock:
            self._written = []
            self._tables.open.pop(self.name, None)

    def _insert(self, number: int, messages: tuple[Message, ...], available_in: float | None, ordered: bool) -> None:
        first = messages[0]
        key_hash = key_hash_of(first.key, first.event_id, ordered=ordered)
        partition_no = partition_of(key_hash, self._partitions)
        self._tables.events[number] = messages
        for destination_no, message in enumerate(messages):
            key = DeliveryKey(partition_no, number, destination_no)
            if available_in is None:
                self._tables.ready[key] = ReadyRow(key_hash)
                continue
            ordering_key = OrderingKey(partition_no, key_hash, hash_of(message.destination))
            due_at = self._clock.now() + timedelta(seconds=available_in)
            self._tables.parked[key] = ParkedRow(ordering_key, "SCHEDULED", due_at, 0, "")


class MemoryOutbox:
    """The shared state that stores of relays work on. Safe between threads.

    >>> made = datetime(2026, 1, 1, tzinfo=UTC)
    >>> outbox = MemoryOutbox()
    >>> outbox.add([Message("id-1", "t", 1, None, None, "k", made, None, "text/plain", b"x", "orders", None)])
    [1]
    >>> outbox.states()
    {(1, 0): 'PENDING'}
    """

    def __init__(self, clock: Clock | None = None, *, partitions: int = PARTITIONS) -> None:
        self.clock = clock or SystemClock()
        self.partitions = partitions
        self.tables = Tables()
        self._names = itertools.count(1)
        for number in range(partitions):
            self.tables.partitions[number] = PartitionRow()

    # Writing ------------------------------------------------------------------------------------------------------

    def begin(self) -> MemoryTransaction:
        """A transaction that stays open until its ``commit`` or ``rollback``."""
        return MemoryTransaction(self.tables, self.clock, self.partitions, f"writer-{next(self._names)}")

    @contextmanager
    def transaction(self) -> Iterator[MemoryTransaction]:
        """Committed at the end of the block, rolled back when that raises."""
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
        more: Sequence[Destination] = (),
        *,
        available_in: float | None = None,
        ordered: bool = True,
    ) -> list[int]:
        """Commit events; returns their row ids. ``available_in`` seconds from now they may go."""
        with self.transaction() as transaction:
            return transaction.add(messages, more, available_in=available_in, ordered=ordered)

    def forget_event(self, number: int) -> None:
        """Delete the event but not its work rows: they are orphans then."""
        with self.tables.lock:
            del self.tables.events[number]

    # An operator's hand -------------------------------------------------------------------------------------------

    def replay(self, number: int, destination_no: int = 0) -> None:
        """Let a dead event go again, attempts from zero: due now, and if it is the head of a hold, that drains."""
        with self.tables.lock:
            _, row = self._dead(number, destination_no)
            row.state, row.due_at, row.attempts, row.claims = "RETRY", self.clock.now(), 0, 0
            self._go_on(row.ordering_key, number)

    def discard(self, number: int, destination_no: int = 0) -> None:
        """Give a dead event up for good; a hold on its key drains then."""
        with self.tables.lock:
            _, row = self._dead(number, destination_no)
            row.state = "DISCARDED"
            self._go_on(row.ordering_key, number)

    def drain(self, ordering_key: OrderingKey) -> None:
        """Let what waits under a hold go, whatever happened to its head."""
        with self.tables.lock:
            self.tables.holds[ordering_key].mode = "drain"

    def _go_on(self, ordering_key: OrderingKey, head_id: int) -> None:
        hold = self.tables.hold_on(ordering_key)
        if hold is not None and hold.head_id == head_id:
            hold.mode, hold.due_at = "drain", None

    def _dead(self, number: int, destination_no: int) -> tuple[DeliveryKey, ParkedRow]:
        return next(
            (key, row)
            for key, row in self.tables.parked.items()
            if (key.id, key.destination_no, row.state) == (number, destination_no, "DEAD")
        )

    # Looking ------------------------------------------------------------------------------------------------------

    def states(self) -> dict[tuple[int, int], str]:
        """The state of each (event row id, destination): PENDING, SENT, or what it is parked as."""
        with self.tables.lock:
            found = {(key.id, key.destination_no): "SENT" for key in self.tables.receipts}
            found |= {(key.id, key.destination_no): row.state for key, row in self.tables.parked.items()}
            return found | {(key.id, key.destination_no): "PENDING" for key in self.tables.ready}

    def receipts(self) -> dict[tuple[int, int], MemoryReceipt]:
        """All receipts, by event row id and destination."""
        with self.tables.lock:
            return {(key.id, key.destination_no): receipt for key, receipt in self.tables.receipts.items()}

    def parked(self) -> dict[tuple[int, int], tuple[str, int, str]]:
        """State, attempts and error of all parked rows, by event row id and destination."""
        with self.tables.lock:
            return {
                (k.id, k.destination_no): (row.state, row.attempts, row.error) for k, row in self.tables.parked.items()
            }

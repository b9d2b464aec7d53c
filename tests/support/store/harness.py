"""The interface that the store suite requires, and helpers that drive a store without running a relay."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice
from typing import Any, Literal, NamedTuple, Protocol
from uuid import uuid4

import pytest

from pillarbox.core.relay.store import (
    Delivery,
    DeliveryKey,
    Hold,
    Lease,
    OrderingKey,
    Parked,
    Partition,
    Progress,
    Sent,
    SentParked,
    Settlement,
    SettleResult,
    Span,
    Store,
)
from pillarbox.events.codec import JSON
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.events.partitions import hash_of, partition_of

PARTITIONS = 16

LONGER_THAN_A_LEASE = 61
"""Seconds after which the 60-second leases and registrations of these tests have expired."""

MAX_BYTES = 10**6
"""A byte limit for reads that is too high to affect the result."""


class StoreCapabilities(NamedTuple):
    """The optional features that a store under test supports. Tests that need a missing feature are skipped.

    Attributes:
        can_fail_receipts: `StoreUnderTest.broken_receipts()` is implemented.
        sees_open_writers: A writer can keep a transaction open while the relay runs its own.
        skips_locked: An acquisition skips partitions that another relay has locked, instead of waiting for them.
    """

    can_fail_receipts: bool = True
    sees_open_writers: bool = True
    skips_locked: bool = False


class StoredReceipt(NamedTuple):
    """A stored receipt: the relay and fencing token that settled a delivery, and its position in the broker."""

    relay: str
    token: int
    partition: int | None
    offset: int | None


class OpenTransaction(Protocol):
    """A writer's transaction that stays open until the test ends it."""

    def add(self, messages: Sequence[Message]) -> list[int]:
        """Insert events and return their row IDs."""
        ...

    def commit(self) -> None: ...

    def rollback(self) -> None: ...


class StoreUnderTest(Protocol):
    """An empty outbox with 16 partitions, and direct access to its rows. Implement this protocol for your store."""

    capabilities: StoreCapabilities

    def store(self, relay_id: str, *, lease: float = 60.0) -> Store:
        """Return a new store on this outbox for the given relay, without registering the relay."""
        ...

    def add(self, messages: Sequence[Message], more: Sequence[Destination] = ()) -> list[int]:
        """Commit events and return their row IDs in order.

        Each event is addressed to its own destination and to the additional destinations in `more`.
        """
        ...

    def schedule(self, message: Message, seconds: float) -> int:
        """Commit an event that becomes due in `seconds`, and return its row ID."""
        ...

    def begin(self) -> OpenTransaction:
        """Begin a writer's transaction."""
        ...

    def states(self) -> dict[tuple[int, int], str]:
        """Return each delivery's state by (row ID, destination number): PENDING, SENT or its parked state."""
        ...

    def receipts(self) -> dict[tuple[int, int], StoredReceipt]:
        """Return the receipts by (row ID, destination number)."""
        ...

    def parked(self) -> dict[tuple[int, int], tuple[str, int, str]]:
        """Return the state, attempts and error of each parked row by (row ID, destination number)."""
        ...

    def advance_time(self, seconds: float) -> None:
        """Make leases, registrations and due times `seconds` older, by editing their timestamps or by sleeping."""
        ...

    def delete_event_row(self, number: int) -> None:
        """Delete the event whose row ID is `number`, but keep its ready and parked rows."""
        ...

    def delete_ready_row(self, key: DeliveryKey) -> None:
        """Delete a ready row, bypassing the store."""
        ...

    def restore_ready_row(self, delivery: Delivery) -> None:
        """Insert the ready row of a sent delivery again, as an operator might do by hand."""
        ...

    def edit_partition(self, number: int, **columns: int) -> None:
        """Set a partition's `low_watermark`, `in_flight_max_id`, `recovery_max_id` or `crashes` directly.

        `pillarbox.core.relay.store.Progress` and `Partition` describe these columns.
        """
        ...

    def set_lease_duration(self, number: int, seconds: float) -> None:
        """Make a partition's lease expire in `seconds`, bypassing the store."""
        ...

    def delete_partition_rows(self) -> None:
        """Delete all rows of the partition table."""
        ...

    def set_mode(self, ordering_key: OrderingKey, mode: str) -> None:
        """Change the mode of a hold, as an operator's command does."""
        ...

    def acquiring(self, relay_id: str, numbers: Sequence[int]) -> AbstractContextManager[Sequence[int]]:
        """Acquire partitions for a relay and yield their numbers. That stays uncommitted until the block ends."""
        ...

    def broken_receipts(self) -> AbstractContextManager[None]:
        """Make every attempt to write a receipt fail until the block ends."""
        ...


@dataclass(slots=True)
class StoreHarness:
    """The outbox for one store test."""

    under_test: StoreUnderTest

    def add(self, count: int = 1, **changes: Any) -> list[int]:
        """Commit `count` events and return their row IDs. Each has a different key, unless `changes` sets one."""
        return self.under_test.add([event(**({"key": f"key-{n}"} | changes)) for n in range(count)])

    def add_to_partitions(self, *partition_nos: int) -> list[int]:
        """Commit one event in each of these partitions, and return the row IDs."""
        return self.under_test.add([event(key=keys_in_partition(number, 1)[0]) for number in partition_nos])

    def relay(self, relay_id: str = "a", *, lease: float = 60.0) -> ManualRelay:
        """Return a registered relay that owns no partitions yet."""
        store = self.under_test.store(relay_id, lease=lease)
        store.register(lease)
        return ManualRelay(store, lease)

    def states(self) -> list[str]:
        """Return the states of all deliveries, ordered by row ID and destination number."""
        states = self.under_test.states()
        return [states[key] for key in sorted(states)]


class ManualRelay:
    """A relay without a loop or a broker: the test calls each step itself.

    Tests of other features can use it to mark events as sent, dead or waiting for a retry:

        relay = ManualRelay(store).enter()
        relay.settle(sent=relay.read())
        relay.settle(parked=[park(delivery, "DEAD") for delivery in relay.read()])
        relay.leave()
    """

    def __init__(self, store: Store, lease: float = 60.0) -> None:
        self.store = store
        self.lease_seconds = lease
        self.owned: dict[int, Partition] = {}

    def enter(self) -> ManualRelay:
        """Register the relay and acquire all free partitions."""
        self.store.register(self.lease_seconds)
        self.acquire()
        return self

    def leave(self) -> None:
        """Release all partitions and deregister, so that other relays can acquire them immediately."""
        self.store.release(self.progress(self.owned))
        self.store.deregister()
        self.owned.clear()

    def acquire(self, numbers: Sequence[int] = range(PARTITIONS)) -> list[Partition]:
        """Acquire each of the given partitions that is free, and return the acquired ones."""
        acquired = list(self.store.acquire(list(numbers)))
        self.owned.update((partition.lease.partition_no, partition) for partition in acquired)
        return acquired

    def lease(self, number: int) -> Lease:
        """Return the lease of an acquired partition."""
        return self.owned[number].lease

    @property
    def leases(self) -> list[Lease]:
        """The leases of all acquired partitions."""
        return [partition.lease for partition in self.owned.values()]

    def read(self, *, held: Collection[int] = ()) -> list[Delivery]:
        """Return all ready deliveries in the acquired partitions, reading from the store as often as necessary."""
        last_read_ids = dict.fromkeys(sorted(self.owned), 0)
        deliveries: list[Delivery] = []
        more = True
        while more:
            reading = self.store.read([Span(*position) for position in last_read_ids.items()], 10_000, 10**8, held)
            deliveries += reading.deliveries
            last_read_ids.update((delivery.key.partition_no, delivery.key.id) for delivery in reading.deliveries)
            more = reading.more and bool(reading.deliveries)

        return deliveries

    def hold_modes(self) -> dict[OrderingKey, str]:
        """Return the mode of each hold in the outbox."""
        return {hold.ordering_key: hold.mode for hold in self.store.holds(range(PARTITIONS), drain_only=False)}

    def progress(self, numbers: Collection[int], low_watermark: int = 0, in_flight_max_id: int = 0) -> list[Progress]:
        """Build each partition's progress record. By default, reads start at the first row and nothing is in flight."""
        return [Progress(self.lease(number), low_watermark, in_flight_max_id, 0, 0) for number in sorted(set(numbers))]

    def settle(
        self,
        *,
        sent: Sequence[Delivery] = (),
        parked: Sequence[Parked] = (),
        sent_parked: Sequence[Delivery] = (),
        parked_again: Sequence[Parked] = (),
        holds: Sequence[Hold] = (),
        freed: Sequence[OrderingKey] = (),
    ) -> SettleResult:
        """Record the results (see `Settlement`). In each receipt, the partition is 1 and the offset is the row ID."""
        return self.store.settle(
            self.settlement(
                sent=sent, parked=parked, sent_parked=sent_parked, parked_again=parked_again, holds=holds, freed=freed
            )
        )

    def settlement(
        self,
        *,
        sent: Sequence[Delivery] = (),
        parked: Sequence[Parked] = (),
        sent_parked: Sequence[Delivery] = (),
        parked_again: Sequence[Parked] = (),
        holds: Sequence[Hold] = (),
        freed: Sequence[OrderingKey] = (),
    ) -> Settlement:
        """Build a settlement that includes the progress of every partition that it affects."""
        keys = [row.key for row in (*sent, *sent_parked)] + [row.key for row in (*parked, *parked_again)]
        numbers = {key.partition_no for key in keys}
        numbers |= {hold.ordering_key.partition_no for hold in holds} | {key.partition_no for key in freed}
        return Settlement(
            self.progress(numbers),
            [Sent(delivery.key, 1, delivery.key.id) for delivery in sent],
            parked,
            [SentParked(delivery.key, delivery.key_hash, 1, delivery.key.id) for delivery in sent_parked],
            parked_again,
            holds,
            freed,
        )


def event(**changes: Any) -> Message:
    """Build a message with a key and an aggregate. `changes` override its fields."""
    base = Message(
        event_id=str(uuid4()),
        event_type="thing.happened",
        schema_version=3,
        aggregate_type="thing",
        aggregate_id="7",
        key="7",
        occurred_at=datetime(2026, 1, 2, 3, 4, 5, 678000, tzinfo=UTC),
        headers=None,
        content_type=JSON,
        payload=b'{"n":1}',
        destination="things",
        routing_key=None,
    )
    return base._replace(**changes)


def keys_in_partition(partition_no: int, count: int) -> list[str]:
    """Return `count` event keys that belong to a partition."""
    keys = (f"key-{n}" for n in range(10_000))
    return list(islice((key for key in keys if partition_of(hash_of(key)) == partition_no), count))


def require_capability(capability: bool, name: str) -> None:
    """Skip the test if the store does not declare the capability."""
    if not capability:
        pytest.skip(f"this store does not declare {name}")


def ordering_key_of(delivery: Delivery) -> OrderingKey:
    return OrderingKey(delivery.key.partition_no, delivery.key_hash, hash_of(delivery.message.destination))


def park(
    delivery: Delivery, state: Literal["RETRY", "HELD", "DEAD"], due_in: float | None = None, error: str = "no"
) -> Parked:
    """Build the parked row for a delivery. RETRY and DEAD count as an attempt, but HELD does not."""
    return Parked(delivery.key, ordering_key_of(delivery), state, due_in, delivery.attempts + (state != "HELD"), error)


def hold_on(
    delivery: Delivery,
    mode: Literal["backoff", "dead", "outage", "drain"],
    due_in: float | None = None,
    key_hash: int | None = None,
) -> Hold:
    """Build the hold for a failed delivery. See `Hold` for the modes. Pass `key_hash` to block a different key."""
    ordering_key = ordering_key_of(delivery)
    ordering_key = ordering_key if key_hash is None else ordering_key._replace(key_hash=key_hash)
    return Hold(ordering_key, mode, delivery.key.id, due_in, delivery.message.destination, "it failed")

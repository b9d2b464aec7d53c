"""What the store's suite needs: relays on one outbox, and a hand on its insides."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal, NamedTuple, Protocol
from uuid import uuid4

import pytest

from pillarbox.events.codec import JSON
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.events.partitions import hash_of
from pillarbox.relay.store import (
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

PARTITIONS = 16


class StoreCapabilities(NamedTuple):
    """What a store can be asked to show. A test that needs what is missing is skipped, naming it."""

    can_break: bool = True  # the writing of receipts can be made to fail
    sees_open_writers: bool = True  # a transaction can be open beside the relay's own
    skips_locked: bool = False  # a claim passes over what another one has locked, and does not wait for it


class StoredReceipt(NamedTuple):
    """A receipt as it is stored."""

    relay: str
    token: int
    partition: int | None
    offset: int | None


class OpenTransaction(Protocol):
    """A writer's transaction that stays open."""

    def add(self, messages: Sequence[Message]) -> list[int]:
        """Write events; returns their row ids."""
        ...

    def commit(self) -> None:
        """Let others see them."""
        ...

    def rollback(self) -> None:
        """Forget them."""
        ...


class StoreUnderTest(Protocol):
    """The store's side of the suite: one empty outbox of 16 partitions. Implement it once for your store."""

    capabilities: StoreCapabilities

    def store(self, relay_id: str, *, lease: float = 60.0) -> Store:
        """A store of its own for this relay, on the same outbox; not entered yet."""
        ...

    def add(self, messages: Sequence[Message], more: Sequence[Destination] = ()) -> list[int]:
        """Commit events, each for its own destination and for ``more``; returns their row ids in order."""
        ...

    def schedule(self, message: Message, seconds: float) -> int:
        """Commit an event that may go in so many seconds."""
        ...

    def begin(self) -> OpenTransaction:
        """A writer's transaction."""
        ...

    def states(self) -> dict[tuple[int, int], str]:
        """PENDING, SENT, or what it is parked as, for each (row id, destination number)."""
        ...

    def receipts(self) -> dict[tuple[int, int], StoredReceipt]:
        """The receipts by (row id, destination number)."""
        ...

    def parked(self) -> dict[tuple[int, int], tuple[str, int, str]]:
        """State, attempts and error of parked rows by (row id, destination number)."""
        ...

    def pass_time(self, seconds: float) -> None:
        """Make leases, registrations and due times older by so much; waiting is a way, too."""
        ...

    def lose_event(self, number: int) -> None:
        """Delete the event with this row id, but not its work rows."""
        ...

    def lose_work(self, key: DeliveryKey) -> None:
        """Delete a ready row by hand."""
        ...

    def ready_again(self, delivery: Delivery) -> None:
        """Put the work row of a sent delivery back, as an operator's hand might."""
        ...

    def edit_partition(self, number: int, **columns: int) -> None:
        """Write low_watermark, in_flight_max_id, recovery_max_id or crashes of a partition by hand."""
        ...

    def lease_for(self, number: int, seconds: float) -> None:
        """Write by hand that a partition is leased for so long."""
        ...

    def empty_partitions(self) -> None:
        """Delete all rows of the partition table."""
        ...

    def set_mode(self, ordering_key: OrderingKey, mode: str) -> None:
        """What an operator does: another mode for a hold."""
        ...

    def claiming(self, relay_id: str, numbers: Sequence[int]) -> AbstractContextManager[Sequence[int]]:
        """Inside the block, this relay's claim of partitions is not committed yet; gives what it takes."""
        ...

    def broken_receipts(self) -> AbstractContextManager[None]:
        """Inside the block, writing a receipt fails."""
        ...


@dataclass(slots=True)
class StoreHarness:
    """One test's outbox."""

    under_test: StoreUnderTest

    def add(self, count: int = 1, **changes: Any) -> list[int]:
        """Commit ``count`` events with keys of their own."""
        return self.under_test.add([event(**({"key": f"key-{n}"} | changes)) for n in range(count)])

    def relay(self, relay_id: str = "a", *, lease: float = 60.0) -> Owner:
        """A relay that has entered."""
        store = self.under_test.store(relay_id, lease=lease)
        store.register(lease)
        return Owner(store, lease)

    def states(self) -> list[str]:
        """The states of all deliveries, by row id and destination."""
        found = self.under_test.states()
        return [found[place] for place in sorted(found)]


class Owner:
    """A relay without its loop: the store of one, and the partitions that it owns.

    To get events sent, given up or retried in a test of something else::

        relay = Owner(store).enter()
        relay.settle(sent=relay.read())
        relay.settle(parked=[park(one, "DEAD") for one in relay.read()])
        relay.leave()
    """

    def __init__(self, store: Store, lease: float = 60.0) -> None:
        self.store = store
        self.seconds = lease
        self.owned: dict[int, Partition] = {}

    def enter(self) -> Owner:
        """Register, and take all partitions that are free."""
        self.store.register(self.seconds)
        self.acquire()
        return self

    def leave(self) -> None:
        """Give everything up, for others to take at once."""
        self.store.release(self.progress(self.owned))
        self.store.deregister()
        self.owned.clear()

    def acquire(self, numbers: Sequence[int] = range(PARTITIONS)) -> list[Partition]:
        """Take what is free."""
        found = list(self.store.acquire(list(numbers)))
        self.owned.update((one.lease.partition_no, one) for one in found)
        return found

    def lease(self, number: int) -> Lease:
        """Of a partition that was acquired."""
        return self.owned[number].lease

    @property
    def leases(self) -> list[Lease]:
        """Of all that was acquired."""
        return [one.lease for one in self.owned.values()]

    def read(self, *, held: Collection[int] = ()) -> list[Delivery]:
        """Read all that is ready in the partitions owned; a store may need several readings for that."""
        after = dict.fromkeys(sorted(self.owned), 0)
        found: list[Delivery] = []
        more = True
        while more:
            reading = self.store.read([Span(*one) for one in after.items()], 10_000, 10**8, held)
            found += reading.deliveries
            after.update((one.key.partition_no, one.key.id) for one in reading.deliveries)
            more = reading.more and bool(reading.deliveries)
        return found

    def progress(self, numbers: Collection[int], low_watermark: int = 0, in_flight_max_id: int = 0) -> list[Progress]:
        """For these partitions."""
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
        """Settle; confirmed ones at partition 1 and offsets equal to their row ids."""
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
        """With the progress of all partitions that it names."""
        keys = [one.key for one in (*sent, *sent_parked)] + [one.key for one in (*parked, *parked_again)]
        numbers = {key.partition_no for key in keys}
        numbers |= {one.ordering_key.partition_no for one in holds} | {one.partition_no for one in freed}
        return Settlement(
            self.progress(numbers),
            [Sent(one.key, 1, one.key.id) for one in sent],
            parked,
            [SentParked(one.key, one.key_hash, 1, one.key.id) for one in sent_parked],
            parked_again,
            holds,
            freed,
        )


def event(**changes: Any) -> Message:
    """A message with everything in it; ``changes`` replace fields."""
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


def needs(capability: bool, name: str) -> None:
    """Skip, naming what the store does not declare."""
    if not capability:
        pytest.skip(f"this store does not declare {name}")


def ordering_key_of(delivery: Delivery) -> OrderingKey:
    """What the delivery must stay in order with."""
    return OrderingKey(delivery.key.partition_no, delivery.key_hash, hash_of(delivery.message.destination))


def park(
    delivery: Delivery, state: Literal["RETRY", "HELD", "DEAD"], due_in: float | None = None, error: str = "no"
) -> Parked:
    """One more failed attempt, or a later event of a key that is held."""
    return Parked(delivery.key, ordering_key_of(delivery), state, due_in, delivery.attempts + (state != "HELD"), error)


def hold_on(
    delivery: Delivery,
    mode: Literal["backoff", "dead", "outage", "drain"],
    due_in: float | None = None,
    key_hash: int | None = None,
) -> Hold:
    """A hold with this delivery as its head; ``key_hash`` for another key than its own."""
    ordering_key = ordering_key_of(delivery)
    ordering_key = ordering_key if key_hash is None else ordering_key._replace(key_hash=key_hash)
    return Hold(ordering_key, mode, delivery.key.id, due_in, delivery.message.destination, "it failed")

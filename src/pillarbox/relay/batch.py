"""A batch: what is read, sent and settled together. At most one of each partition is under way."""

from __future__ import annotations

from abc import abstractmethod
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, TypeVar

from pillarbox.brokers.publishing import Outcome
from pillarbox.events.message import Message
from pillarbox.events.partitions import is_ordered
from pillarbox.relay.partitions import OrderingKeys, OwnedPartition
from pillarbox.relay.store import Delivery, DeliveryKey, Hold, OrderingKey, OrphanDelivery, Parked, ReadResult, Sent


@dataclass(slots=True)
class Batch:
    """``send`` in the order of reading; ``parked`` is what leaves the queue without being sent.

    A fresh batch comes from the ready table: ``read_to`` says up to which id each of its partitions was read, with
    nothing left out (the partition's ``passed`` mark at that time where everything was read). A drain comes from the
    parked table: ``draining`` has its holds, and whether more is parked under each than was read.
    """

    owned: Mapping[int, OwnedPartition]
    send: Sequence[Delivery]
    parked: list[Parked] = field(default_factory=list)
    read_to: Mapping[int, int] = field(default_factory=dict)
    draining: Mapping[OrderingKey, bool] | None = None
    bytes: int = 0
    holds: list[Hold] = field(default_factory=list)

    def give_up(self, delivery: Delivery, ordering_key: OrderingKey, reason: str, *, hold: bool) -> None:
        """Do not send it after all: it is dead, and with ``hold`` what follows it in its key waits."""
        self.send = [one for one in self.send if one.key != delivery.key]
        self.parked.append(Parked(delivery.key, ordering_key, "DEAD", None, delivery.attempts, reason))
        if hold and is_ordered(delivery.message.key, delivery.key_hash):
            destination = delivery.message.destination
            self.holds.append(Hold(ordering_key, "dead", delivery.key.id, None, destination, reason))

    def add(self, other: Batch) -> None:
        """Take over all that is in ``other``, a fresh batch of other partitions."""
        self.owned = {**self.owned, **other.owned}
        self.send = [*self.send, *other.send] if self.send else other.send
        self.parked += other.parked
        self.read_to = {**self.read_to, **other.read_to}
        self.bytes += other.bytes

    def drop(self, number: int) -> None:
        """Forget all that concerns this partition: it is another relay's."""
        self.owned = {n: one for n, one in self.owned.items() if n != number}
        self.send = [one for one in self.send if one.key.partition_no != number]
        self.parked = [one for one in self.parked if one.key.partition_no != number]
        self.holds = [one for one in self.holds if one.ordering_key.partition_no != number]
        if self.draining is not None:
            self.draining = {
                ordering_key: more
                for ordering_key, more in self.draining.items()
                if ordering_key.partition_no != number
            }

    @property
    def given_up(self) -> set[OrderingKey]:
        """Keys whose head it gave up: they are held anew, and neither free nor to be drained."""
        return {hold.ordering_key for hold in self.holds}

    @property
    def is_drain(self) -> bool:
        """True when its events are parked ones."""
        return self.draining is not None

    def highest(self) -> dict[int, int]:
        """The highest id that it sends, by partition."""
        return {number: max(rows) for number, rows in ids_of(self.send).items()}


class NeedsPayload(Exception):
    """The key is held, but not for this delivery's destination: it was read without payload, and has to be sent."""


def fresh(
    reading: ReadResult, read: Mapping[int, OwnedPartition], ordering_keys: OrderingKeys, held_hashes: frozenset[int]
) -> Batch:
    """Sort what was read of the partitions ``read``, in order: what may go now, and what waits behind a hold.

    ``held_hashes`` were read without payload. Raises NeedsPayload.
    """
    ids = ids_in(reading)
    owned = {number: read[number] for number in ids}
    parked = [orphan(one) for one in reading.orphans]
    send: Sequence[Delivery]
    if any(one.holds for one in owned.values()):
        send, held = _without_held(reading.deliveries, owned, ordering_keys, held_hashes)
        parked += held
    else:
        send = reading.deliveries
    size = sum([len(message.payload) for message in messages_of(send)])
    return Batch(owned, send, parked, _read_to(ids, read, more=reading.more), None, size)


def ids_in(reading: ReadResult) -> Mapping[int, Sequence[int]]:
    """Of its deliveries and orphans, by partition."""
    return ids_of([*reading.deliveries, *reading.orphans] if reading.orphans else reading.deliveries)


ORPHAN = "orphan: the event row is missing (deleted by hand?); there is nothing to send"


def orphan(work: OrphanDelivery, destination_hash: int = 0) -> Parked:
    """Work without its event is dead. Nothing waits for it: there is nothing that could come before the others."""
    return Parked(
        work.key,
        OrderingKey(work.key.partition_no, work.key_hash, destination_hash),
        "DEAD",
        None,
        work.attempts,
        ORPHAN,
    )


def _without_held(
    deliveries: Sequence[Delivery],
    owned: Mapping[int, OwnedPartition],
    ordering_keys: OrderingKeys,
    held_hashes: frozenset[int],
) -> tuple[list[Delivery], list[Parked]]:
    send: list[Delivery] = []
    held: list[Parked] = []
    for delivery in deliveries:
        holds = owned[delivery.key.partition_no].holds
        ordering_key = ordering_keys.of(delivery)
        hold = holds.over(ordering_key) if holds else None
        if hold is not None:
            held.append(Parked(delivery.key, ordering_key, "HELD", None, delivery.attempts, behind(hold.head_id)))
        elif delivery.key_hash in held_hashes:
            raise NeedsPayload
        else:
            send.append(delivery)
    return send, held


def behind(head_id: int) -> str:
    """The reason of an event that waits for an earlier one."""
    return f"held: behind event row {head_id} of its key"


def _read_to(ids: Mapping[int, Sequence[int]], read: Mapping[int, OwnedPartition], *, more: bool) -> dict[int, int]:
    """A reading goes by partition number, so those before the last row's were read to their end."""
    if not more:
        return {number: one.passed for number, one in read.items()}
    last = max(ids)
    found = {number: one.passed for number, one in read.items() if number < last}
    # The other destinations of the last event may have been cut off.
    found[last] = min(read[last].passed, max(ids[last]) - 1)
    return found


# JOINED Deliveries and their confirmations, column by column.
# JOINED
# JOINED A batch that is read from memory and confirmed whole needs no object for each of its events: making them, walking over
# JOINED them and freeing them was a fifth of a relay's work. Whoever asks for rows all the same gets them, made once.
T = TypeVar("T")

_new: Any = tuple.__new__  # quicker than the constructors of named tuples


class _Rows(Sequence[T]):
    @abstractmethod
    def _make(self) -> list[T]: ...

    @cached_property
    def _rows(self) -> list[T]:
        return self._make()

    def __getitem__(self, index: Any) -> Any:
        return self._rows[index]

    def __iter__(self) -> Iterator[T]:
        return iter(self._rows)

    def __eq__(self, other: object) -> bool:
        return self._rows == other


@dataclass(frozen=True, eq=False)
class Columns(_Rows[Delivery]):
    """``ids`` by partition, none empty. As rows: first attempts, at the first destination of each event."""

    ids: Mapping[int, Sequence[int]]
    key_hashes: Sequence[int]
    messages: Sequence[Message]

    def __len__(self) -> int:
        return len(self.messages)

    def _make(self) -> list[Delivery]:
        keys = [_new(DeliveryKey, (number, row, 0)) for number, rows in self.ids.items() for row in rows]
        each = zip(keys, self.key_hashes, self.messages, strict=True)
        return [_new(Delivery, (key, key_hash, 0, 0, message)) for key, key_hash, message in each]


@dataclass(frozen=True, eq=False)
class AllSent(_Rows[Sent]):
    """Each of the ``outcomes`` is a Confirmed."""

    deliveries: Sequence[Delivery]
    outcomes: Sequence[Outcome]

    def __post_init__(self) -> None:
        if len(self.deliveries) != len(self.outcomes):
            raise ValueError(f"the publisher gave {len(self.outcomes)} outcomes for {len(self.deliveries)} messages")

    def __len__(self) -> int:
        return len(self.outcomes)

    def _make(self) -> list[Sent]:
        return [_new(Sent, one[:1] + outcome) for one, outcome in zip(self.deliveries, self.outcomes, strict=True)]


def messages_of(deliveries: Sequence[Delivery]) -> Sequence[Message]:
    """In their order."""
    return deliveries.messages if isinstance(deliveries, Columns) else [one.message for one in deliveries]


def key_hashes_of(deliveries: Sequence[Delivery]) -> Sequence[int]:
    """In their order."""
    return deliveries.key_hashes if isinstance(deliveries, Columns) else [one.key_hash for one in deliveries]


def ids_of(rows: Sequence[Any]) -> Mapping[int, Sequence[int]]:
    """The row ids of whatever has a DeliveryKey as its ``key``, by partition."""
    if isinstance(rows, AllSent):
        rows = rows.deliveries
    if isinstance(rows, Columns):
        return rows.ids
    found: dict[int, list[int]] = defaultdict(list)
    for one in rows:
        found[one.key.partition_no].append(one.key.id)
    return dict(found)

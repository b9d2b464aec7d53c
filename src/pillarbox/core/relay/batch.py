"""A batch: the deliveries that are read, published and recorded together."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from pillarbox.core.relay.partitions import OwnedPartition
from pillarbox.core.relay.store import Delivery, FailureCause, Hold, OrderingKey, Parked, Sent
from pillarbox.events.message import Message
from pillarbox.events.partitions import is_ordered

_new_tuple: Any = tuple.__new__  # Faster than the constructor of a named tuple.


@dataclass(slots=True)
class Batch:
    """The rows of one read, from either ``pillarbox_ready`` or ``pillarbox_parked``.

    Publishing parked rows is called draining, so a batch from `pillarbox_parked` is a *drain*.
    The rows of a drain were blocked by holds, and may now be tried again.

    Attributes:
        partitions: The partitions that the rows belong to, by number.
        deliveries: The deliveries to publish, in the order in which they were read.
        parked: The rows to move to ``pillarbox_parked`` without publishing them.
        read_up_to: For each partition, a row ID up to which the read returned every ready row. No row up to this ID
            can still be committed by an open transaction.
        draining: None unless the batch is a drain. It has one entry for each hold whose parked rows were read. The key
            is the hold's ordering key, and the value is True if more parked rows remain after this batch.
        bytes: The total size of the payloads.
        holds: The holds that `dead_letter` created to block the later events of a key.
        is_isolated: True if no other batch can be in flight together with this one.
    """

    partitions: Mapping[int, OwnedPartition]
    deliveries: Sequence[Delivery]
    parked: list[Parked] = field(default_factory=list)
    read_up_to: Mapping[int, int] = field(default_factory=dict)
    draining: Mapping[OrderingKey, bool] | None = None
    bytes: int = 0
    holds: list[Hold] = field(default_factory=list)
    is_isolated: bool = False

    @property
    def is_drain(self) -> bool:
        """True if the rows come from ``pillarbox_parked``."""
        return self.draining is not None

    @property
    def dead_lettered_keys(self) -> set[OrderingKey]:
        """The ordering keys that `dead_letter` has blocked. Their later events must not be published."""
        return {hold.ordering_key for hold in self.holds}

    def max_ids(self) -> dict[int, int]:
        """Return the highest row ID to publish in each partition."""
        return {number: max(row_ids) for number, row_ids in group_ids_by_partition(self.deliveries).items()}

    def set_busy(self, busy: bool) -> None:
        """Record whether the batch's partitions have a batch in flight."""
        for partition in self.partitions.values():
            partition.busy = busy

    def dead_letter(self, delivery: Delivery, reason: str, cause: FailureCause, *, hold: bool) -> None:
        """Make a delivery a dead letter without publishing it. If ``hold`` is True, later events of its key wait."""
        self.deliveries = [other for other in self.deliveries if other.key != delivery.key]
        self.parked.append(Parked(delivery.key, delivery.ordering_key, "DEAD", None, delivery.attempts, reason, cause))
        if hold and is_ordered(delivery.message.key, delivery.key_hash):
            destination = delivery.message.destination
            self.holds.append(Hold(delivery.ordering_key, "dead", delivery.key.id, None, destination, reason))

    def extend(self, other: Batch) -> None:
        """Add the contents of another batch, which must contain ready rows from different partitions."""
        self.partitions = {**self.partitions, **other.partitions}
        self.deliveries = [*self.deliveries, *other.deliveries] if self.deliveries else other.deliveries
        self.parked += other.parked
        self.read_up_to = {**self.read_up_to, **other.read_up_to}
        self.bytes += other.bytes

    def remove_partition(self, partition_no: int) -> None:
        """Remove everything that belongs to a partition whose lease is lost."""
        self.partitions = {number: owned for number, owned in self.partitions.items() if number != partition_no}
        self.deliveries = [delivery for delivery in self.deliveries if delivery.key.partition_no != partition_no]
        self.parked = [row for row in self.parked if row.key.partition_no != partition_no]
        self.holds = [hold for hold in self.holds if hold.ordering_key.partition_no != partition_no]
        if self.draining is not None:
            self.draining = {key: more for key, more in self.draining.items() if key.partition_no != partition_no}


def park_behind(hold: Hold, delivery: Delivery) -> Parked:
    """Return the parked row that makes a delivery wait for the failed event. `hold.head_id` is that event's row ID."""
    reason = f"held: waiting for event row {hold.head_id}, which has the same key"
    return Parked(delivery.key, delivery.ordering_key, "HELD", None, delivery.attempts, reason)


def all_sent(deliveries: Sequence[Delivery], outcomes: Sequence[Any]) -> list[Sent]:
    """Return the rows of a batch in which every outcome is ``Confirmed``, which is a partition and an offset."""
    return [_new_tuple(Sent, delivery[:1] + outcome) for delivery, outcome in zip(deliveries, outcomes, strict=True)]


def get_messages(deliveries: Sequence[Delivery]) -> Sequence[Message]:
    """Return the message of each delivery."""
    return [delivery.message for delivery in deliveries]


def get_key_hashes(deliveries: Sequence[Delivery]) -> Sequence[int]:
    """Return the key hash of each delivery."""
    return [delivery.key_hash for delivery in deliveries]


def group_ids_by_partition(rows: Sequence[Any]) -> Mapping[int, Sequence[int]]:
    """Group the row IDs by partition.

    Each row must have a `key` attribute that is a `DeliveryKey`.
    """
    ids: dict[int, list[int]] = defaultdict(list)
    for row in rows:
        ids[row.key.partition_no].append(row.key.id)
    return dict(ids)

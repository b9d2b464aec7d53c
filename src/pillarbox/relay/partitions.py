"""What a relay owns: its partitions, and what it knows of each."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from pillarbox.events.partitions import hash_of
from pillarbox.relay.holds import Holds
from pillarbox.relay.store import Delivery, DeliveryKey, Lease, OrderingKey, Partition, Progress, Span

FIRST_IDS: Final = 1_000
"""A mark below is not worth having, and a look at so few ids costs nothing."""


class OrderingKeys:
    """The ordering key of a delivery. Destinations are few, so their hashes are kept."""

    def __init__(self) -> None:
        self._hashes: dict[str, int] = {}

    def of(self, delivery: Delivery) -> OrderingKey:
        """What it must stay in order with."""
        return OrderingKey(
            delivery.key.partition_no, delivery.key_hash, self.destination_hash(delivery.message.destination)
        )

    def destination_hash(self, destination: str) -> int:
        """The destination's hash."""
        found = self._hashes.get(destination)
        if found is None:
            if len(self._hashes) > 10_000:  # destinations made up per event would fill the memory
                self._hashes.clear()
            found = self._hashes[destination] = hash_of(destination)
        return found


@dataclass(slots=True)
class OwnedPartition:
    """One partition of ours. At most one batch of it is under way (``busy``)."""

    lease: Lease
    low_watermark: int
    recovery_max_id: int
    crashes: int
    holds: Holds
    in_flight_max_id: int = 0
    settled_to: int = 0  # everything that was ever read up to here has left the queue
    passed: int = 0  # no transaction can commit anything at or below it any more; not yet read again
    busy: bool = False
    drains: int = 0  # batches of parked events since fresh ones were looked for
    leaving: bool = False
    charged: dict[DeliveryKey, int] = field(default_factory=dict)  # claims of events that this relay sends alone
    resting: bool = False  # all that is left from before the crash waits for its hold to come due
    quiet_until: float = 0.0  # before that, the relay has not lived for long enough to tell what kills it
    seen_after_crash: bool = False  # something of what was on its way at the crash is left
    sent_alone_at: float | None = None  # a suspect that would be blamed if the relay died now
    outdated: bool = False  # ids began again since the batch that is under way was read

    @property
    def number(self) -> int:
        """Its partition number."""
        return self.lease.partition_no

    @property
    def after_crash(self) -> bool:
        """True after a crash, until all that was on its way then is through, or waits."""
        return self.crashes > 0 and not self.resting

    @property
    def is_free(self) -> bool:
        """True when a batch may be taken from it."""
        return not (self.busy or self.leaving)

    def spans(self) -> list[Span]:
        """Where it is read: from its watermark on. And among the first ids: there they are when they began again."""
        if self.low_watermark <= FIRST_IDS:
            return [Span(self.number, 0)]
        return [Span(self.number, 0, FIRST_IDS), Span(self.number, self.low_watermark)]

    def begin_anew(self) -> None:
        """Its marks are of ids that are drawn a second time now."""
        self.low_watermark = self.settled_to = self.passed = 0
        self.outdated = self.busy

    def progress(self, *, in_flight_max_id: int | None = None) -> Progress:
        """Its state as the database is to have it."""
        to = self.in_flight_max_id if in_flight_max_id is None else in_flight_max_id
        return Progress(self.lease, self.low_watermark, to, self.recovery_max_id, self.crashes)


@dataclass(slots=True)
class OwnedPartitions:
    """All partitions of ours, by number."""

    by_number: dict[int, OwnedPartition] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.by_number)

    def __iter__(self) -> Iterator[OwnedPartition]:
        return iter(self.by_number.values())

    def leases(self) -> list[Lease]:
        """What the heartbeat has to renew."""
        return [one.lease for one in self]

    def add(self, partition: Partition, now: float) -> OwnedPartition:
        """A partition that was just acquired."""
        owned = OwnedPartition(
            partition.lease,
            partition.low_watermark,
            partition.recovery_max_id if partition.crashes else 0,
            partition.crashes if partition.recovery_max_id else 0,
            Holds(partition.holds, now),
            settled_to=partition.low_watermark,
            passed=partition.low_watermark,
        )
        self.by_number[owned.number] = owned
        return owned

    def lose(self, lease: Lease) -> OwnedPartition | None:
        """Forget a partition, if it is still owned under this lease."""
        owned = self.by_number.get(lease.partition_no)
        if owned is None or owned.lease != lease:
            return None
        return self.by_number.pop(lease.partition_no)

    def free(self, wanted: Callable[[OwnedPartition], bool]) -> list[OwnedPartition]:
        """Partitions from which a batch may be taken, by number."""
        return sorted((one for one in self if one.is_free and wanted(one)), key=lambda one: one.number)

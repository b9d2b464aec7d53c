"""The in-memory state of the partitions that a relay owns."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from pillarbox.core.relay.holds import Holds
from pillarbox.core.relay.store import DeliveryKey, Lease, Partition, Progress, Span
from pillarbox.events.partitions import hash_of

ALWAYS_READ_IDS: Final = 1_000
"""Rows up to this ID are always read. Finding such a row below the low watermark shows that the IDs were reset."""


@dataclass(slots=True)
class OwnedPartition:
    """A partition that this relay owns. See ``store.Partition`` for the fields that come from the database."""

    lease: Lease
    low_watermark: int
    recovery_max_id: int
    crashes: int
    holds: Holds
    in_flight_max_id: int = 0  # An upper bound on the row IDs that are being published. 0 if there are none.
    busy: bool = False  # A batch of this partition is in flight. There is never more than one.
    releasing: bool = False  # The partition will be released as soon as it is not busy.
    consecutive_drains: int = 0  # Drains (batches from pillarbox_parked) since pillarbox_ready was last read.
    interrupted_rows: int = 0  # The number of ready rows to read before other partitions (see broker_outage.py).

    # The low watermark (see watermark.py)
    settled_max_id: int = 0  # Up to this ID, every row that the relay has read is no longer in pillarbox_ready.
    next_watermark: int = 0  # No new row can appear up to this ID. It becomes low_watermark after one more read.
    reset_while_busy: bool = False  # reset_watermark() was called after the batch in flight was read.

    # Crash recovery (see crash_recovery.py). After repeated crashes, the relay publishes events one at a time, to find
    # the event that causes the crashes. Such an event is called a suspect.
    isolated_attempts: dict[DeliveryKey, int] = field(default_factory=dict)  # How many relays tried each suspect.
    isolated_at: float | None = None  # When the current suspect was published.
    recovery_paused: bool = False  # All events left to recover are blocked by holds that are not due yet.
    warmup_until: float = 0.0  # No suspect is published before this time.
    recovery_checked: bool = False  # The relay has looked for events to recover at least once.

    @property
    def number(self) -> int:
        return self.lease.partition_no

    @property
    def in_recovery(self) -> bool:
        """True after a crash, until each event that was in flight has a recorded outcome or is blocked by a hold."""
        return self.crashes > 0 and not self.recovery_paused

    @property
    def is_available(self) -> bool:
        """True if a batch may be read from this partition."""
        return not (self.busy or self.releasing)

    def spans(self) -> list[Span]:
        """Return the ID ranges to read: everything above the low watermark, and the lowest IDs."""
        if self.low_watermark <= ALWAYS_READ_IDS:
            return [Span(self.number, 0)]
        return [Span(self.number, 0, ALWAYS_READ_IDS), Span(self.number, self.low_watermark)]

    def reset_watermark(self) -> None:
        """Read the partition from the start again, because the database may be reusing row IDs."""
        self.low_watermark = self.settled_max_id = self.next_watermark = 0
        self.reset_while_busy = self.busy

    def progress(self, *, in_flight_max_id: int | None = None) -> Progress:
        """Return the state to store in the database, optionally with a different ``in_flight_max_id``."""
        if in_flight_max_id is None:
            in_flight_max_id = self.in_flight_max_id
        return Progress(self.lease, self.low_watermark, in_flight_max_id, self.recovery_max_id, self.crashes)


@dataclass(slots=True)
class OwnedPartitions:
    """All partitions that this relay owns."""

    by_number: dict[int, OwnedPartition] = field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.by_number)

    def __iter__(self) -> Iterator[OwnedPartition]:
        return iter(self.by_number.values())

    def leases(self) -> list[Lease]:
        return [partition.lease for partition in self]

    def count_holds(self) -> int:
        """Return the total number of holds. Safe to call from any thread."""
        return sum(len(partition.holds) for partition in list(self))

    def count_held_keys(self, destination: str) -> int:
        """Return the number of a destination's holds that the relay will retry."""
        destination_hash = hash_of(destination)
        return sum(partition.holds.counts[destination_hash] for partition in self)

    def retry_within(self, seconds: float, destination: str, now: float) -> None:
        """Make every hold that waits for an outage of this destination due within ``seconds``."""
        for partition in self:
            partition.holds.reschedule_outage_holds(seconds, now, hash_of(destination))

    def add(self, acquired: Partition, now: float) -> OwnedPartition:
        """Add a newly acquired partition.

        If `crashes` or `recovery_max_id` is 0, there is nothing to recover, so both are set to 0.
        """
        partition = OwnedPartition(
            acquired.lease,
            acquired.low_watermark,
            acquired.recovery_max_id if acquired.crashes else 0,
            acquired.crashes if acquired.recovery_max_id else 0,
            Holds(acquired.holds, now),
            settled_max_id=acquired.low_watermark,
            next_watermark=acquired.low_watermark,
        )
        self.by_number[partition.number] = partition
        return partition

    def remove(self, lease: Lease) -> OwnedPartition | None:
        """Remove and return the partition of `lease`. Return None if the relay no longer owns it under that lease."""
        partition = self.by_number.get(lease.partition_no)
        if partition is None or partition.lease != lease:
            return None
        return self.by_number.pop(lease.partition_no)

    def available(self, predicate: Callable[[OwnedPartition], bool]) -> list[OwnedPartition]:
        """Return the matching partitions from which a batch may be read, sorted by number."""
        matches = (partition for partition in self if partition.is_available and predicate(partition))
        return sorted(matches, key=lambda partition: partition.number)

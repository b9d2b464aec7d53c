"""Crash recovery: finding a poison event, which crashes the relay that publishes it, and delivering all the others.

Before a relay publishes, it stores an upper bound on the row IDs in flight (``in_flight_max_id``). If it crashes, the
next owner of the partition publishes those rows again, in groups that shrink with each further crash. In the end, each
event is a suspect that is published in isolation. A suspect that keeps crashing relays becomes a dead letter.

Crashes are counted per partition, and only for partitions that had events in flight. Recovering partitions are
published one at a time, so the count keeps growing only for the partition with the poison event.

Relays also crash for unrelated reasons, such as a host restart or a lack of memory. Three rules protect ordinary
events from being blamed:

* A relay must run for a warm-up period before it publishes a suspect.
* A crash counts against a suspect only if it happens shortly after the suspect was published.
* A crash with nothing in flight resets the count (see ``polling/leases.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from pillarbox.errors import DatabaseUnavailableError
from pillarbox.relay.batch import Batch
from pillarbox.relay.partitions import OrderingKeys, OwnedPartition, OwnedPartitions
from pillarbox.relay.settings import RelaySettings
from pillarbox.relay.store import ISOLATION_THRESHOLD, Lease, Settlement, Store

GROUP_SIZES: Final = (256, 64, 16, 4, 1)
"""The number of events that are published together after one crash, two crashes, and so on."""

MAX_ISOLATED_CRASHES: Final = 3
"""An event becomes a dead letter after this many relays crashed while they published it in isolation."""

WARMUP_FRACTION: Final = 1 / 4
"""The shortest warm-up period, as a fraction of the lease."""

BLAME_WINDOW_FRACTION: Final = 1 / 16
"""How long after publishing a suspect a crash is attributed to it, as a fraction of the lease."""

MAX_ISOLATED_EVENTS: Final = 500
"""Recovery ends after this many events were published in isolation without a crash.

The previous crash involved at most four events. The limit is far higher because parked events may be read in a
different order.
"""

IN_FLIGHT_MARGIN: Final = 50_000
"""How many row IDs ``in_flight_max_id`` is set ahead, so that the next batch rarely needs a separate write."""


class CrashRecovery:
    """Writes the state that the next owner of a partition needs if this relay crashes."""

    def __init__(
        self,
        store: Store,
        partitions: OwnedPartitions,
        ordering_keys: OrderingKeys,
        settings: RelaySettings,
        monotonic: Callable[[], float],
    ) -> None:
        self._store = store
        self._partitions = partitions
        self._ordering_keys = ordering_keys
        self._settings = settings
        self._monotonic = monotonic
        self._stored_crash_loops: set[int] = set()  # Partitions whose row shows more than one crash.

    def record_in_flight(self, batch: Batch) -> Sequence[Lease]:
        """Make sure that the stored ``in_flight_max_id`` covers the batch, before the batch is published.

        Usually the previous settlement has already stored a high enough value, and nothing is written.

        Returns:
            The leases that turned out to be lost. Their partitions are removed from the batch.
        """
        previous_bounds = {number: partition.in_flight_max_id for number, partition in batch.partitions.items()}
        try:
            progress = [
                batch.partitions[number].progress()
                for number, max_id in batch.max_ids().items()
                if self._update_in_flight_bound(batch.partitions[number], batch, max_id)
            ]
            lost_leases = self._store.settle(Settlement(progress)).lost if progress else ()
        except DatabaseUnavailableError:
            for number, bound in previous_bounds.items():
                batch.partitions[number].in_flight_max_id = bound
            raise
        for lease in lost_leases:
            batch.remove_partition(lease.partition_no)
        return lost_leases

    def _update_in_flight_bound(self, partition: OwnedPartition, batch: Batch, max_id: int) -> bool:
        """Set the partition's ``in_flight_max_id`` in memory. Return True if it has to be stored."""
        if not partition.in_recovery:
            if max(max_id, 1) <= partition.in_flight_max_id:
                return False
            partition.in_flight_max_id = max_id + IN_FLIGHT_MARGIN
            return True
        if is_isolated(partition.crashes):
            keys = [delivery.key for delivery in batch.deliveries if delivery.key.partition_no == partition.number]
            published_before = all(key in partition.isolated_claims for key in keys)
            self._count_claims(partition, batch)
            if published_before:  # This relay has already survived the event, so it is no longer a suspect.
                return False
            partition.isolated_at = self._monotonic()
        partition.in_flight_max_id = max(max_id, partition.low_watermark, 1)
        return True

    def _count_claims(self, partition: OwnedPartition, batch: Batch) -> None:
        """Count one claim per relay for each suspect, and dead-letter a suspect that has too many."""
        for delivery in batch.deliveries:
            claims = partition.isolated_claims.get(delivery.key)
            if claims is None:
                claims = self._store.increment_claims(partition.lease, delivery.key, batch.is_drain)
                partition.isolated_claims[delivery.key] = claims
            if is_poison(claims, partition.crashes):
                reason = f"crash-loop: {MAX_ISOLATED_CRASHES} relays crashed while publishing only this event"
                hold = self._settings.on_failure == "hold"
                batch.dead_letter(delivery, self._ordering_keys.of(delivery), reason, hold=hold)

    def clear_suspects(self, now: float) -> None:
        """Record that a suspect which is still in flight after the blame window is not the cause of a later crash."""
        blame_window = self._settings.lease * BLAME_WINDOW_FRACTION
        for partition in self._partitions:
            if partition.isolated_at is None or now - partition.isolated_at <= blame_window:
                continue
            partition.isolated_at = None
            if partition.busy and partition.in_flight_max_id:
                partition.in_flight_max_id = 0
                self._store.settle(Settlement([partition.progress()]))

    def has_crash_loop(self) -> bool:
        """Return True if a partition has had repeated crashes, or if the end of such a loop is not stored yet."""
        return bool(self._stored_crash_loops) or any(partition.crashes > 1 for partition in self._partitions)

    def record_ended_crash_loops(self) -> None:
        """Store the end of a crash loop, so that operators see it even if the partition has no further events."""
        for partition in self._partitions:
            if partition.crashes > 1:
                self._stored_crash_loops.add(partition.number)
            elif partition.number in self._stored_crash_loops and not partition.busy:
                self._store.settle(Settlement([partition.progress()]))
                self._stored_crash_loops.remove(partition.number)


def group_size(crashes: int, batch_size: int) -> int:
    """Return how many events may be published together after this many consecutive crashes."""
    return batch_size if crashes < 1 else min(batch_size, GROUP_SIZES[min(crashes, len(GROUP_SIZES)) - 1])


def is_isolated(crashes: int) -> bool:
    """Return True if events are published one at a time after this many consecutive crashes."""
    return crashes >= ISOLATION_THRESHOLD


def is_poison(claims: int, crashes: int) -> bool:
    """Return True if an event with this many claims must not be published again.

    Claims from before the partition's crash count was last reset are ignored.
    """
    return min(claims, crashes - len(GROUP_SIZES) + 1) > MAX_ISOLATED_CRASHES


def warmup_seconds(crashes: int, lease: float) -> float:
    """Return how long a relay must have run before it publishes from a partition with this many crashes.

    The period doubles with each isolated crash. If relays are always killed at the same age, for example by a liveness
    probe or a job's time limit, the crashes therefore cannot all be attributed to one event.
    """
    return lease * WARMUP_FRACTION * 2 ** min(crashes - len(GROUP_SIZES), 2) if is_isolated(crashes) else 0.0


def next_to_recover(partitions: Iterable[OwnedPartition], now: float) -> OwnedPartition | None:
    """Return the only recovering partition that may be read now.

    A partition that is still in its warm-up period is returned once, to check whether anything is left to recover.
    """
    recovering = [partition for partition in partitions if partition.in_recovery and not partition.releasing]
    candidates = [partition for partition in recovering if partition.warmup_until <= now or not partition.was_checked]
    return min(candidates, key=lambda partition: (not partition.busy, partition.number), default=None)


def end_if_recovered(partition: OwnedPartition, first_ready_id: int | None, now: float) -> None:
    """End the recovery if all events that were in flight at the crash are settled.

    If the remaining events all wait behind holds, pause the recovery instead.
    """
    if len(partition.isolated_claims) < MAX_ISOLATED_EVENTS:
        if (first_ready_id is not None and first_ready_id <= partition.recovery_max_id) or partition.holds.due(now, 1):
            return
        if any(entry.hold.head_id <= partition.recovery_max_id for entry in partition.holds.scheduled):
            partition.recovery_paused = True
            return
    partition.crashes = partition.recovery_max_id = 0
    partition.isolated_claims.clear()


def resume_paused(partitions: Iterable[OwnedPartition], now: float) -> None:
    """Resume the recovery of partitions in which a hold has become due."""
    for partition in partitions:
        if partition.recovery_paused and partition.is_available and partition.holds.due(now, 1):
            partition.recovery_paused = False

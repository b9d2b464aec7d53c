"""Which batch comes next, and reading it: fresh events and parked ones in turn, and partitions in turn, too."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from pillarbox.relay import crash_recovery as crash_loop
from pillarbox.relay.batch import Batch, NeedsPayload, fresh, ids_in, orphan
from pillarbox.relay.partitions import OrderingKeys, OwnedPartition, OwnedPartitions
from pillarbox.relay.store import Deliveries, Delivery, Hold, OrderingKey, Parked, ReadResult

_HEADS_PER_BATCH: Final = 200
_HASHES_PER_READ: Final = 1_000  # held keys whose payloads are left out
_DRAINS_IN_A_ROW: Final = 4
"""So often a partition's parked events go before its fresh ones are looked at again."""
_SPANS_OF_A_BACKLOG: Final = 2
"""MySQL reads several ranges exactly only while they are few; with nearly all it walks over the others' rows."""


class Read(NamedTuple):
    """One statement: up to ``limit`` events of these partitions."""

    partitions: Sequence[OwnedPartition]
    limit: int


def next_reads(
    free: Sequence[OwnedPartition],
    start: int,
    limit: int,
    *,
    backlog: bool,
    spread_over: int = 1,
    spans: int = _SPANS_OF_A_BACKLOG,
) -> list[Read]:
    """Which partitions are read next, from number ``start`` on: all of them, so that idling costs one statement.

    With a ``backlog`` a few partitions, ``spans``, probably fill a batch. ``spread_over``: how
    many are to share a batch, by a statement for each. A publisher that waits for the confirmation of a key's event
    before it sends the next one wants many keys at once: two partitions of sixteen hold an eighth of them, so that with
    1,000 keys 2,000 events would be waited for 16 times, and 4 times with eight partitions.
    """
    turn = [one for one in free if one.number >= start] or list(free)
    if backlog and spread_over > 1 and limit > 1:
        some = turn[: min(spread_over, limit)]
        return [Read([one], limit // len(some)) for one in some]
    return [Read(turn[:spans] if backlog else turn, limit)] if turn else []


class Reader:
    """Reads for one relay. ``one_in_flight_per_key``: its publisher sends a key's next event only behind a confirmation.

    ``begin_anew`` is told of a partition with an event below its watermark, and drops all marks.
    """

    def __init__(
        self,
        store: Deliveries,
        owned: OwnedPartitions,
        keys: OrderingKeys,
        begin_anew: Callable[[int], None],
        *,
        one_in_flight_per_key: bool = False,
    ) -> None:
        self._store = store
        self._owned = owned
        self._keys = keys
        self._begin_anew = begin_anew
        self._one_in_flight = one_in_flight_per_key
        self._start = 0
        self.backlog = False  # the last reading left something behind
        self._drain_from = 0
        self._drained_last = False

    def next_batch(self, limit: int, budget: int, now: float, *, large: bool = False) -> Batch | None:
        """At most ``limit`` events and ``budget`` bytes of payload (but at least one event); None: nothing to do."""
        crash_loop.wake(self._owned, now)
        drain_first, self._drained_last = not self._drained_last, False
        if drain_first and (batch := self._drain(limit, budget, now)) is not None:
            self._drained_last = True
            return batch
        # Partitions that had drained for long are looked at by the first, and may drain again.
        return (
            self._after_crash(limit, budget, now)
            or self._fresh(limit, budget, large)
            or self._drain(limit, budget, now)
        )

    # Fresh events -------------------------------------------------------------------------------------------------

    def _fresh(self, limit: int, budget: int, large: bool) -> Batch | None:
        free = self._owned.free(lambda one: not one.after_crash)
        half = -(-len(self._owned) // 2)
        if large:  # from the log: memory has about two such batches, spread over all partitions
            reads = next_reads(free, self._start, limit, backlog=self.backlog, spans=half)
        else:
            spread_over = half if self._one_in_flight else 1
            reads = next_reads(free, self._start, limit, backlog=self.backlog, spread_over=spread_over)
        batch = self._read_all(reads, budget)
        if not batch.owned and sum(len(one.partitions) for one in reads) < len(free):
            batch = self._read_all([Read(free, limit)], budget)
        return batch if batch.owned else None

    def _read_all(self, reads: Sequence[Read], budget: int) -> Batch:
        """The next turn begins behind the last partition that gave something, if that was not all there is."""
        batch, self.backlog = Batch({}, []), False
        for partitions, limit in reads:
            if batch.bytes >= budget:
                self.backlog = True
                break
            reading, part = self._read(partitions, limit, budget - batch.bytes)
            batch.add(part)
            self.backlog = self.backlog or reading.more
        self._start = max(batch.owned) + 1 if self.backlog and batch.owned else 0
        return batch

    def _after_crash(self, limit: int, budget: int, now: float) -> Batch | None:
        """A partition with a crash behind it goes alone: what the next crash takes along is then known."""
        while (suspect := crash_loop.suspect(self._owned, now)) is not None and suspect.is_free:
            # It may have been memory that ended: fewer bytes, too, and one event always goes.
            size, most = crash_loop.group_size(suspect.crashes, limit), max(1, budget >> suspect.crashes)
            reading, batch = self._read([suspect], size, most)
            ids = [one.key.id for one in reading.deliveries[:1]] + [one.key.id for one in reading.orphans[:1]]
            crash_loop.end_if_through(suspect, min(ids, default=None), now)
            suspect.seen_after_crash = True
            if suspect.after_crash and suspect.quiet_until > now:
                continue
            if batch.owned or suspect.after_crash:
                return batch if batch.owned else None
        return None

    def _read(
        self, partitions: Sequence[OwnedPartition], limit: int, budget: int, *, whole: bool = False
    ) -> tuple[ReadResult, Batch]:
        """``whole``: also the payloads of keys that are held."""
        spans = [span for one in partitions for span in one.spans()]
        holding = () if whole else [one.holds for one in partitions if one.holds]
        held = frozenset(key_hash for holds in holding for key_hash in holds.key_hashes(_HASHES_PER_READ))
        read = {one.number: one for one in partitions}
        reading = self._store.read(spans, limit, budget, held)
        stray = next((n for n, rows in ids_in(reading).items() if min(rows) <= read[n].low_watermark), None)
        if stray is not None:
            self._begin_anew(stray)
            return self._read(partitions, limit, budget, whole=whole)
        try:
            batch = fresh(reading, read, self._keys, held)
        except NeedsPayload:
            return self._read(partitions, limit, budget, whole=True)
        for number, to in batch.read_to.items():
            read[number].drains = 0
            if number not in batch.owned:  # nothing is left there up to the mark
                read[number].low_watermark = max(read[number].low_watermark, to)
        return reading, batch

    # Parked events ------------------------------------------------------------------------------------------------

    def _drain(self, limit: int, budget: int, now: float) -> Batch | None:
        """Parked events whose hold is due: the heads of many keys together, or one key's long tail."""
        suspect = crash_loop.suspect(self._owned, now)
        may = [one for one in self._owned.free(lambda one: bool(one.holds)) if one.drains < _DRAINS_IN_A_ROW]
        ones = [one for one in may if not one.after_crash or (one is suspect and one.quiet_until <= now)]
        for owned in sorted(ones, key=lambda one: one.number < self._drain_from):
            size = crash_loop.group_size(owned.crashes, limit)
            due = owned.holds.due(now, min(size, _HEADS_PER_BATCH))
            if due:
                owned.drains += 1
                self._drain_from = owned.number + 1
                return self._read_parked(owned, due, size, budget)
        return None

    def _read_parked(self, owned: OwnedPartition, due: Sequence[Hold], limit: int, budget: int) -> Batch:
        send: list[Delivery] = []
        parked: list[Parked] = []
        draining: dict[OrderingKey, bool] = {}
        size = 0
        due = sorted(due, key=lambda hold: hold.mode == "drain")  # a long tail keeps no head from being tried
        for place, hold in enumerate(due):
            if len(send) >= limit or (send and size >= budget):
                break
            share = -(-(limit - len(send)) // (len(due) - place))  # nor another tail from being sent
            at_most = share if hold.mode == "drain" else 1  # a head that failed is tried alone
            reading = self._store.read_parked(hold.ordering_key, at_most, budget - size)
            draining[hold.ordering_key] = reading.more
            send += reading.deliveries
            parked += [orphan(one, hold.ordering_key.destination_hash) for one in reading.orphans]
            size += sum(len(delivery.message.payload) for delivery in reading.deliveries)
        return Batch({owned.number: owned}, send, parked, {}, draining, size)

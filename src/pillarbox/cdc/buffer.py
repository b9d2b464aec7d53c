"""Events that were read from the log and are not settled: the ready table, in memory. Pure.

Partitions are sent at their own pace, but the position is one for all. So it moves over a piece of the log only when
nothing is left of that piece and of all before it, and until then the piece counts towards the limit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from pillarbox.cdc.feed import size_of
from pillarbox.cdc.source import Logged
from pillarbox.db.event_rows import count_within_bytes
from pillarbox.db.ranges import Range, build_ranges, merge_ranges
from pillarbox.errors import LogPositionLostError
from pillarbox.relay.batch import Columns
from pillarbox.relay.store import Delivery, DeliveryKey, OrphanDelivery, ReadResult

EVENTS: Final = 16_000
BYTES: Final = 32 << 20


class Mark(NamedTuple):
    """A position, and the highest row id that the log had shown by then."""

    position: str
    seen_id: int


@dataclass(slots=True)
class _Piece:
    unrecorded: dict[int, Logged]
    count: int
    size: int
    mark: Mark | None


class Buffer:
    """``mark``: everything before it is sent, or in the tables. ``share``: of its limits, in little memory."""

    def __init__(self, partitions: int, mark: Mark, share: float = 1.0) -> None:
        self.mark = mark
        self.confirmed = 0
        self._max_events, self._max_bytes = EVENTS * share, BYTES * share
        self._waiting: set[int] = set()
        self._queues: list[dict[int, Logged]] = [{} for _ in range(partitions)]
        self._pieces: deque[_Piece] = deque()
        self._events = self._bytes = 0
        self._delayed_pieces = 0
        self._finished: list[Range] = []

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def is_full(self) -> bool:
        """True when no more should be added."""
        return self._events >= self._max_events or self._bytes >= self._max_bytes

    @property
    def has_delayed(self) -> bool:
        """True until all events that were here at the last :meth:`mark_delayed` are gone."""
        return self._delayed_pieces > 0

    def mark_delayed(self) -> None:
        """Note that the events that are here now have had to wait for the broker."""
        self._delayed_pieces = len(self._pieces)

    def waiting_in(self, partitions: Iterable[int]) -> list[Logged]:
        """Return all unconfirmed events of these partitions."""
        return [event for number in partitions for event in self._queues[number].values()]

    def has(self, key: DeliveryKey) -> bool:
        """Whether this delivery waits here."""
        return key.id in self._queues[key.partition_no]

    def has_all(self, ids: Mapping[int, Sequence[int]]) -> bool:
        """The same for row ids by partition."""
        return all(map(self._waiting.issuperset, ids.values()))

    def known(self) -> set[int]:
        """Ids that the tables do not know to be taken care of."""
        finished = (range(first, last + 1) for first, last, _ in self._finished)
        return set[int]().union(*finished, *(piece.unrecorded for piece in self._pieces))

    def add(self, events: list[Logged], mark: Mark, size: int = 0) -> None:
        """The next piece of the log: events with a key hash and one destination. ``size``: their bytes, if known."""
        if not events and self._pieces:
            self._pieces[-1].mark = mark
            return
        new = {one.id: one for one in events}
        for row in self._waiting.intersection(new):  # a row that was copied back comes twice, and is confirmed once
            again = new.pop(row)
            if (first := self._queue_of(again).get(row)) is None or first.message.event_id != again.message.event_id:
                raise LogPositionLostError(f"Row id {row} was drawn a second time, before its first event was sent.")
        queues, partitions = self._queues, len(self._queues)
        for row, one in new.items():
            queues[(one.key_hash or 0) % partitions][row] = one
        self._waiting.update(new)
        self._pieces.append(_Piece(new, len(new), size or size_of(events), mark))
        self._events += len(new)
        self._bytes += self._pieces[-1].size
        self._advance()

    def rewind(self) -> None:
        """The log is read again from ``mark``: the positions of what waits would lead ahead of the new stream."""
        for piece in self._pieces:
            piece.mark = None

    def read(self, numbers: Iterable[int], limit: int, max_bytes: int) -> ReadResult:
        """The first events of these partitions; they stay until they are removed."""
        ids: dict[int, list[int]] = {}
        events: list[Logged] = []
        for number in numbers:
            if rows := [*islice(self._queues[number], limit - len(events))]:
                ids[number] = rows
                events += islice(self._queues[number].values(), len(rows))
        found = Columns(ids, [one.key_hash or 0 for one in events], [one.message for one in events])
        if self._bytes > max_bytes:
            fit = count_within_bytes([len(one.payload) for one in found.messages], max_bytes)
            if fit < len(found):
                return ReadResult(found[:fit], (), True)
        # With a backlog elsewhere, too: the relay then takes the partitions in turn.
        return ReadResult(found, (), bool(found) and len(self) >= limit)

    def get(self, keys: Iterable[DeliveryKey]) -> list[Logged]:
        """Those of the deliveries that wait here."""
        return [self._queues[key.partition_no][key.id] for key in keys if self.has(key)]

    def up_to(self, last: Mapping[int | None, int]) -> list[Logged]:
        """What waits of these key hashes, up to a row id for each."""
        queues = [self._queues[number] for number in {(key_hash or 0) % len(self._queues) for key_hash in last}]
        return [one for queue in queues for one in queue.values() if one.id <= last.get(one.key_hash, 0)]

    def confirm(self, ids: Mapping[int, Sequence[int]]) -> None:
        """The broker has these, by partition."""
        for number, rows in ids.items():
            queue = self._queues[number]
            for row in rows:
                del queue[row]
            self._waiting.difference_update(rows)
            self.confirmed += len(rows)
        self._advance()

    def remove(self, events: Sequence[Logged]) -> None:
        """The tables have these now."""
        gone = {one.id for one in events if self._queue_of(one).pop(one.id, None)}
        self._waiting -= gone
        for piece in self._pieces:
            for row in gone.intersection(piece.unrecorded):
                del piece.unrecorded[row]
        self._advance()

    def take_sent(self, early: Iterable[int | None] | None = ()) -> list[Range]:
        """What was confirmed, once.

        Of finished pieces only, whose ids have few gaps; and of the key hashes ``early``, None for all.
        """
        wanted = None if early is None else set(early)
        for piece in self._pieces if wanted != set() else ():
            events = piece.unrecorded
            sent = [row for row in events if row not in self._waiting]
            self._finish({row: events.pop(row) for row in sent if wanted is None or events[row].key_hash in wanted})
        found, self._finished = self._finished, []
        return merge_ranges(found)

    @property
    def has_sent(self) -> bool:
        """Whether finished pieces have something to be recorded."""
        return bool(self._finished)

    def _queue_of(self, event: Logged) -> dict[int, Logged]:
        return self._queues[(event.key_hash or 0) % len(self._queues)]

    def _advance(self) -> None:
        while self._pieces and self._waiting.isdisjoint(self._pieces[0].unrecorded):
            piece = self._pieces.popleft()
            self._delayed_pieces = max(0, self._delayed_pieces - 1)
            self._events -= piece.count
            self._bytes -= piece.size
            self._finish(piece.unrecorded)
            self.mark = piece.mark or self.mark

    def _finish(self, sent: Mapping[int, Logged]) -> None:
        self._finished += build_ranges(list(sent), lambda row: sent[row].message.event_id)


def merged(table: ReadResult, memory: ReadResult, limit: int) -> ReadResult:
    """Both as one, by row id, as far as neither may have left out an earlier event of a key.

    Memory is in the order of commits, so it must be given whole: all that waits in the partitions that were read.
    """
    of_table: list[Delivery | OrphanDelivery] = [*table.deliveries, *table.orphans]
    rows = sorted([*of_table, *memory.deliveries], key=lambda one: one.key)
    if table.more:
        last = max(one.key for one in of_table)
        rows = [one for one in rows if one.key <= last]
    deliveries = [one for one in rows[:limit] if isinstance(one, Delivery)]
    orphans = [one for one in rows[:limit] if not isinstance(one, Delivery)]
    return ReadResult(deliveries, orphans, table.more or len(rows) > limit)

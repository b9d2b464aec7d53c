"""Events that were read from the log and are not settled: the ready table, in memory. Pure.

Partitions are sent at their own pace, but the position is one for all. So it moves over a piece of the log only when
nothing is left of that piece and of all before it, and until then the piece counts towards the limit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, NamedTuple

from ...ports import Delivery, OrphanWork, Reading, WorkKey
from .feed import size_of
from .source import Logged

EVENTS: Final = 16_000
BYTES: Final = 32 << 20

_new: Any = tuple.__new__  # quicker than the constructors of named tuples


class Mark(NamedTuple):
    """A position, and the highest row id that the log had shown by then."""

    position: str
    seen_id: int


@dataclass(slots=True)
class _Piece:
    ids: list[int]
    left: set[int]
    size: int
    mark: Mark | None


class Buffer:
    """``mark``: everything before it is sent, or in the tables."""

    def __init__(self, partitions: int, mark: Mark) -> None:
        self.mark = mark
        self.confirmed = 0
        self._queues: list[dict[int, Logged]] = [{} for _ in range(partitions)]
        self._pieces: deque[_Piece] = deque()
        self._events = self._bytes = 0
        self._sent: dict[int, Logged] = {}  # of pieces that are not finished
        self._finished: list[tuple[int, str]] = []

    def __len__(self) -> int:
        return sum(map(len, self._queues))

    @property
    def is_full(self) -> bool:
        """True when no more should be added."""
        return self._events >= EVENTS or self._bytes >= BYTES

    def has(self, key: WorkKey) -> bool:
        """Whether this delivery waits here."""
        return key.id in self._queues[key.partition_no]

    def known(self) -> set[int]:
        """Ids that the tables do not know to be taken care of."""
        return {number for number, _ in self._finished}.union(self._sent, *self._queues)

    def add(self, events: list[Logged], mark: Mark) -> None:
        """The next piece of the log: events with a key hash and one destination."""
        if not events and self._pieces:
            self._pieces[-1].mark = mark
            return
        queues, partitions = self._queues, len(self._queues)
        ids = []
        for one in events:
            queue = queues[(one.key_hash or 0) % partitions]
            if one.id not in queue:  # a row that was copied back comes twice, and is confirmed once
                ids.append(one.id)
            queue[one.id] = one
        self._pieces.append(_Piece(ids, set(ids), size_of(events), mark))
        self._events += len(ids)
        self._bytes += self._pieces[-1].size
        self._advance(set())

    def rewind(self) -> None:
        """The log is read again from ``mark``: the positions of what waits would lead ahead of the new stream."""
        for piece in self._pieces:
            piece.mark = None

    def read(self, numbers: Iterable[int], limit: int, max_bytes: int) -> Reading:
        """The first events of these partitions; they stay until they are removed."""
        found: list[Delivery] = []
        for number in numbers:
            for row, key_hash, message, _, _, _ in islice(self._queues[number].values(), limit - len(found)):
                max_bytes -= len(message.payload)
                if max_bytes < 0 and found:
                    return Reading(found, (), True)
                found.append(_new(Delivery, (_new(WorkKey, (number, row, 0)), key_hash, 0, 0, message)))
        # With a backlog elsewhere, too: the relay then takes the partitions in turn.
        return Reading(found, (), bool(found) and len(self) >= limit)

    def get(self, keys: Iterable[WorkKey]) -> list[Logged]:
        """Those of the deliveries that wait here."""
        return [self._queues[key.partition_no][key.id] for key in keys if self.has(key)]

    def up_to(self, last: Mapping[int | None, int]) -> list[Logged]:
        """What waits of these key hashes, up to a row id for each."""
        queues = [self._queues[number] for number in {(key_hash or 0) % len(self._queues) for key_hash in last}]
        return [one for queue in queues for one in queue.values() if one.id <= last.get(one.key_hash, 0)]

    def confirm(self, keys: Sequence[WorkKey]) -> None:
        """The broker has these."""
        queues = self._queues
        sent = {row: queues[number].pop(row) for number, row, _ in keys}
        self._sent |= sent
        self.confirmed += len(sent)
        self._advance(set(sent))

    def remove(self, events: Sequence[Logged]) -> None:
        """The tables have these now."""
        for one in events:
            self._queues[(one.key_hash or 0) % len(self._queues)].pop(one.id, None)
        self._advance({one.id for one in events})

    def take_sent(self, early: Iterable[int | None] | None = ()) -> list[tuple[int, str]]:
        """Row id and event id of what was confirmed, once, ascending.

        Of finished pieces only, whose ids have few gaps; and of the key hashes ``early``, None for all.
        """
        if early is None:
            self._finish([*self._sent])
        elif wanted := set(early):
            self._finish([one.id for one in self._sent.values() if one.key_hash in wanted])
        found, self._finished = self._finished, []
        return sorted(found)

    @property
    def has_sent(self) -> bool:
        """Whether finished pieces have something to be recorded."""
        return bool(self._finished)

    def _advance(self, gone: set[int]) -> None:
        for piece in self._pieces:
            if not gone:
                break
            here = piece.left & gone
            piece.left -= here
            gone -= here
        while self._pieces and not self._pieces[0].left:
            piece = self._pieces.popleft()
            self._events -= len(piece.ids)
            self._bytes -= piece.size
            self._finish(piece.ids)
            self.mark = piece.mark or self.mark

    def _finish(self, ids: list[int]) -> None:
        pop = self._sent.pop
        self._finished += [(row, one.message.event_id) for row in ids if (one := pop(row, None)) and one.in_table]


def merged(table: Reading, memory: Reading, limit: int) -> Reading:
    """Both as one, by row id, as far as neither may have left out an earlier event of a key.

    Memory is in the order of commits, so it must be given whole: all that waits in the partitions that were read.
    """
    of_table: list[Delivery | OrphanWork] = [*table.deliveries, *table.orphans]
    rows = sorted([*of_table, *memory.deliveries], key=lambda one: one.key)
    if table.more:
        last = max(one.key for one in of_table)
        rows = [one for one in rows if one.key <= last]
    deliveries = [one for one in rows[:limit] if isinstance(one, Delivery)]
    orphans = [one for one in rows[:limit] if not isinstance(one, Delivery)]
    return Reading(deliveries, orphans, table.more or len(rows) > limit)

"""Finding dead letters: by event id, by type and destination, page by page in the order of their row ids."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple

from sqlalchemy import ColumnElement, Connection, and_, func, or_, select

from pillarbox.db.inspection import has_table
from pillarbox.db.schema import outbox_attempt, outbox_event, outbox_parked, outbox_replay
from pillarbox.events.destination import Destination
from pillarbox.events.partitions import UNORDERED, hash_of
from pillarbox.ops.sql.indexes import one_of, using

PAGE: Final = 500
_LONGEST: Final = 8_000
"""Dead letters that one statement looks at, where a filter fits few of them."""
_ROW: Final = "row:"
_UNANSWERED: Final = ("unknown", "crash-loop", "orphan", "lost")
"""What an error begins with after which the broker may have the event."""


@dataclass(frozen=True, slots=True)
class DeadFilter:
    """Which dead letters: all, or those of one event type, one destination, one key, with a text in their error.

    ``without_event``: those whose event is gone, which are left out otherwise.
    """

    event_type: str | None = None
    destination: str | None = None
    error: str | None = None
    key: str | None = None
    without_event: bool = False


class DeadRow(NamedTuple):
    """A dead work row with what is needed of its event; the event's columns are None when it is missing."""

    partition_no: int
    key_hash: int
    id: int
    destination_no: int
    attempts: int
    error: str
    error_at: datetime
    replays: int
    event_id: str | None
    event_type: str | None
    destination: str | None
    routing_key: str | None
    more_destinations: str | None
    state: str
    destination_hash: int

    @property
    def name(self) -> str:
        """What people call it by: the event's id, or ``row:<number>`` where the event is gone."""
        return self.event_id or f"{_ROW}{self.id}"

    @property
    def goes_to(self) -> Destination:
        """Where this delivery was to go."""
        return destination_of(self.destination_no, self.destination, self.routing_key, self.more_destinations)


def destination_of(destination_no: int, first: str | None, routing_key: str | None, more: str | None) -> Destination:
    """An event's destination by its number; one without a name where there is none."""
    if destination_no == 0:
        return Destination(first or "", routing_key)
    try:
        return Destination(*json.loads(more or "[]")[destination_no - 1])
    except (ValueError, IndexError, TypeError):
        return Destination("")


def row_number(name: str) -> int | None:
    """The number in ``row:<number>``."""
    return int(name[len(_ROW) :]) if name.startswith(_ROW) and name[len(_ROW) :].isdecimal() else None


def dead_rows(
    connection: Connection, which: DeadFilter | Sequence[str], *, after: int = 0, with_orphans: bool = False
) -> Iterator[DeadRow]:
    """Dead work rows, by name or filter, behind the event with row id ``after``; read in pages, without locks."""
    if isinstance(which, DeadFilter):
        yield from _filtered(connection, which, after, with_orphans)
        return
    for start in range(0, len(which), PAGE):
        yield from _named(connection, which[start : start + PAGE], and_(_DEAD, outbox_parked.c.id > after))


def ended_rows(connection: Connection, event_id: str) -> list[DeadRow]:
    """What of one event is dead or discarded."""
    return _named(connection, [event_id], outbox_parked.c.state.in_(("DEAD", "DISCARDED")))


def numbered_rows(connection: Connection, numbers: Iterable[int]) -> list[DeadRow]:
    """What is dead of the events with these row ids."""
    return _numbered(connection, numbers, _DEAD)


def may_have_arrived(connection: Connection, rows: Sequence[DeadRow]) -> int:
    """How many of them had a send without an answer, the last or an earlier one."""
    ids, r = sorted({row.id for row in rows}), outbox_replay.c
    replayed = select(r.id, r.destination_no).where(r.id.in_(ids), or_(*map(r.error.startswith, _UNANSWERED)))
    earlier = {tuple(one) for one in connection.execute(replayed)}
    if has_table(connection, outbox_attempt.name):
        a = outbox_attempt.c
        unanswered = select(a.id, a.destination_no).where(a.id.in_(ids), a.outcome == "unknown").distinct()
        earlier |= {tuple(one) for one in connection.execute(unanswered)}
    return sum(row.error.startswith(_UNANSWERED) or (row.id, row.destination_no) in earlier for row in rows)


def _named(connection: Connection, names: Sequence[str], wanted: ColumnElement[bool]) -> list[DeadRow]:
    names = [one for one in names if one.isascii()]  # MySQL refuses to compare ids with other text
    numbers = {*connection.scalars(select(outbox_event.c.id).where(outbox_event.c.event_id.in_(names)))}
    numbers |= {number for number in map(row_number, names) if number is not None}
    return _numbered(connection, numbers, wanted)


def _numbered(connection: Connection, numbers: Iterable[int], wanted: ColumnElement[bool]) -> list[DeadRow]:
    return _rows(connection, wanted, one_of(outbox_parked.c.id, set(numbers)))


def _rows(connection: Connection, *wanted: ColumnElement[bool]) -> list[DeadRow]:
    """By the index (state, id). Sorted here: it has no ``destination_no``, for which a server would sort all dead letters."""
    rows = connection.execute(using(_SELECT, outbox_parked, _INDEX).where(*wanted)).all()
    return sorted(map(DeadRow._make, rows), key=lambda row: (row.id, row.destination_no))


_replays = (
    select(func.count())
    .where(outbox_replay.c.id == outbox_parked.c.id, outbox_replay.c.destination_no == outbox_parked.c.destination_no)
    .scalar_subquery()
)
_SELECT = select(
    outbox_parked.c.partition_no,
    outbox_parked.c.key_hash,
    outbox_parked.c.id,
    outbox_parked.c.destination_no,
    outbox_parked.c.attempts,
    outbox_parked.c.error,
    outbox_parked.c.error_at,
    _replays,
    outbox_event.c.event_id,
    outbox_event.c.event_type,
    outbox_event.c.destination,
    outbox_event.c.routing_key,
    outbox_event.c.more_destinations,
    outbox_parked.c.state,
    outbox_parked.c.destination_hash,
).select_from(outbox_parked.outerjoin(outbox_event, outbox_event.c.id == outbox_parked.c.id))
_DEAD = outbox_parked.c.state == "DEAD"
_INDEX: Final = "outbox_parked_state"


def _filtered(connection: Connection, which: DeadFilter, after: int, with_orphans: bool) -> Iterator[DeadRow]:
    wanted: list[ColumnElement[bool]] = [] if with_orphans else [outbox_event.c.event_id.is_not(None)]
    if which.without_event:
        wanted = [outbox_event.c.event_id.is_(None)]
    if which.key is not None:
        key_hash = outbox_parked.c.key_hash  # saves the look at most events
        wanted += [or_(key_hash == hash_of(which.key), key_hash >= UNORDERED), outbox_event.c.event_key == which.key]
    if which.event_type is not None:
        wanted.append(outbox_event.c.event_type == which.event_type)
    if which.destination is not None:
        wanted.append(_may_go_to(which.destination))
    if which.error is not None:
        wanted.append(outbox_parked.c.error.contains(which.error, autoescape=True))
    number, size = outbox_parked.c.id, PAGE
    while True:
        ahead = using(select(number), outbox_parked, _INDEX).where(_DEAD, number > after).order_by(number).limit(size)
        last = connection.scalar(select(func.max(ahead.subquery().c.id)))
        if last is None:
            return
        rows = _rows(connection, _DEAD, number > after, number <= last, *wanted)
        yield from (row for row in rows if which.destination in (None, row.goes_to.name))
        after, size = last, PAGE if len(rows) >= PAGE else min(2 * size, _LONGEST)


def _may_go_to(name: str) -> ColumnElement[bool]:
    # Further destinations stand in a JSON text: the text narrows the search, goes_to decides.
    within = outbox_event.c.more_destinations.contains(json.dumps(name, ensure_ascii=False), autoescape=True)
    return or_(
        and_(outbox_parked.c.destination_no == 0, outbox_event.c.destination == name),
        and_(outbox_parked.c.destination_no > 0, within),
    )

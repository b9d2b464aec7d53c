"""Events without their payloads: by event id, by row ids, by what they are about. No index but the two that they have.

A search looks at one window of row ids, so that its cost does not grow with the table.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, Select, Table, func, or_, select, union_all

from pillarbox.db import clock
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import outbox_attempt, outbox_event, outbox_parked, outbox_replay
from pillarbox.events.destination import Destination
from pillarbox.ops.sql.dead import destination_of
from pillarbox.ops.sql.indexes import using, within

PARKED: Final = ("RETRY", "SCHEDULED", "HELD", "DEAD", "DISCARDED")
"""All states of parked rows: named, they let the index (state, id) find an id."""

_DISORDER: Final = timedelta(seconds=5)
"""Row ids and times rise together only nearly."""

_e: Final = outbox_event.c


class EventRow(NamedTuple):
    """An event in the outbox. ``id`` is its row id; a delivery's ``destination_no`` is an index of ``destinations``."""

    id: int
    event_id: str
    event_type: str
    aggregate_type: str | None
    aggregate_id: str | None
    key: str | None
    destinations: tuple[Destination, ...]
    recorded_at: datetime


@dataclass(frozen=True, slots=True)
class Query:
    """Which events; all that is given must fit. Times have a zone, and are compared with the database's clock at the
    insert. ``error`` is a part of an error that the event has, or had; ``anything`` its key, its type or its
    aggregate's id."""

    event_id: str | None = None
    aggregate_type: str | None = None
    aggregate_id: str | None = None
    key: str | None = None
    event_type: str | None = None
    error: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    anything: str | None = field(default=None, kw_only=True)


def named(connection: Connection, event_ids: Sequence[str]) -> list[EventRow]:
    """Those of the events that are there. Uses UNIQUE(event_id)."""
    # MySQL refuses to compare ids with what is not ASCII, PostgreSQL with NUL.
    possible = [one for one in event_ids if one.isascii() and one.isprintable()]
    return [row for part in chunked(possible, 500) for row in _rows(connection, _SELECT.where(_e.event_id.in_(part)))]


def numbered(connection: Connection, ids: Sequence[int]) -> list[EventRow]:
    """The same by row ids."""
    return [row for part in chunked(ids, 500) for row in _rows(connection, _SELECT.where(_e.id.in_(part)))]


def matching(
    connection: Connection, query: Query, window: range, limit: int, *, rising: bool = False
) -> list[EventRow]:
    """At most ``limit`` events of a window, the newest first unless ``rising``. One range of the primary key."""
    equal = (
        (_e.aggregate_type, query.aggregate_type),
        (_e.aggregate_id, query.aggregate_id),
        (_e.event_key, query.key),
        (_e.event_type, query.event_type),
    )
    found: Select[Any] = _SELECT.where(*(column == value for column, value in equal if value is not None))
    if query.anything is not None:
        found = found.where(or_(*(one == query.anything for one in (_e.event_key, _e.aggregate_id, _e.event_type))))
    if query.since is not None:
        found = found.where(_e.recorded_at >= query.since.astimezone(UTC))
    if query.until is not None:
        found = found.where(_e.recorded_at <= query.until.astimezone(UTC))
    found = using(found, outbox_event).order_by(_e.id if rising else _e.id.desc()).limit(limit)
    if query.error is None:
        return _rows(connection, found.where(within(_e.id, window)))
    # No join: to save itself a sort, PostgreSQL would walk down all events.
    failed = sorted(_failed_with(connection, query.error, window), reverse=not rising)
    rows = (row for part in chunked(failed, 500) for row in _rows(connection, found.where(_e.id.in_(part))))
    return [*islice(rows, limit)]


def newest_below(connection: Connection, number: int) -> int:
    """The highest row id below this one; 0 where there is none."""
    return connection.scalar(select(func.max(_e.id)).where(_e.id < number)) or 0


def first_from(connection: Connection, number: int) -> tuple[int, datetime] | None:
    """Row id and time of the first event from this row id on."""
    row = connection.execute(select(_e.id, _e.recorded_at).where(_e.id >= number).order_by(_e.id).limit(1)).first()
    return None if row is None else (row[0], clock.aware(row[1]))


def ids_between(connection: Connection, since: datetime | None, until: datetime | None = None) -> range:
    """The row ids of what was recorded in this time, and of some seconds around it."""
    ids = range(connection.scalar(select(func.min(_e.id))) or 1, (connection.scalar(select(func.max(_e.id))) or 0) + 1)
    return range(
        ids.start if since is None else _first_after(connection, since - _DISORDER, ids),
        ids.stop if until is None else _first_after(connection, until + _DISORDER, ids),
    )


def _first_after(connection: Connection, moment: datetime, ids: range) -> int:
    """By bisection: 24 look-ups for ten million events."""
    low, high = ids.start, ids.stop
    while low < high:
        middle = (low + high) // 2
        found = first_from(connection, middle)
        if found is not None and found[1] < moment:
            low = found[0] + 1
        else:
            high = middle
    return low


def _failed_with(connection: Connection, words: str, window: range) -> set[int]:
    def of(table: Table, index: str) -> Select[Any]:
        found = select(table.c.id).where(within(table.c.id, window), table.c.error.contains(words, autoescape=True))
        return using(found, table, index)

    everywhere = union_all(
        of(outbox_parked, "outbox_parked_state").where(outbox_parked.c.state.in_(PARKED)),
        *([of(outbox_attempt, "PRIMARY")] if has_table(connection, outbox_attempt.name) else []),
        of(outbox_replay, "outbox_replay_event"),
    )
    return set(connection.scalars(everywhere))


_SELECT: Final = select(
    *(_e.id, _e.event_id, _e.event_type, _e.aggregate_type, _e.aggregate_id, _e.event_key),
    *(_e.destination, _e.routing_key, _e.more_destinations, _e.recorded_at),
)


def _rows(connection: Connection, query: Select[Any]) -> list[EventRow]:
    return [
        EventRow._make((*front, _destinations(first, routing_key, more), clock.aware(at)))
        for *front, first, routing_key, more, at in connection.execute(query).all()
    ]


def _destinations(first: str, routing_key: str | None, more: str | None) -> tuple[Destination, ...]:
    found = [Destination(first, routing_key)]
    while more and any(following := destination_of(len(found), first, routing_key, more)):
        found.append(following)
    return tuple(found)

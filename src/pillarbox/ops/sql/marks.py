"""What an inbox knows of events. Marks have no index by time and effects none by event: both are read in stretches."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime
from typing import Final, NamedTuple

from sqlalchemy import Connection, func, or_, select

from pillarbox.db.clock import aware
from pillarbox.db.inspection import check_schema, has_table
from pillarbox.db.schema import inbox_effect, inbox_event
from pillarbox.ops.sql.indexes import using
from pillarbox.retention.inbox_pruner import next_consumer

STRETCH: Final = 10_000
IN_DOUBT: Final = ("started", "unknown")
DEAD: Final = "dead"
"""The state of the row by which a consumer notes that it has set an event aside; its answer is the source."""

_m: Final = inbox_event.c
_f: Final = inbox_effect.c


class EffectRow(NamedTuple):
    """One step that a consumer took for an event outside its database."""

    effect_id: str
    consumer: str
    event_id: str
    step: str
    state: str
    attempts: int
    answer: str | None
    error: str | None
    started_at: datetime


def consumers(connection: Connection, *, optional: bool) -> list[str] | None:
    """All that have a mark. Without an inbox: None if ``optional``, else TablesMissingError (PB-006)."""
    if optional and not has_table(connection, inbox_event.name):
        return None
    check_schema(connection, "inbox")
    found = [""]
    while (following := next_consumer(connection, found[-1])) is not None:
        found.append(following)
    return found[1:]


def marks_of(connection: Connection, event_id: str, names: Sequence[str]) -> dict[str, datetime]:
    """Which of these consumers have applied the event, and when."""
    found = select(_m.consumer, _m.applied_at).where(_m.consumer.in_(names), _m.event_id == event_id)
    return {name: aware(at) for name, at in connection.execute(found)}


def knows_any(connection: Connection, consumer: str, event_ids: Sequence[str]) -> bool:
    """Whether the consumer has applied one of these events."""
    found = select(_m.event_id).where(_m.consumer == consumer, _m.event_id.in_(event_ids))
    return connection.scalar(found.limit(1)) is not None


def newest(connection: Connection, consumer: str, now: datetime) -> tuple[datetime, float] | None:
    """When its newest event was applied, and how many seconds old that was. Ids of version 7 begin with their time."""
    soon = f"{int(now.timestamp() + 3_600) * 1000:012x}"[:8]
    found = using(select(_m.event_id, _m.applied_at), inbox_event).where(_m.consumer == consumer, _m.event_id < soon)
    row = connection.execute(found.order_by(_m.event_id.desc()).limit(1)).first()
    if row is None or not (made := re.match(r"([0-9a-f]{8})-([0-9a-f]{4})-7", row.event_id)):
        return None
    return aware(row.applied_at), aware(row.applied_at).timestamp() - int(made[1] + made[2], 16) / 1000


def marks_since(
    connection: Connection, consumer: str, since: datetime, after: str
) -> tuple[list[tuple[str, datetime]], str | None]:
    """The young marks in the stretch behind the event id ``after``, and its last id (None: it was the end)."""
    behind = (_m.consumer == consumer, _m.event_id > after)
    ahead = using(select(_m.event_id), inbox_event).where(*behind).order_by(_m.event_id)
    last = connection.scalar(ahead.offset(STRETCH - 1).limit(1))
    young = ahead.add_columns(_m.applied_at).where(_m.applied_at >= since)
    rows = connection.execute(young if last is None else young.where(_m.event_id <= last)).all()
    return [(event_id, aware(at)) for event_id, at in rows], last


def effects_of(
    connection: Connection, event_id: str, since: datetime, ends: Sequence[datetime]
) -> tuple[list[EffectRow], bool]:
    """The event's effects, and whether all since then were looked at. In each state it reads the stretch that begins at
    ``since``; if that is not all, also those that lead up to each of ``ends``."""
    ids, complete = set[str](), True
    for state in (*IN_DOUBT, "not_done", "done", DEAD):
        of_state = using(select(_f.effect_id, _f.event_id), inbox_effect, "inbox_effect_state").where(_f.state == state)
        stretches = [of_state.where(_f.started_at >= since).order_by(_f.started_at).limit(STRETCH).subquery()]
        if connection.scalar(select(func.count()).select_from(stretches[0])) == STRETCH:
            complete, backwards = False, of_state.order_by(_f.started_at.desc()).limit(STRETCH)
            stretches += [backwards.where(_f.started_at <= end).subquery() for end in ends]
        for one in stretches:
            ids.update(connection.scalars(select(one.c.effect_id).where(one.c.event_id == event_id)))
    rows = connection.execute(select(*_f[EffectRow._fields]).where(_f.effect_id.in_(ids)))
    return [EffectRow._make((*front, aware(at))) for *front, at in rows], complete


def effects_in(connection: Connection, state: str, since: datetime, after: str) -> list[EffectRow]:
    """The next page of effects in a state, behind the one that began at ``since`` and has the id ``after``."""
    # SQLite's times are texts, of which the stored ones have three digits less than a parameter.
    at = _f.started_at if connection.dialect.name != "sqlite" else func.printf("%s000", _f.started_at)
    found = select(*_f[EffectRow._fields]).where(_f.state == state, at >= since, or_(at > since, _f.effect_id > after))
    rows = connection.execute(found.order_by(_f.started_at, _f.effect_id).limit(STRETCH // 10))
    return [EffectRow._make((*front, aware(began))) for *front, began in rows]

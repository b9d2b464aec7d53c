"""Read inbox records and external effects for the operator tools.

Inbox records have no index on time, so queries on that column scan at most `SCAN_SIZE` rows per statement.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from sqlalchemy import ARRAY, ColumnElement, Connection, String, any_, cast, func, or_, select

from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db import clock
from pillarbox.db.clock import aware
from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE, dialect_of, with_index
from pillarbox.db.inspection import check_schema, has_table
from pillarbox.db.schema import inbox_effect, inbox_event, inbox_hold, inbox_parked, inbox_repair
from pillarbox.effects.sql.records import WILL_BE_RETRIED
from pillarbox.events.ids import is_uuid
from pillarbox.ops.sql.snapshot import EffectsInDoubt

SCAN_SIZE: Final = 10_000
IN_DOUBT_STATES: Final = ("started", "unknown")
MAX_CALL_DURATION: Final = timedelta(minutes=5)
"""If an effect has been in the state "started" for longer than this, its call is assumed to have been interrupted."""

HOLD_CONSUMER: Final[ColumnElement[str]] = inbox_hold.c.consumer + func.substr(inbox_hold.c.claim, 1, 0)
"""Equals the hold's `consumer`, but makes the server scan the table. An index scan would read a page for each hold."""

REPAIR_ORDER: Final[ColumnElement[int]] = inbox_repair.c.seq + 0
"""Sorts one event's repairs. With the plain column, PostgreSQL would read all repairs through the primary key."""

_SAMPLE_SIZE: Final = 1_000
_record: Final = inbox_event.c
_IS_APPLIED: Final = _record.applied_at.is_not(None)
_effect: Final = inbox_effect.c


class EffectRow(NamedTuple):
    """A row of `pillarbox_inbox_effect`: one external call that a consumer made for an event."""

    effect_id: str
    consumer: str
    event_id: str
    step: str
    state: str
    attempts: int
    answer: str | None
    error: str | None
    started_at: datetime


_SELECT_EFFECTS: Final = select(*_effect[EffectRow._fields])


def list_consumers(connection: Connection, *, optional: bool) -> list[str] | None:
    """Return the consumers that have records, holds or heartbeats, or None if there is no inbox and `optional` is set.

    Raises:
        TablesMissingError: The database has no inbox and `optional` is not set (PB-006).
    """
    if optional and not has_table(connection, inbox_event.name):
        return None

    check_schema(connection, "inbox")
    names = list_consumers_with_records(connection)
    names += connection.scalars(select(HOLD_CONSUMER).distinct())
    return sorted({*names, *(beat.consumer for beat in heartbeats.read(connection))})


def list_consumers_with_records(connection: Connection) -> list[str]:
    """Return the names in `pillarbox_inbox_event`. One query reads one entry of the primary key for each name."""
    if dialect_of(connection) is MYSQL:  # It uses a loose index scan, which the other databases do not have.
        return list(connection.scalars(select(_record.consumer).distinct()))

    sql = (
        "WITH RECURSIVE found (name) AS (SELECT MIN(consumer) FROM pillarbox_inbox_event UNION ALL"
        " SELECT (SELECT MIN(consumer) FROM pillarbox_inbox_event WHERE consumer > name) FROM found"
        " WHERE name IS NOT NULL) SELECT name FROM found WHERE name IS NOT NULL"
    )
    return list(connection.exec_driver_sql(sql).scalars())


def read_applied_times(connection: Connection, event_id: str, consumers: Sequence[str]) -> dict[str, datetime]:
    """Return when each of these consumers applied the event. Consumers that have not applied it are omitted."""
    query = select(_record.consumer, _record.applied_at).where(
        _record.consumer.in_(consumers), _record.event_id == event_id, _IS_APPLIED
    )
    return {consumer: aware(applied_at) for consumer, applied_at in connection.execute(query)}


def resolve_producer_id(connection: Connection, event_id: str) -> str:
    """Return an event ID that a consumer has derived from this UUID, or else the argument. Parked events come first."""
    consumers = list_consumers(connection, optional=True)
    if not (consumers and is_uuid(event_id)):
        return event_id

    for table in (inbox_parked, inbox_event):
        ids = select(table.c.event_id).where(table.c.consumer.in_(consumers)).order_by(table.c.event_id)
        is_in_range = table.c.event_id.between(event_id, f"{event_id}~g")
        stored_id: str | None = connection.scalar(ids.where(is_in_range).limit(1))
        if stored_id:
            return stored_id
    return event_id


def match_records(connection: Connection, event_ids: Sequence[str]) -> ColumnElement[bool]:
    """Return the condition that an inbox record has one of these event IDs."""
    if dialect_of(connection) is not POSTGRES:
        return _record.event_id.in_(event_ids)

    # The subquery hides the list's length. For a long list, PostgreSQL may read all of a consumer's records.
    ids = select(func.unnest(cast(list(event_ids), ARRAY(String))))
    return _record.event_id == any_(func.array(ids.scalar_subquery()))


def has_applied_any(connection: Connection, consumer: str, event_ids: Sequence[str]) -> bool:
    has_id = match_records(connection, event_ids)
    query = select(_record.event_id).where(_record.consumer == consumer, has_id, _IS_APPLIED)
    return connection.scalar(query.limit(1)) is not None


def find_received(connection: Connection, consumer: str, event_ids: Sequence[str]) -> set[str]:
    """Return those of the events that the consumer has applied or parked."""
    # One statement cannot miss an event that is being applied and removed from the parked events.
    applied, parked = (
        select(table.c.event_id).where(table.c.consumer == consumer, table.c.event_id.in_(event_ids))
        for table in (inbox_event, inbox_parked)
    )
    return set(connection.scalars(applied.where(_IS_APPLIED).union_all(parked)))


def probe_grants(connection: Connection) -> object:
    """Run a query that every role with access to the inbox may run."""
    return connection.exec_driver_sql("SELECT 1 FROM pillarbox_inbox_revision WHERE 1 = 0")


def is_read_only(connection: Connection) -> bool:
    """Return whether the server is a replica, or is configured to reject writes."""
    sql = {
        POSTGRES: "SELECT pg_is_in_recovery() OR current_setting('default_transaction_read_only') = 'on'",
        MYSQL: "SELECT CAST(@@global.read_only AS CHAR) NOT IN ('0', 'OFF')",
    }.get(dialect_of(connection))
    return sql is not None and bool(connection.exec_driver_sql(sql).scalar())


def read_latest_applied(connection: Connection, consumer: str, now: datetime) -> tuple[datetime, float] | None:
    """Return when the consumer applied its newest event, and the event's age in seconds at that time.

    This relies on UUIDv7 event IDs, which start with a timestamp. For other IDs the result is None.
    """
    # IDs that are not UUIDv7 may sort after the newest event. To skip them, ignore IDs that start with a future time.
    future_id_prefix = f"{int(now.timestamp() + 3_600) * 1000:012x}"[:8]
    query = with_index(select(_record.event_id, _record.applied_at), inbox_event).where(
        _record.consumer == consumer, _record.event_id < future_id_prefix, _IS_APPLIED
    )

    row = connection.execute(query.order_by(_record.event_id.desc()).limit(1)).first()
    if row is None:
        return None

    timestamp = re.match(r"([0-9a-f]{8})-([0-9a-f]{4})-7", row.event_id)
    if not timestamp:
        return None

    applied_at = aware(row.applied_at)
    high_digits, low_digits = timestamp.groups()
    created_ms = int(high_digits + low_digits, 16)
    return applied_at, applied_at.timestamp() - created_ms / 1000


def scan_records(
    connection: Connection, consumer: str, since: datetime, after: str
) -> tuple[list[tuple[str, datetime]], str | None]:
    """Scan the consumer's next `SCAN_SIZE` inbox records after the event ID `after`.

    Returns:
        The event ID and time of each record applied since `since`, and the `after` for the next call (None at the end).
    """
    remaining = (
        with_index(select(_record.event_id), inbox_event)
        .where(_record.consumer == consumer, _record.event_id > after)
        .order_by(_record.event_id)
    )

    last_id = connection.scalar(remaining.offset(SCAN_SIZE - 1).limit(1))
    recent = remaining.add_columns(_record.applied_at).where(clock.is_since(_record.applied_at, since))
    if last_id is not None:
        recent = recent.where(_record.event_id <= last_id)

    rows = connection.execute(recent).all()
    return [(event_id, aware(applied_at)) for event_id, applied_at in rows], last_id


def find_effects(connection: Connection, event_id: str) -> list[EffectRow]:
    """Return the event's effects. This uses the index `pillarbox_inbox_effect_event`."""
    return _fetch_effects(connection, _SELECT_EFFECTS.where(_effect.event_id == event_id))


def read_effects_page(connection: Connection, state: str, since: datetime, after: str) -> list[EffectRow]:
    """Return the next page of effects in a state, ordered by start time and then by ID.

    `since` and `after` are the start time and the ID of the last effect on the previous page.
    """
    # SQLite compares timestamps as text. Pad the stored milliseconds, because SQLAlchemy sends microseconds.
    started_at = func.printf("%s000", _effect.started_at) if dialect_of(connection) is SQLITE else _effect.started_at
    query = _SELECT_EFFECTS.where(
        _effect.state == state, started_at >= since, or_(started_at > since, _effect.effect_id > after)
    )
    return _fetch_effects(connection, query.order_by(_effect.started_at, _effect.effect_id).limit(SCAN_SIZE // 10))


def _fetch_effects(connection: Connection, query: Any) -> list[EffectRow]:
    return [EffectRow._make((*columns, aware(started_at))) for *columns, started_at in connection.execute(query)]


def summarize_effects(connection: Connection) -> list[EffectsInDoubt]:
    """Count each consumer's effects in doubt that need an operator, up to `_SAMPLE_SIZE` of each state."""
    if not has_table(connection, inbox_effect.name):  # the database has no inbox
        return []

    newest = select(_effect.consumer, _effect.started_at).order_by(_effect.started_at.desc()).limit(_SAMPLE_SIZE)
    is_interrupted = (_effect.state == "started") & (_effect.started_at < clock.read(connection) - MAX_CALL_DURATION)

    start_times: dict[str, list[datetime]] = defaultdict(list)
    is_exact = True
    for condition in (_effect.state == "unknown", is_interrupted):
        rows = connection.execute(newest.where(condition, ~WILL_BE_RETRIED)).all()
        if len(rows) >= _SAMPLE_SIZE:
            is_exact = False
        for row in rows:
            start_times[row.consumer].append(aware(row.started_at))

    return [EffectsInDoubt(consumer, len(times), min(times), is_exact) for consumer, times in start_times.items()]

"""Read the consumers' parked events for `status`, `trace` and `reconcile`. No query reads a payload.

A parked event was acknowledged to the broker, but is not finished. See `inbox/parking.py`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, Select, case, func, select

from pillarbox.db import clock
from pillarbox.db.clock import aware
from pillarbox.db.dialects import with_index
from pillarbox.db.inspection import has_table
from pillarbox.db.schema import inbox_hold, inbox_parked, inbox_repair
from pillarbox.inbox import heartbeats
from pillarbox.inbox.parking import STATES
from pillarbox.ops.consumer_health import ParkedFacts, ParkedGroup, is_running
from pillarbox.ops.sql.inbox import read_latest_applied

PAGE_SIZE: Final = 1_000

_MAX_UNKNOWN_TYPES: Final = 5
_MAX_ACTIONS: Final = 100
_parked: Final = inbox_parked.c
_hold: Final = inbox_hold.c
_ERROR: Final = func.substr(_parked.error, 1, 500)
_WITH_HOLD: Final = inbox_parked.join(
    inbox_hold, (_hold.key_hash == _parked.key_hash) & (_hold.consumer == _parked.consumer)
)


class ParkedRow(NamedTuple):
    """One parked event. `due_at` is when the first event of its key runs next, or None if that is a dead letter."""

    consumer: str
    event_id: str
    source: str
    state: str
    attempts: int
    error: str
    is_claimed: bool
    parked_at: datetime
    due_at: datetime | None


class ActionRow(NamedTuple):
    """An operator's action on a parked event. `error` is the event's error at that time."""

    consumer: str
    action: str
    acted_by: str
    reason: str
    error: str
    acted_at: datetime


def summarize(connection: Connection, database: str) -> list[ParkedFacts]:
    """Count the parked events of each consumer that has any. The counts are exact.

    Times are converted to ages, because the clock of an inbox's database may differ from that of the outbox's.
    """
    if not has_table(connection, inbox_parked.name):
        return []
    now, groups = clock.read(connection), defaultdict(list)
    hold_state = case(
        (_hold.due_at.is_(None), "dead"), (_hold.claim != "", "running"), (_hold.due_at <= now, "due"), else_="backoff"
    )
    events = _select_by_state(
        *_parked["consumer", "state", "key_hash", "size", "parked_at"],
        *_hold["source", "due_at"],
        hold_state.label("hold"),
    ).subquery()
    names = events.c["consumer", "source", "state", "hold"]
    totals = func.count(), func.count(events.c.key_hash.distinct()), func.sum(events.c.size)
    query = select(*names, *totals, func.min(events.c.parked_at), func.min(events.c.due_at)).group_by(*names)
    rows: Sequence[Any] = connection.execute(query).all()
    for consumer, source, state, hold, count, keys, size, parked_at, due_at in rows:
        age, overdue = (max(0.0, (now - aware(time or now)).total_seconds()) for time in (parked_at, due_at))
        groups[consumer].append(ParkedGroup(source, state, hold, count, keys, int(size), age, overdue))
    summaries = [ParkedFacts(consumer, database, sorted(groups[consumer])) for consumer in sorted(groups)]
    return [_add_failures(connection, parked, now) if parked.count("RETRY", "DEAD") else parked for parked in summaries]


def _select_by_state(*columns: Any) -> Select[Any]:
    """On MySQL, the index has all columns of `inbox_parked` that a count needs, so its large rows are not read."""
    query = select(*columns).select_from(_WITH_HOLD).where(_parked.state.in_(STATES))
    return with_index(query, inbox_parked, "inbox_parked_state")


def _add_failures(connection: Connection, parked: ParkedFacts, now: datetime) -> ParkedFacts:
    def select_newest(state: str, limit: int, *columns: Any) -> Select[Any]:
        query = with_index(select(*columns), inbox_parked, "inbox_parked_state")
        query = query.where(_parked.state == state, _parked.consumer == parked.consumer)
        return query.order_by(_parked.parked_at.desc()).limit(limit)

    newest = {
        state: connection.execute(select_newest(state, 1, _ERROR, _parked.cause)).first() for state in ("RETRY", "DEAD")
    }
    dead = select_newest("DEAD", PAGE_SIZE, _parked.event_type.label("name"), _parked.cause).subquery()
    waiting = select(_hold.missing_handler.label("name")).where(_hold.consumer == parked.consumer).subquery()
    queries = select(waiting.c.name), select(dead.c.name).where(dead.c.cause == "no-handler")
    names = {name for query in queries for name in connection.scalars(query.distinct().limit(_MAX_UNKNOWN_TYPES + 1))}

    # An event that has never failed is not a sign of trouble while its hold is claimed.
    has_waited = (_parked.state != "HELD") | (_hold.claim == "")
    query = _select_by_state(_parked.state, func.count()).where(_parked.consumer == parked.consumer, has_waited)
    if succeeded_at := _read_last_success(connection, parked.consumer, now):
        query = query.where(_parked.parked_at > succeeded_at)
    counts = {row[0]: row[1] for row in connection.execute(query.group_by(_parked.state))}
    return replace(
        parked,
        errors={state: row[0] if row else "" for state, row in newest.items()},
        causes={state: row.cause for state, row in newest.items() if row and row.cause},
        unknown_types=sorted(filter(None, names))[:_MAX_UNKNOWN_TYPES],
        parked_in_a_row=sum(counts.values()) if counts.keys() - {"HELD"} else 0,
        since_success=(now - succeeded_at).total_seconds() if succeeded_at else None,
    )


def _read_last_success(connection: Connection, consumer: str, now: datetime) -> datetime | None:
    """Return when the consumer last applied an event.

    The inbox shows this only for the newest UUIDv7 event ID, and heartbeats show it only for recent processes.
    """
    times = [latest[0]] if (latest := read_latest_applied(connection, consumer, now)) else []
    for beat in heartbeats.read(connection):
        if beat.consumer == consumer and (seconds := beat.report.since_applied) is not None:
            # A busy process has probably applied more events since its heartbeat.
            is_busy = is_running(beat) and seconds < heartbeats.INTERVAL_SECONDS
            times.append(now if is_busy else now - timedelta(seconds=beat.age + seconds))
    return max(times, default=None)


def find_event(connection: Connection, event_id: str) -> tuple[list[ParkedRow], list[ActionRow]]:
    """Return the event's row for each consumer that has parked it, and the operators' latest actions on it."""
    replay = inbox_repair.c
    query = select(*replay[ActionRow._fields]).where(replay.event_id == event_id)
    rows = connection.execute(query.order_by(replay.seq.desc()).limit(_MAX_ACTIONS)).all()
    actions = [ActionRow._make((*columns, aware(acted_at))) for *columns, acted_at in reversed(rows)]
    return _read_rows(connection, _parked.event_id == event_id), actions


def read_page(connection: Connection, consumer: str, after: str) -> list[ParkedRow]:
    """Return the consumer's next `PAGE_SIZE` parked events after the event ID `after`."""
    return _read_rows(connection, _parked.consumer == consumer, _parked.event_id > after)


def _read_rows(connection: Connection, *conditions: Any) -> list[ParkedRow]:
    columns = *_parked["consumer", "event_id", "source", "state", "attempts"], _ERROR
    query = select(*columns, _hold.claim, _parked.parked_at, _hold.due_at).select_from(_WITH_HOLD).where(*conditions)
    query = with_index(query, inbox_parked, "inbox_parked_event").order_by(_parked.event_id).limit(PAGE_SIZE)
    rows: Sequence[Any] = connection.execute(query).all()
    return [
        ParkedRow._make((*values, claim != "", aware(parked_at), due_at and aware(due_at)))
        for *values, claim, parked_at, due_at in rows
    ]

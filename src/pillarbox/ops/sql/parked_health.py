"""Read the consumers' parked events for `status`, `trace` and `reconcile`. No query reads a payload.

A parked event was acknowledged to the broker, but is not finished. See `core/inbox/sql/parking.py`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from sqlalchemy import (
    ColumnElement,
    Connection,
    Join,
    Select,
    Subquery,
    case,
    func,
    select,
    union_all,
)

from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.inbox.sql.parking import STATES
from pillarbox.db import clock
from pillarbox.db.clock import aware
from pillarbox.db.dialects import POSTGRES, dialect_of, with_index
from pillarbox.db.inspection import has_table, read_inbox_catalog_id
from pillarbox.db.schema import inbox_hold, inbox_parked, inbox_repair
from pillarbox.ops.sql.consumer_health import ParkedFacts, ParkedGroup, is_running
from pillarbox.ops.sql.inbox import REPAIR_ORDER, read_latest_applied

PAGE_SIZE: Final = 1_000

_MAX_UNKNOWN_TYPES: Final = 5
_MAX_ACTIONS: Final = 100
_SAMPLE_SIZE: Final = 100
_MAX_HOLD_LOOKUPS: Final = 1_000
_STATE_INDEX: Final = "pillarbox_inbox_parked_state"
_parked: Final = inbox_parked.c
_hold: Final = inbox_hold.c
_ERROR: Final = func.substr(_parked.error, 1, 500)
_IS_UNHINDERED: Final = _hold.due_at.is_not(None) & ~_hold.is_retry & _hold.missing_handler.is_(None)
_SELECT_INDEX: Final = with_index(
    select(*_parked["state", "consumer", "parked_at", "size", "key_hash"]), inbox_parked, _STATE_INDEX
)
_WITH_HOLD: Final = inbox_parked.join(
    inbox_hold, (_hold.key_hash == _parked.key_hash) & (_hold.consumer == _parked.consumer)
)


class ParkedRow(NamedTuple):
    """One parked event. `due_at` is when the first event of its key runs next, or None if that is a dead letter.

    `state` is DEAD, RETRY, HELD or PENDING.
    """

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
    new_event_id: str | None
    acted_at: datetime


def summarize(connection: Connection, database: str) -> list[ParkedFacts]:
    """Count the parked events of each consumer that has any. The total of each state is exact.

    Times are converted to ages, because the clock of an inbox's database may differ from that of the outbox's.
    """
    if not has_table(connection, inbox_parked.name):
        return []

    now = clock.read(connection)
    groups = defaultdict(list)
    read_groups = _count_groups if dialect_of(connection) is POSTGRES else _estimate_groups
    for consumer, group in read_groups(connection, now):
        groups[consumer].append(group)

    catalog_id = read_inbox_catalog_id(connection) if groups else ()
    summaries = []
    for consumer in sorted(groups):
        first_parked_at = now - timedelta(seconds=max(group.age for group in groups[consumer]))
        parked = ParkedFacts(
            consumer, database, sorted(groups[consumer]), first_parked_at=first_parked_at, catalog_id=catalog_id
        )
        if parked.count("RETRY", "DEAD"):
            parked = _add_failures(connection, parked, now)
        summaries.append(parked)
    return summaries


def _count_groups(connection: Connection, now: datetime) -> Iterator[tuple[str, ParkedGroup]]:
    """Join all events with their holds. This scans the index `pillarbox_inbox_parked_state` and the holds once.

    Looking up each event's hold would read three or four pages per event. "+ 0" and the full join force a hash join or
    a merge join, even with outdated statistics.
    """
    events = _SELECT_INDEX.where(_parked.state.in_(STATES)).subquery()
    matches = (_hold.key_hash + 0 == events.c.key_hash + 0) & (_hold.consumer == events.c.consumer)
    return _read_groups(connection, now, events, events.join(inbox_hold, matches, full=True))


def _estimate_groups(connection: Connection, now: datetime) -> Iterator[tuple[str, ParkedGroup]]:
    """Count each state from the index, and divide it by source and hold. MySQL has no reliable hash join.

    If a state has more than `_MAX_HOLD_LOOKUPS` events, the division follows its oldest and its newest events.
    """
    names = _parked["state", "consumer"]
    totals = _SELECT_INDEX.with_only_columns(*names, func.count(), func.sum(_parked.size)).group_by(*names)
    rows: Sequence[Any] = connection.execute(totals.where(_parked.state.in_(STATES))).all()

    for state, consumer, count, size in rows:
        is_sampled = count > _MAX_HOLD_LOOKUPS
        orders = [_parked.parked_at.asc()]
        if is_sampled:
            orders.append(_parked.parked_at.desc())

        in_state = _SELECT_INDEX.where(_parked.state == state, _parked.consumer == consumer)
        ends = (in_state.order_by(order).limit(_MAX_HOLD_LOOKUPS // len(orders)).subquery() for order in orders)
        events = union_all(*(select(end) for end in ends)).subquery()
        matches = (_hold.key_hash == events.c.key_hash) & (_hold.consumer == events.c.consumer)
        sample = [group for _, group in _read_groups(connection, now, events, events.outerjoin(inbox_hold, matches))]

        groups = _scale(sample, count, int(size)) if is_sampled else sample
        for group in groups:
            yield consumer, group


def _scale(sample: Sequence[ParkedGroup], events: int, size: int) -> Iterator[ParkedGroup]:
    """Divide these totals in the proportions of the sample, without a remainder."""
    sampled = sum(group.events for group in sample)
    for group in sample:
        scaled = group._replace(events=events * group.events // sampled, size=size * group.events // sampled)
        sampled -= group.events
        events -= scaled.events
        size -= scaled.size
        yield scaled


def _read_groups(
    connection: Connection, now: datetime, events: Subquery, with_holds: Join
) -> Iterator[tuple[str, ParkedGroup]]:
    hold_state = case(
        (_hold.due_at.is_(None), "dead"), (_hold.claim != "", "running"), (_hold.due_at <= now, "due"), else_="backoff"
    )
    labels = hold_state.label("hold"), _select_shown_state(events.c.state).label("shown")
    joined = select(events, *_hold["source", "due_at"], *labels).select_from(with_holds).subquery().c
    names = joined["consumer", "source", "state", "hold", "shown"]
    totals = func.count(), func.count(joined.key_hash.distinct()), func.sum(joined.size)
    query = select(*names, *totals, func.min(joined.parked_at), func.min(joined.due_at)).group_by(*names)

    rows: Sequence[Any] = connection.execute(query).all()
    for consumer, source, state, hold, shown, count, keys, size, parked_at, due_at in rows:
        if consumer is None or source is None:
            continue  # A hold or its events were deleted by hand.

        age = max(0.0, (now - aware(parked_at or now)).total_seconds())
        overdue = max(0.0, (now - aware(due_at or now)).total_seconds())
        group = ParkedGroup(
            source=source,
            state=state,
            hold=hold,
            events=count,
            keys=keys,
            size=int(size),
            age=age,
            overdue=overdue,
            is_pending=shown == "PENDING",
        )
        yield consumer, group


def _select_shown_state(state: ColumnElement[str]) -> ColumnElement[str]:
    """Return an expression for the state that users see.

    A consumer also stores events as HELD that wait only for a worker, or are running. Users see them as pending.
    """
    return case(((state == "HELD") & _IS_UNHINDERED, "PENDING"), else_=state)


def _add_failures(connection: Connection, parked: ParkedFacts, now: datetime) -> ParkedFacts:
    def select_newest(state: str, limit: int, *columns: Any) -> Select[Any]:
        query = with_index(select(*columns), inbox_parked, _STATE_INDEX)
        query = query.where(_parked.state == state, _parked.consumer == parked.consumer)
        return query.order_by(_parked.parked_at.desc()).limit(limit)

    errors = {}
    causes = {}
    for state in ("RETRY", "DEAD"):
        error, cause = connection.execute(select_newest(state, 1, _ERROR, _parked.cause)).first() or ("", None)
        errors[state] = error
        if cause:
            causes[state] = cause

    succeeded_at = _read_last_success(connection, parked.consumer, now)
    unknown_types = set()
    counts = Counter[str]()
    for state in STATES:
        if not parked.count(state):
            continue

        columns = _parked["key_hash", "parked_at", "event_type", "cause"]
        sample = connection.execute(select_newest(state, _SAMPLE_SIZE, *columns)).all()

        query = with_index(
            select(*_hold["key_hash", "claim", "missing_handler"], _IS_UNHINDERED.label("is_free")), inbox_hold
        )
        in_sample = _hold.key_hash.in_({row.key_hash for row in sample})
        holds = connection.execute(query.where(in_sample, _hold.consumer == parked.consumer)).all()
        unknown_types |= {hold.missing_handler for hold in holds}
        if state == "DEAD":
            unknown_types |= {row.event_type for row in sample if row.cause == "no-handler"}

        # An event that has never failed is not a sign of trouble while its key runs or waits only for a worker.
        pending = {hold.key_hash for hold in holds if (hold.claim or hold.is_free) and state == "HELD"}
        recent = (row for row in sample if succeeded_at is None or aware(row.parked_at) > succeeded_at)
        counts.update(state for row in recent if row.key_hash not in pending)

    has_failed_since_success = bool(counts.keys() - {"HELD"})
    return replace(
        parked,
        errors=errors,
        causes=causes,
        unknown_types=sorted(name for name in unknown_types if name)[:_MAX_UNKNOWN_TYPES],
        parked_in_a_row=sum(counts.values()) if has_failed_since_success else 0,
        since_success=(now - succeeded_at).total_seconds() if succeeded_at else None,
    )


def _read_last_success(connection: Connection, consumer: str, now: datetime) -> datetime | None:
    """Return when the consumer last applied an event.

    The inbox shows this only for the newest UUIDv7 event ID, and heartbeats show it only for recent processes.
    """
    times = []
    latest = read_latest_applied(connection, consumer, now)
    if latest:
        applied_at, _ = latest
        times.append(applied_at)

    for beat in heartbeats.read(connection):
        seconds = beat.report.since_applied
        if beat.consumer != consumer or seconds is None:
            continue

        is_busy = is_running(beat) and seconds < heartbeats.INTERVAL_SECONDS
        if is_busy:
            times.append(now)  # The process has probably applied more events since its heartbeat.
        else:
            times.append(now - timedelta(seconds=beat.age + seconds))

    return max(times, default=None)


def find_event(connection: Connection, event_id: str) -> tuple[list[ParkedRow], list[ActionRow]]:
    """Return the event's row for each consumer that has parked it, and the operators' latest actions on it."""
    replay = inbox_repair.c
    query = select(*replay[ActionRow._fields]).where(replay.event_id == event_id)
    rows = connection.execute(query.order_by(REPAIR_ORDER.desc()).limit(_MAX_ACTIONS)).all()
    actions = [ActionRow._make((*columns, aware(acted_at))) for *columns, acted_at in reversed(rows)]
    return _read_rows(connection, _parked.event_id == event_id), actions


def read_tracebacks(connection: Connection, event_id: str) -> dict[str, str]:
    """Return the traceback of the event's latest failure in each consumer that has parked it."""
    query = select(_parked.consumer, _parked.traceback).where(_parked.event_id == event_id)
    return {row.consumer: row.traceback for row in connection.execute(query)}


def select_failed_states(event_ids: Sequence[str]) -> Select[Any]:
    """Select the ID, consumer, state, source and error of these events wherever they are retrying, held or dead."""
    state = _select_shown_state(_parked.state)
    query = select(*_parked["event_id", "consumer"], state, _parked.source, _ERROR).select_from(_WITH_HOLD)
    query = query.where(_parked.event_id.in_(event_ids), state != "PENDING")
    return with_index(query, inbox_parked, "pillarbox_inbox_parked_event")


def read_page(connection: Connection, consumer: str, after: str) -> list[ParkedRow]:
    """Return the consumer's next `PAGE_SIZE` parked events after the event ID `after`."""
    return _read_rows(connection, _parked.consumer == consumer, _parked.event_id > after)


def _read_rows(connection: Connection, *conditions: Any) -> list[ParkedRow]:
    columns = *_parked["consumer", "event_id", "source"], _select_shown_state(_parked.state), _parked.attempts, _ERROR
    query = select(*columns, _hold.claim, _parked.parked_at, _hold.due_at).select_from(_WITH_HOLD).where(*conditions)
    query = with_index(query, inbox_parked, "pillarbox_inbox_parked_event").order_by(_parked.event_id).limit(PAGE_SIZE)

    rows: Sequence[Any] = connection.execute(query).all()
    return [
        ParkedRow._make((*unchanged, claim != "", aware(parked_at), aware(due_at) if due_at else None))
        for *unchanged, claim, parked_at, due_at in rows
    ]

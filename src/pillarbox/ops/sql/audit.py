"""Record operator actions in an audit log, and prevent two operators from performing the same action.

Dashboard actions on the same subject (such as a key) are numbered, and the number is part of the primary key of
`pillarbox_audit`. Two operators who saw the same previous action both try to insert the same next number, and only one
of them succeeds.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from itertools import groupby
from typing import Any, Final

from sqlalchemy import ColumnElement, Connection, Row, Select, Table, func, literal, select, update
from sqlalchemy.exc import IntegrityError

from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import with_index
from pillarbox.db.inspection import has_table
from pillarbox.db.schema import inbox_audit, inbox_repair, outbox_audit, outbox_repair, sanitize_text
from pillarbox.db.sql.audit_log import OpenAuditEntry, choose_table

MAX_ENTRIES: Final = 100
_MAX_REPAIR_ROWS: Final = 200_000
_REPAIRS_PER_PAGE: Final = 1_000
_MAX_NAMED_EVENTS: Final = 3
_SEQUENCE_DIGITS: Final = 8
_SAME_ACTION_WINDOW: Final = timedelta(minutes=1)

_HASH_LENGTH: Final = 32  # The hash is part of a stored ID, so this must never change.
_MAX_DETAIL_LENGTH: Final = 500
_MAX_SUBJECT_LENGTH: Final = 255


@dataclass(frozen=True, slots=True)
class AuditEntry:
    """One action by an operator.

    Attributes:
        subject: The target of the action, such as a key or an event type.
        count: The number of events or keys that the action changed.
        outcome: "started" until the action finishes. If the process crashes, the outcome stays "started".
        detail: The error of the action itself, if any. An event's error is never stored, because `erase` could miss it.
        id: The action ID. Empty if the entry summarizes rows of `pillarbox_repair` or `pillarbox_inbox_repair`.
        from_dashboard: Whether the dashboard wrote the entry.
        is_partial: True if older rows were not read. `count` is then a lower bound, and earlier actions are missing.
        event_ids: The changed events, oldest change first, if the entry has no `id`.
    """

    at: datetime
    by: str
    action: str
    subject: str
    reason: str
    count: int = 0
    outcome: str = "done"
    detail: str = ""
    id: str = ""
    from_dashboard: bool = False
    is_partial: bool = False
    event_ids: Sequence[str] = ()


def name_events(event_ids: Sequence[str]) -> str:
    """Return the first IDs, and the number of the others."""
    others = len(event_ids) - _MAX_NAMED_EVENTS
    return ", ".join(event_ids[:_MAX_NAMED_EVENTS]) + (f" +{others:,}" if others > 0 else "")


def next_action_id(connection: Connection, subject: str) -> tuple[str, AuditEntry | None]:
    """Return the ID for the next action on this subject, and the previous action if there is one."""
    prefix = hashlib.sha256(subject.encode()).hexdigest()[:_HASH_LENGTH]
    previous = _read_last_action(connection, prefix)
    if previous:
        sequence_no = int(previous.action_id[-_SEQUENCE_DIGITS:]) + 1
        previous_entry = _to_entry(previous)
    else:
        sequence_no = 1
        previous_entry = None

    return f"{prefix}{sequence_no:0{_SEQUENCE_DIGITS}}", previous_entry


def start_action(transactions: Transactions, action: OpenAuditEntry) -> bool:
    """Record an action before it is performed. Return False if its ID is taken; the caller must then do nothing."""
    # If the connection fails during the commit, the insert is retried and may find its own row. The random request ID
    # distinguishes that row from the row of another request.
    request_id = secrets.token_hex(16)
    transactions.write(partial(_insert_action, action=action, request_id=request_id))
    stored = transactions.read(partial(_read_last_action, id_prefix=action.id))
    return stored is not None and stored.request_id == request_id


def finish_action(connection: Connection, action_id: str, count: int, outcome: str, detail: str, subject: str) -> None:
    table = choose_table(connection)
    statement = update(table).where(table.c.action_id == action_id)
    stored_detail = sanitize_text(detail[:_MAX_DETAIL_LENGTH])
    subject = sanitize_text(subject)[:_MAX_SUBJECT_LENGTH]
    connection.execute(statement.values(affected=count, outcome=outcome, detail=stored_detail, subject=subject))


def get_entry(connection: Connection, action_id: str) -> AuditEntry | None:
    """Return a dashboard action. ``action_id`` comes from a URL, so it is validated first."""
    if not re.fullmatch("[0-9a-f]{40}", action_id):
        return None

    row = _read_last_action(connection, action_id)
    return _to_entry(row) if row else None


def read_outbox_entries(connection: Connection) -> list[AuditEntry]:
    """Return the most recent actions on an outbox and on its deliveries."""
    entries = list(map(_to_entry, connection.execute(_select_newest(outbox_audit))))
    for entry in _summarize_repairs(connection, outbox_repair, literal(""), outbox_repair.c.id):
        entries.append(replace(entry, event_ids=[f"row:{row_id}" for row_id in entry.event_ids]))
    return entries


def read_inbox_entries(connection: Connection) -> list[AuditEntry]:
    """Return the most recent prunes, erasures, resolved effects and actions on parked events, if there is an inbox."""
    if not has_table(connection, inbox_audit.name):
        return []

    entries = []
    for row in connection.execute(_select_newest(inbox_audit)):
        verdict = "corrected" if row.previous_state == "done" else row.verdict
        entries.append(replace(_to_entry(row), detail=verdict or row.detail or ""))

    return [*entries, *_summarize_repairs(connection, inbox_repair, *inbox_repair.c["consumer", "event_id"])]


def _select_newest(log: Table) -> Select[Any]:
    """Return the query for the newest entries of an audit log. Without the hint, MySQL may sort the whole log."""
    return with_index(select(log), log, f"{log.name}_time").order_by(log.c.acted_at.desc()).limit(MAX_ENTRIES)


def merge_entries(entries: Iterable[AuditEntry]) -> list[AuditEntry]:
    """Sort entries newest first, and drop duplicates.

    A dashboard action is recorded twice: by the dashboard, and by the operation that it runs, such as a replay.
    Likewise, an action such as a redirect has its own entry, and one without an ID for the events that it changed.
    An action accounts for only as many of those events as it has changed. The others belong to another action.
    """
    oldest_first = sorted(entries, key=lambda entry: entry.at)
    dashboard_actions = [entry for entry in oldest_first if entry.from_dashboard]
    actions = [*dashboard_actions]
    for entry in oldest_first:
        originals = (other for other in dashboard_actions if other.subject == entry.subject)
        if entry.id and not entry.from_dashboard and not any(_is_similar(entry, other) for other in originals):
            actions.append(entry)

    summaries = [entry for entry in oldest_first if not entry.id]
    for action in actions:
        _subtract_events(action, summaries)

    merged = actions + [
        replace(entry, detail=name_events(entry.event_ids), event_ids=()) for entry in summaries if entry.count
    ]
    return sorted(merged, key=lambda entry: entry.at, reverse=True)[:MAX_ENTRIES]


def _subtract_events(action: AuditEntry, summaries: list[AuditEntry]) -> None:
    """Remove an action's events from the similar summaries: from those that begin after it, and then the nearest."""
    similar = [index for index, entry in enumerate(summaries) if _is_similar(entry, action)]
    similar.sort(key=lambda index: (summaries[index].at < action.at, abs(summaries[index].at - action.at)))

    remaining = action.count
    for index in similar:
        entry = summaries[index]
        count = max(0, entry.count - remaining)
        remaining -= entry.count - count
        event_ids = entry.event_ids[:count] if entry.at < action.at else entry.event_ids[entry.count - count :]
        summaries[index] = replace(entry, count=count, event_ids=event_ids)


def _is_similar(entry: AuditEntry, dashboard_action: AuditEntry) -> bool:
    if entry.by != dashboard_action.by or entry.reason != dashboard_action.reason:
        return False

    # A replay of an event that waits for a retry is recorded as "retry".
    other_name = {"replay": "retry", "discard-unfinished": "discard"}.get(dashboard_action.action)
    is_same_action = entry.action in (dashboard_action.action, other_name)
    return is_same_action and abs(entry.at - dashboard_action.at) < _SAME_ACTION_WINDOW


def _summarize_repairs(
    connection: Connection, table: Table, subject: ColumnElement[str], event: ColumnElement[Any]
) -> list[AuditEntry]:
    """Return one entry for consecutive repair rows with the same operator, action, subject, reason and minute."""
    entries = []
    rows_read = 0
    newest_first = _iter_repairs(connection, table, subject, event)
    for (by, action, name, reason, _minute), group in groupby(newest_first, _grouping_key):
        rows = list(group)[::-1]
        rows_read += len(rows)
        is_partial = rows_read >= _MAX_REPAIR_ROWS
        if is_partial or action not in ("erase", "rename"):  # An erasure has its own entry.
            entry = AuditEntry(clock.aware(rows[0].acted_at), by, action, name, reason, count=len(rows))
            entries.append(replace(entry, is_partial=is_partial, event_ids=[row.event for row in rows]))
        if len(entries) == MAX_ENTRIES:
            break

    return entries


def _iter_repairs(
    connection: Connection, table: Table, subject: ColumnElement[str], event: ColumnElement[Any]
) -> Iterator[Row[Any]]:
    """Yield the newest rows of `pillarbox_repair` or `pillarbox_inbox_repair`, reading one page at a time."""
    repair = table.c
    columns = (
        event.label("event"),
        *repair["seq", "acted_at", "acted_by", "action"],
        subject,
        func.substr(repair.reason, 1, 600),
    )
    newest = select(*columns).order_by(repair.seq.desc()).limit(_REPAIRS_PER_PAGE)

    query = newest
    for _ in range(_MAX_REPAIR_ROWS // _REPAIRS_PER_PAGE):
        rows = connection.execute(query).all()
        yield from rows
        if len(rows) < _REPAIRS_PER_PAGE:
            return
        query = newest.where(repair.seq < rows[-1].seq)


def _grouping_key(row: Sequence[Any]) -> tuple[Any, ...]:
    """Return the values that the repair rows of one action share: the columns after the time, and the minute."""
    _event, _seq, acted_at, *other_columns = row
    return (*other_columns, f"{acted_at:%F %R}")


def _insert_action(connection: Connection, action: OpenAuditEntry, request_id: str) -> None:
    """Insert the action's row, unless a row with this ID exists."""
    try:
        with connection.begin_nested():
            action.insert(connection, choose_table(connection), outcome="started", request_id=request_id)
    except IntegrityError:
        if _read_last_action(connection, action.id) is None:
            raise


def _read_last_action(connection: Connection, id_prefix: str) -> Row[Any] | None:
    """Return the last action whose ID starts with ``id_prefix``. A complete ID selects exactly that action."""
    table = choose_table(connection)
    action_id = table.c.action_id
    query = select(table).where(action_id.between(id_prefix, f"{id_prefix}~"))  # "~" sorts after digits.
    return connection.execute(query.order_by(action_id.desc()).limit(1)).first()


def _to_entry(row: Row[Any]) -> AuditEntry:
    return AuditEntry(
        at=clock.aware(row.acted_at),
        by=row.acted_by,
        action=row.action,
        subject=row.subject,
        reason=row.reason,
        count=row.affected,
        outcome=row.outcome,
        detail=row.detail or "",
        id=row.action_id,
        from_dashboard=row.request_id is not None,
    )

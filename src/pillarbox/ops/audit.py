"""Record operator actions in an audit log, and prevent two operators from performing the same action.

Dashboard actions on the same subject (such as a key) are numbered, and the number is part of the primary key of
`outbox_incident`. Two operators who saw the same previous action both try to insert the same next number, and only one
of them succeeds.
"""

from __future__ import annotations

import hashlib
import json
import re
import secrets
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from itertools import groupby
from typing import Final

from sqlalchemy import Connection, case, func, select
from sqlalchemy.exc import IntegrityError

from pillarbox.db import clock, incidents
from pillarbox.db.incidents import Incident
from pillarbox.db.inspection import has_table
from pillarbox.db.schema import inbox_replay, inbox_resolution, outbox_incident, outbox_replay, sanitize_text
from pillarbox.db.transactions import Transactions
from pillarbox.ops.sql.repair import ACTIONS_BY_PREFIX

MAX_ENTRIES: Final = 100
_MAX_REPLAY_ROWS: Final = 5_000
_SEQUENCE_DIGITS: Final = 8
_SAME_ACTION_WINDOW: Final = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class AuditEntry:
    """One action by an operator.

    Attributes:
        subject: The target of the action, such as a key or an event type.
        count: The number of events or keys that the action changed.
        outcome: "started" until the action finishes. If the process crashes, the outcome stays "started".
        detail: The server's error message, if any.
        id: The action ID. Empty if the entry summarizes rows of `outbox_replay`, or is an acknowledgment.
        is_partial: True if the oldest rows of the action were not read, so that `count` is a lower bound.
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
    is_partial: bool = False


def next_action_id(connection: Connection, subject: str) -> tuple[str, AuditEntry | None]:
    """Return the ID for the next action on this subject, and the previous action if there is one."""
    prefix = hashlib.sha256(subject.encode()).hexdigest()[:32]
    previous = _read_last_action(connection, prefix)
    sequence_no = int(previous.incident_id[-_SEQUENCE_DIGITS:]) + 1 if previous else 1
    return f"{prefix}{sequence_no:0{_SEQUENCE_DIGITS}}", _to_entry(previous) if previous else None


def start_action(
    transactions: Transactions, action_id: str, *, action: str, subject: str, by: str, reason: str
) -> bool:
    """Record an action before it is performed. Return False if the ID is taken; the caller must then do nothing."""
    # If the connection fails during the commit, the insert is retried and may find its own row. A random value
    # ("nonce") distinguishes that row from the row of another request.
    body = json.dumps({"action": action, "reason": reason, "outcome": "started", "nonce": secrets.token_hex(8)})
    transactions.write(partial(_insert_action, action_id=action_id, by=by, subject=subject, body=body))
    stored = transactions.read(partial(_read_last_action, id_prefix=action_id))
    return stored is not None and stored.body == body


def finish_action(connection: Connection, action_id: str, count: int, outcome: str, detail: str) -> None:
    if row := _read_last_action(connection, action_id):
        body = json.dumps(json.loads(row.body) | {"count": count, "outcome": outcome, "detail": detail[:500]})
        incidents.write(
            connection, incidents.ACTION, by=row.reported_by, subject=row.subject, body=body, incident_id=action_id
        )


def get_entry(connection: Connection, action_id: str) -> AuditEntry | None:
    row = _read_last_action(connection, action_id) if _is_dashboard_id(action_id) else None
    return _to_entry(row) if row else None


def read_outbox_entries(connection: Connection) -> list[AuditEntry]:
    """Return the most recent dashboard actions, acknowledged or closed problems, and replays of an outbox."""
    entries = [*map(_to_entry, incidents.newest(connection, incidents.ACTION, MAX_ENTRIES))]
    for kind, action in ((incidents.ACK, "ack"), (incidents.SETTLED, "close"), (incidents.RETIRED, "retire")):
        for row in incidents.newest(connection, kind, MAX_ENTRIES):
            entries.append(AuditEntry(row.reported_at, row.reported_by, action, row.subject, row.body))
    return [*entries, *_read_replay_entries(connection)]


def read_inbox_entries(connection: Connection) -> list[AuditEntry]:
    """Return the most recent prunes, erasures, resolved effects and actions on parked events, if there is an inbox."""
    if not has_table(connection, inbox_resolution.name):
        return []
    columns = inbox_resolution.c
    query = select(
        columns.resolved_at,
        columns.resolved_by,
        columns.effect_id,
        func.substr(columns.reason, 1, 600),
        columns.verdict,
        case((columns.previous_state == "", columns.error)),
    )
    rows = connection.execute(query.order_by(columns.seq.desc()).limit(MAX_ENTRIES))
    entries = [
        AuditEntry(clock.aware(at), by, verdict, reason=reason, id=effect_id, **json.loads(action))
        if action  # The row is from `incidents.Action.record_in_inbox`.
        else AuditEntry(clock.aware(at), by, "resolve", effect_id, reason, count=1, detail=verdict)
        for at, by, effect_id, reason, verdict, action in rows
    ]
    return [*entries, *_read_parked_entries(connection)]


def merge_entries(entries: Iterable[AuditEntry]) -> list[AuditEntry]:
    """Sort entries newest first, and drop duplicates.

    A dashboard action is recorded twice: by the dashboard, and by the operation that it runs, such as a replay.
    Likewise, an action such as a redirect has its own entry, and one without an ID for the events that it changed.
    """
    newest_first = sorted(entries, key=lambda entry: entry.at, reverse=True)
    actions = [entry for entry in newest_first if entry.id]
    dashboard_actions = [entry for entry in actions if _is_dashboard_id(entry.id)]
    return [
        entry
        for entry in newest_first
        if _is_dashboard_id(entry.id)
        or not any(_is_duplicate(entry, other) for other in (dashboard_actions if entry.id else actions))
    ][:MAX_ENTRIES]


def _is_dashboard_id(action_id: str) -> bool:
    return bool(re.fullmatch("[0-9a-f]{40}", action_id))


def _is_duplicate(entry: AuditEntry, dashboard_action: AuditEntry) -> bool:
    # The dashboard's "skip" discards the failed event that blocks a key, so the operation records it as "discard".
    # Its "release" of a key that waits for a retry is recorded as "retry".
    actions = (dashboard_action.action, {"skip": "discard", "release": "retry"}.get(dashboard_action.action))
    matches = (entry.by, entry.reason) == (dashboard_action.by, dashboard_action.reason) and entry.action in actions
    return matches and abs(entry.at - dashboard_action.at) < _SAME_ACTION_WINDOW


def _read_replay_entries(connection: Connection) -> Iterator[AuditEntry]:
    """Yield one entry for each group of consecutive `outbox_replay` rows with the same operator, reason and minute."""
    columns = outbox_replay.c
    query = select(columns.replayed_at, columns.replayed_by, func.substr(columns.reason, 1, 600).label("reason"))
    rows = connection.execute(query.order_by(columns.seq.desc()).limit(_MAX_REPLAY_ROWS)).all()
    cut_off = rows[-1] if len(rows) == _MAX_REPLAY_ROWS else None
    # The table also records other actions than replays. A prefix of the reason tells them apart.
    for (by, reason, _), group in groupby(rows, lambda row: (row.replayed_by, row.reason, f"{row.replayed_at:%F %R}")):
        *newer, oldest = group
        prefix = next(prefix for prefix in ACTIONS_BY_PREFIX if reason.startswith(prefix))
        at, action = clock.aware(oldest.replayed_at), ACTIONS_BY_PREFIX[prefix]
        yield AuditEntry(at, by, action, "", reason.removeprefix(prefix), len(newer) + 1, is_partial=oldest is cut_off)


def _read_parked_entries(connection: Connection) -> Iterator[AuditEntry]:
    """Like `_read_replay_entries`, for `inbox_replay`. The subject is the consumer. An erasure has its own entry."""
    columns = inbox_replay.c
    query = select(
        columns.acted_at, columns.acted_by, columns.action, columns.consumer, func.substr(columns.reason, 1, 600)
    )
    rows = connection.execute(query.order_by(columns.seq.desc()).limit(_MAX_REPLAY_ROWS)).all()
    cut_off = rows[-1] if len(rows) == _MAX_REPLAY_ROWS else None
    for (by, action, consumer, reason, _), group in groupby(rows, lambda row: (*row[1:], f"{row.acted_at:%F %R}")):
        *newer, oldest = group
        if action != "erase":
            at, is_partial = clock.aware(oldest.acted_at), oldest is cut_off
            yield AuditEntry(at, by, action, consumer, reason, len(newer) + 1, is_partial=is_partial)


def _insert_action(connection: Connection, action_id: str, by: str, subject: str, body: str) -> None:
    """Insert the action's row, unless a row with this ID exists."""
    subject = sanitize_text(subject)[:255]
    row = Incident(action_id, incidents.ACTION, clock.read(connection), sanitize_text(by), subject, body, 0, 0)
    try:
        with connection.begin_nested():
            connection.execute(outbox_incident.insert().values(row._asdict()))
    except IntegrityError:
        if _read_last_action(connection, action_id) is None:
            raise


def _read_last_action(connection: Connection, id_prefix: str) -> Incident | None:
    """Return the last action whose ID starts with ``id_prefix``. A complete ID selects exactly that action."""
    incident_id = outbox_incident.c.incident_id
    query = select(outbox_incident).where(incident_id.between(id_prefix, f"{id_prefix}~"))  # "~" sorts after digits.
    row = connection.execute(query.order_by(incident_id.desc()).limit(1)).first()
    if row is None or row.kind != incidents.ACTION:
        return None
    return Incident(*row)._replace(reported_at=clock.aware(row.reported_at))


def _to_entry(row: Incident) -> AuditEntry:
    fields = {name: value for name, value in json.loads(row.body).items() if name != "nonce"}
    return AuditEntry(row.reported_at, row.reported_by, subject=row.subject, id=row.incident_id, **fields)

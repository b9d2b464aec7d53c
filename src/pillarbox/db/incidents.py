"""Read and write ``outbox_incident``, which records problems that relays detected and how operators responded."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final, NamedTuple
from uuid import uuid4

from sqlalchemy import Connection, TextClause, delete, func, insert, select, text, update

from pillarbox.db import clock
from pillarbox.db.backlog import combine_selects
from pillarbox.db.schema import inbox_resolution, outbox_incident, sanitize_text

# The kinds of incidents. "Subject" and "body" are text columns whose meaning depends on the kind.
# The "ID range" is the range of event row IDs from `first_id` to `last_id`.

DATABASE_REWOUND: Final = "database-rewound"
"""The database lost the committed events in the ID range. The subject is when the affected period began."""
ORPHANS: Final = "orphans"
"""Some events in the ID range are orphans."""
SWEPT: Final = "swept"
"""Not a problem, but a progress marker: relays have searched for orphans up to the row ID ``last_id``."""
LOG_INCOMPLETE: Final = "log-incomplete"
"""Some events in the ID range were missing from the transaction log. The subject is their number."""
BROKER: Final = "broker"
"""The broker that the outbox publishes to. There is only one such row, and its ``incident_id`` is also "broker"."""
BROKER_CHANGED: Final = "broker-changed"
"""The broker at the recorded address reported a new cluster ID, or the database broker has lost messages."""
BROKER_COUNT: Final = "broker-count"
"""``last_id`` is the number of messages ever published to the separate database broker in the body. One row."""
LOG_RECOVERED: Final = "log-recovered"
"""A relay recovered from losing its position in the transaction log.

The body is the cause, and the subject is the number of events that the relay queued.
"""
DEBEZIUM_SKIPPED: Final = "debezium-skipped"
"""`pillarbox debezium confirm` did not find some events of the ID range in Kafka. The subject is their number."""
ACTION: Final = "action"
"""An entry in the audit log of operator actions."""
RETENTION: Final = "retention"
"""The latest pruner's retention period in seconds (the subject), and its error if it fails (the body). One row."""
SCHEDULED_RUN: Final = "scheduled-run"
"""The end of the latest run with ``--until-empty --interval``. The subject is that interval in seconds. One row."""
ACK: Final = "ack"
"""An operator has acknowledged a problem and is working on it. The subject identifies the problem's cause."""
SETTLED: Final = "settled"
"""An operator has marked a problem as resolved up to ``reported_at``. The subject identifies the problem's cause."""
RETIRED: Final = "retired"
"""An operator has declared that the consumer, queue or destination in the subject is no longer expected to be read."""


class Incident(NamedTuple):
    """A row of ``outbox_incident``."""

    incident_id: str
    kind: str
    reported_at: datetime
    reported_by: str
    subject: str
    body: str
    first_id: int
    last_id: int


def write(
    connection: Connection,
    kind: str,
    *,
    by: str,
    subject: str = "",
    body: str = "",
    ids: tuple[int, int] = (0, 0),
    incident_id: str | None = None,
) -> None:
    """Insert an incident. If ``incident_id`` already exists, update that incident but keep its time and author.

    Args:
        connection: A connection in a transaction.
        kind: One of the constants in this module.
        by: The relay or operator that reports the incident.
        subject: A short text whose meaning depends on ``kind``.
        body: The details.
        ids: The first and last affected row ID.
        incident_id: Defaults to a new UUID.
    """
    values = {
        "subject": sanitize_text(subject)[:255],
        "body": body if kind == ACTION else sanitize_text(body),  # An action's JSON must not be truncated.
        "first_id": ids[0],
        "last_id": ids[1],
    }
    if incident_id:
        update_existing = update(outbox_incident).where(outbox_incident.c.incident_id == incident_id).values(values)
        if connection.execute(update_existing).rowcount:
            return
    values |= {"incident_id": incident_id or str(uuid4()), "kind": kind, "reported_by": sanitize_text(by)[:255]}
    connection.execute(insert(outbox_incident).values(reported_at=_report_time(connection, kind, subject), **values))


def _report_time(connection: Connection, kind: str, subject: str) -> datetime | TextClause:
    """Return the current time, unless the clock was set back.

    An incident is open if it is newer than the last `SETTLED` row for its kind, so the two must keep their order.
    """
    columns = outbox_incident.c
    earlier = columns.kind == subject if kind == SETTLED else (columns.kind == SETTLED) & (columns.subject == kind)
    now = text(clock.now(connection))
    latest = connection.scalar(select(func.max(columns.reported_at)).where(earlier, columns.reported_at >= now))
    return now if latest is None else latest + timedelta(milliseconds=1)


def newest(connection: Connection, kind: str, limit: int = 50) -> list[Incident]:
    """Return the most recent incidents of one kind, newest first. This uses the index ``outbox_incident_kind``."""
    columns = outbox_incident.c
    query = select(outbox_incident).where(columns.kind == kind).order_by(columns.reported_at.desc()).limit(limit)
    return [Incident(*row)._replace(reported_at=clock.aware(row.reported_at)) for row in connection.execute(query)]


def newest_of_each(connection: Connection, kinds: Sequence[str], limit: int) -> list[Incident]:
    """Return the result of `newest` for each kind, using one query. The kinds must be this module's constants."""
    query = combine_selects(
        f"SELECT {', '.join(Incident._fields)} FROM outbox_incident WHERE kind = '{kind}'"
        f" ORDER BY reported_at DESC LIMIT {limit:d}"
        for kind in kinds
    )
    rows = connection.execute(text(f"{query} ORDER BY reported_at DESC").columns(*outbox_incident.c))
    incidents = [Incident(*row)._replace(reported_at=clock.aware(row.reported_at)) for row in rows]
    return sorted(incidents, key=lambda incident: kinds.index(incident.kind))


def remove(connection: Connection, incident_id: str) -> None:
    """Delete an incident that no longer applies."""
    connection.execute(delete(outbox_incident).where(outbox_incident.c.incident_id == incident_id))


def record_scheduled_run(connection: Connection, *, by: str, interval: float) -> None:
    """Set the `SCHEDULED_RUN` row to the current time."""
    write(connection, SCHEDULED_RUN, by=by, subject=f"{interval:f}", incident_id=SCHEDULED_RUN)
    is_row = outbox_incident.c.incident_id == SCHEDULED_RUN
    connection.execute(update(outbox_incident).where(is_row).values(reported_at=text(clock.now(connection))))


@dataclass(frozen=True, slots=True)
class Action:
    """An entry in the audit log for an action that takes several transactions, such as pruning.

    Each transaction adds its count to the entry, so the entry is correct even if the action is interrupted.
    """

    name: str
    subject: str
    by: str
    reason: str
    id: str = field(default_factory=lambda: str(uuid4()))

    def record(self, connection: Connection, count: int) -> None:
        """Add ``count`` to the entry in the outbox's audit log. The first call creates the entry."""
        query = select(outbox_incident.c.body).where(outbox_incident.c.incident_id == self.id)
        count += json.loads(connection.scalar(query.with_for_update()) or "{}").get("count", 0)
        body = json.dumps({"action": self.name, "reason": sanitize_text(self.reason), "count": count})
        write(connection, ACTION, by=self.by, subject=self.subject, body=body, incident_id=self.id)

    def record_in_inbox(self, connection: Connection, count: int) -> None:
        """Like `record`, for the inbox's audit log. The column ``error`` holds the subject and the count as JSON."""
        is_entry = inbox_resolution.c.effect_id == self.id
        stored = connection.scalar(select(inbox_resolution.c.error).where(is_entry))
        body = json.dumps({"subject": self.subject, "count": count + json.loads(stored or "{}").get("count", 0)})
        if stored:
            connection.execute(update(inbox_resolution).where(is_entry).values(error=body))
            return
        who = {"resolved_by": sanitize_text(self.by)[:255], "reason": sanitize_text(self.reason)}
        what = {"effect_id": self.id, "previous_state": "", "verdict": self.name, "error": body}
        connection.execute(insert(inbox_resolution).values(resolved_at=text(clock.now(connection)), **who, **what))

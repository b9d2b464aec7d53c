"""Write the audit logs ``pillarbox_audit`` and ``pillarbox_inbox_audit``, and read the entries that affect findings."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal, NamedTuple
from uuid import uuid4

from sqlalchemy import Connection, Table, delete, func, insert, select, text, update

from pillarbox.db import clock
from pillarbox.db.inspection import has_table, is_inbox_only
from pillarbox.db.schema import inbox_audit, outbox_audit, outbox_incident, outbox_repair, sanitize_text
from pillarbox.db.sql.backlog import combine_selects

HISTORY_SECONDS: Final = 400 * 86_400.0
"""How long audit entries and incidents are kept. This is long enough for a yearly audit."""

CLEANUP_WINDOW: Final = 5_000
"""How many of the oldest repairs and attempts are checked for a missing event."""

# Findings depend on the first three, an erasure must stay provable, and a resolution is deleted with its effect.
_PERMANENT_ACTIONS: Final = ("ack", "close", "retire", "erase", "resolve")

IS_OPEN_GAP: Final = (inbox_audit.c.action == "gap") & (inbox_audit.c.outcome == "open")
"""Selects the gaps that consumers have recorded (``core/inbox/sql/gaps.py``), and that no operator has resolved."""

_TEXT_COLUMN_WIDTH: Final = 255
_EVENT_ID_COLUMN_WIDTH: Final = 100


@dataclass(frozen=True, slots=True)
class OpenAuditEntry:
    """An entry in an audit log.

    An action such as pruning takes several transactions. Each of them adds its count to the entry, so the entry is
    correct even if the action is interrupted. ``event_id`` names the event that
    the operator selected, so that `pillarbox erase` can find the entry.
    """

    name: str
    subject: str
    by: str
    reason: str
    id: str = field(default_factory=lambda: str(uuid4()))
    event_id: str | None = None

    def record(self, connection: Connection, count: int, **columns: Any) -> None:
        """Add ``count`` to the entry in ``pillarbox_audit``. The first call creates the entry, with ``columns``."""
        self._record(connection, outbox_audit, count, columns)

    def record_in_inbox(self, connection: Connection, count: int, **columns: Any) -> None:
        """Like `record`, for ``pillarbox_inbox_audit``."""
        self._record(connection, inbox_audit, count, columns)

    def insert(self, connection: Connection, table: Table, **columns: Any) -> None:
        """Create the entry. Raise IntegrityError if its ID exists."""
        row = {
            "action_id": self.id,
            "action": self.name,
            "acted_at": text(clock.now(connection)),
            "acted_by": sanitize_text(self.by)[:_TEXT_COLUMN_WIDTH],
            "subject": sanitize_text(self.subject)[:_TEXT_COLUMN_WIDTH],
            "reason": sanitize_text(self.reason),
        }
        if self.event_id:
            row["event_id"] = sanitize_text(self.event_id)[:_EVENT_ID_COLUMN_WIDTH]

        connection.execute(insert(table).values(row | columns))

    def _record(self, connection: Connection, table: Table, count: int, columns: dict[str, Any]) -> None:
        add_count = update(table).where(table.c.action_id == self.id).values(affected=table.c.affected + count)
        if not connection.execute(add_count).rowcount:
            self.insert(connection, table, affected=count, **columns)


def choose_table(connection: Connection) -> Table:
    """Return the audit log for responses to findings and for the dashboard's actions."""
    return inbox_audit if is_inbox_only(connection) else outbox_audit


def delete_old_entries(connection: Connection, table: Table) -> None:
    """Delete up to 1,000 expired entries of either audit log. This uses the index on their time."""
    entry = table.c
    cutoff = text(clock.ago(connection, HISTORY_SECONDS))
    expired = select(entry.action_id).where(entry.acted_at < cutoff, entry.action.not_in(_PERMANENT_ACTIONS))
    if ids := connection.scalars(expired.where(entry.outcome != "open").limit(1_000)).all():
        connection.execute(delete(table).where(entry.action_id.in_(ids)))


def delete_old_repairs(connection: Connection) -> None:
    """Delete expired rows of ``pillarbox_repair`` whose events were deleted by hand."""
    sql = (
        f"SELECT r.seq FROM (SELECT seq, id, acted_at FROM pillarbox_repair ORDER BY seq LIMIT {CLEANUP_WINDOW}) r"
        f" WHERE r.acted_at < {clock.after(connection, str(-HISTORY_SECONDS))}"
        " AND NOT EXISTS (SELECT 1 FROM pillarbox_event e WHERE e.id = r.id)"
    )
    if numbers := connection.scalars(text(sql)).all():
        connection.execute(delete(outbox_repair).where(outbox_repair.c.seq.in_(numbers)))


def delete_old_incidents(connection: Connection) -> None:
    """Delete up to 1,000 expired incidents of each kind. The newest stays, so that an open finding stays open."""
    incident = outbox_incident.c
    other = outbox_incident.alias().c
    is_old = incident.reported_at < text(clock.ago(connection, HISTORY_SECONDS))

    # Each kind is one range of the index (kind, reported_at). With a correlated subquery for the newest incident,
    # MySQL would read the whole range for each expired row.
    kind = ""
    while kind := connection.scalar(select(func.min(incident.kind)).where(incident.kind > kind)) or "":
        newest = select(func.max(other.reported_at)).where(other.kind == kind).scalar_subquery()
        expired = select(incident.incident_id).where(incident.kind == kind, is_old, incident.reported_at < newest)
        if ids := connection.scalars(expired.limit(1_000)).all():
            connection.execute(delete(outbox_incident).where(incident.incident_id.in_(ids)))


class Response(NamedTuple):
    """An operator's response to a finding.

    Attributes:
        action: "ack" (the operator is working on the findings with this ``cause``), "close" (they are resolved up to
            ``acted_at``) or "retire" (the consumer, queue or destination ``retired_name`` is no longer in use).
        subject: The cause, followed by the subject of a finding if the response is only to that finding.
    """

    action: str
    acted_at: datetime
    acted_by: str
    reason: str
    cause: str | None = None
    retired_name: str | None = None
    subject: str | None = None

    def acknowledges(self, cause: str, subject: str) -> bool:
        is_for_finding = self.subject in (None, cause, _name_finding(cause, subject))
        return self.action == "ack" and self.cause == cause and is_for_finding


def _name_finding(cause: str, subject: str) -> str:
    return sanitize_text(f"{cause} {subject}".strip())[:_TEXT_COLUMN_WIDTH]


def record_response(
    connection: Connection, action: Literal["ack", "close"], cause: str, by: str, reason: str, subject: str = ""
) -> None:
    """Acknowledge or close the findings with this cause. A ``subject`` limits an acknowledgment to one finding."""
    entry = OpenAuditEntry(action, _name_finding(cause, subject), by, reason)
    if (action, cause) == ("close", "consumer-missed-events") and has_table(connection, inbox_audit.name):
        connection.execute(update(inbox_audit).where(IS_OPEN_GAP).values(outcome="done"))

    if is_inbox_only(connection):
        entry.insert(connection, inbox_audit, cause=cause)
        return

    # Closing a finding applies only to the incidents that are older than this entry.
    acted_at = clock.later_than(connection, outbox_incident.c.reported_at, outbox_incident.c.kind == cause)
    entry.insert(connection, outbox_audit, acted_at=acted_at, cause=cause)


def record_retirement(connection: Connection, name: str, by: str, reason: str) -> None:
    """Record that the consumer, queue or destination ``name`` is no longer expected to be read."""
    action = OpenAuditEntry(name="retire", subject=name, by=by, reason=reason)
    action.insert(connection, choose_table(connection), retired_name=sanitize_text(name)[:_TEXT_COLUMN_WIDTH])


def read_responses(connection: Connection, limit: int) -> list[Response]:
    """Return up to ``limit`` responses of each action, newest first. This uses the index on ``action``."""
    table = choose_table(connection)
    query = combine_selects(
        f"SELECT {', '.join(Response._fields)} FROM {table.name} WHERE action = '{action}' AND {column} IS NOT NULL"
        f" ORDER BY acted_at DESC LIMIT {limit:d}"
        for action, column in (("ack", "cause"), ("close", "cause"), ("retire", "retired_name"))
    )
    rows = connection.execute(text(f"{query} ORDER BY acted_at DESC").columns(*table.c[Response._fields]))
    return [Response(*row)._replace(acted_at=clock.aware(row.acted_at)) for row in rows]

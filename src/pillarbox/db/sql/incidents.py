"""Read and write ``pillarbox_incident``, which records the problems that relays detected."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple
from uuid import uuid4

from sqlalchemy import Connection, delete, insert, select, text, update

from pillarbox.db import clock
from pillarbox.db.schema import outbox_audit, outbox_incident, sanitize_text
from pillarbox.db.sql.backlog import combine_selects

# The kinds of incidents. Each is also the cause of the finding that reports it.

DATABASE_REWOUND: Final = "database-rewound"
"""The database lost committed events or receipts."""
ORPHANS: Final = "orphans"
"""Some events are neither queued nor recorded as published."""
BROKER_CHANGED: Final = "broker-changed"
"""The broker at the recorded address reported a new cluster ID, or the database broker has lost messages."""
DEBEZIUM_SKIPPED: Final = "debezium-skipped"
"""`pillarbox debezium confirm` did not find some events in Kafka."""

_NAME_COLUMN_WIDTH: Final = 255


class Incident(NamedTuple):
    """A row of ``pillarbox_incident``."""

    incident_id: str
    kind: str
    reported_at: datetime
    reported_by: str
    detail: str
    first_id: int
    last_id: int
    events: int
    affected_since: datetime | None


def write(
    connection: Connection,
    kind: str,
    *,
    by: str,
    detail: str = "",
    ids: tuple[int, int] = (0, 0),
    events: int = 0,
    affected_since: datetime | None = None,
    incident_id: str | None = None,
) -> None:
    """Insert an incident. If ``incident_id`` already exists, update that incident but keep its time and author.

    Args:
        connection: A connection in a transaction.
        kind: One of the constants in this module.
        by: The relay or command that reports the incident.
        detail: A description for the operator.
        ids: The first and last affected row ID.
        events: The number of affected events, if they were counted.
        affected_since: When the affected period began, if that is known.
        incident_id: Defaults to a new UUID.
    """
    first_id, last_id = ids
    values = {
        "detail": sanitize_text(detail),
        "first_id": first_id,
        "last_id": last_id,
        "events": events,
        "affected_since": affected_since,
    }
    if incident_id:
        update_existing = update(outbox_incident).where(outbox_incident.c.incident_id == incident_id).values(values)
        if connection.execute(update_existing).rowcount:
            return

    values |= {
        "incident_id": incident_id or str(uuid4()),
        "kind": kind,
        "reported_by": sanitize_text(by)[:_NAME_COLUMN_WIDTH],
    }
    # An incident is open only if it is newer than the last time that an operator closed its finding.
    closed = outbox_audit.c.action == "close", outbox_audit.c.cause == kind
    reported_at = clock.later_than(connection, outbox_audit.c.acted_at, *closed)
    connection.execute(insert(outbox_incident).values(reported_at=reported_at, **values))


def newest(connection: Connection, kind: str, limit: int = 50) -> list[Incident]:
    """Return the most recent incidents of one kind, newest first. This uses the index ``pillarbox_incident_kind``."""
    columns = outbox_incident.c
    query = select(outbox_incident).where(columns.kind == kind).order_by(columns.reported_at.desc()).limit(limit)
    return [_to_incident(row) for row in connection.execute(query)]


def newest_of_each(connection: Connection, kinds: Sequence[str], limit: int) -> list[Incident]:
    """Return up to ``limit`` incidents of each kind, newest first. The kinds must be this module's constants."""
    query = combine_selects(
        f"SELECT {', '.join(Incident._fields)} FROM pillarbox_incident WHERE kind = '{kind}'"
        f" ORDER BY reported_at DESC LIMIT {limit:d}"
        for kind in kinds
    )
    rows = connection.execute(text(f"{query} ORDER BY reported_at DESC").columns(*outbox_incident.c))
    return [_to_incident(row) for row in rows]


def remove(connection: Connection, incident_id: str) -> None:
    """Delete an incident that no longer applies."""
    connection.execute(delete(outbox_incident).where(outbox_incident.c.incident_id == incident_id))


def _to_incident(row: Any) -> Incident:
    affected_since = row.affected_since
    if affected_since:
        affected_since = clock.aware(affected_since)
    return Incident(*row)._replace(reported_at=clock.aware(row.reported_at), affected_since=affected_since)

"""Notes: what relays noticed and what people said. Read by the index (kind, reported_at)."""

from __future__ import annotations

from datetime import datetime
from typing import Final, NamedTuple
from uuid import uuid4

from sqlalchemy import Connection, delete, insert, select, text, update

from pillarbox.db import clock
from pillarbox.db.schema import outbox_incident, sanitize_text

DATABASE_REWOUND: Final = "database-rewound"
"""Row ids that the database has lost; the subject is the moment from which to reconcile."""
ORPHANS: Final = "orphans"
"""Row ids among which there are orphans."""
SWEPT: Final = "swept"
"""Up to which row id relays have looked for orphans."""
LOG_INCOMPLETE: Final = "log-incomplete"
"""Row ids among which the log left events out; the subject is their number."""
BROKER: Final = "broker"
"""The broker that the outbox publishes to. There is one such note, and this is also its ID."""
BROKER_CHANGED: Final = "broker-changed"
"""The broker at the recorded address reported a new cluster ID."""
LOG_RECOVERED: Final = "log-recovered"
"""A relay replaced a lost log position. The body is the cause, the subject is the number of events it queued."""
CDC_SKIPPED: Final = "cdc-skipped"
"""Row IDs among which `cdc settle` found events that are not in Kafka; the subject is their number."""
ACK: Final = "ack"
"""Somebody is on the cause that the subject names."""
SETTLED: Final = "settled"
"""Somebody has dealt with all that there was of the cause that the subject names."""

_C: Final = outbox_incident.c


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
    """Add a note; with the ``incident_id`` of one that is there, correct that, which keeps its time."""
    values = {
        "subject": sanitize_text(subject)[:255],
        "body": sanitize_text(body),
        "first_id": ids[0],
        "last_id": ids[1],
    }
    if (
        incident_id
        and connection.execute(update(outbox_incident).where(_C.incident_id == incident_id).values(values)).rowcount
    ):
        return
    new = {"incident_id": incident_id or str(uuid4()), "kind": kind, "reported_by": sanitize_text(by)[:255]}
    connection.execute(insert(outbox_incident).values(reported_at=text(clock.now(connection)), **values, **new))


def newest(connection: Connection, kind: str, limit: int = 50) -> list[Incident]:
    """The newest first."""
    rows = connection.execute(
        select(outbox_incident).where(_C.kind == kind).order_by(_C.reported_at.desc()).limit(limit)
    )
    return [Incident(*row)._replace(reported_at=clock.aware(row.reported_at)) for row in rows]


def remove(connection: Connection, incident_id: str) -> None:
    """It does not hold any more."""
    connection.execute(delete(outbox_incident).where(_C.incident_id == incident_id))

"""Notes: what relays noticed and what people said. Read by the index (kind, noted_at)."""

from __future__ import annotations

from typing import Final
from uuid import uuid4

from sqlalchemy import Connection, delete, insert, select, text, update

from pillarbox.db import clock
from pillarbox.db.limits import storable
from pillarbox.db.schema import outbox_incident
from pillarbox.ops.facts import Note

WENT_BACK: Final = "went-back"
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


def write(
    connection: Connection,
    kind: str,
    *,
    by: str,
    subject: str = "",
    body: str = "",
    ids: tuple[int, int] = (0, 0),
    note_id: str | None = None,
) -> None:
    """Add a note; with the ``note_id`` of one that is there, correct that, which keeps its time."""
    values = {"subject": storable(subject)[:255], "body": storable(body), "first_id": ids[0], "last_id": ids[1]}
    if note_id and connection.execute(update(outbox_incident).where(_C.note_id == note_id).values(values)).rowcount:
        return
    new = {"note_id": note_id or str(uuid4()), "kind": kind, "noted_by": storable(by)[:255]}
    connection.execute(insert(outbox_incident).values(noted_at=text(clock.now(connection)), **values, **new))


def newest(connection: Connection, kind: str, limit: int = 50) -> list[Note]:
    """The newest first."""
    rows = connection.execute(select(outbox_incident).where(_C.kind == kind).order_by(_C.noted_at.desc()).limit(limit))
    return [Note(*row)._replace(noted_at=clock.aware(row.noted_at)) for row in rows]


def remove(connection: Connection, note_id: str) -> None:
    """It does not hold any more."""
    connection.execute(delete(outbox_incident).where(_C.note_id == note_id))

"""What people did, from the tables that record it. Each reads the end of a primary key."""

from __future__ import annotations

from datetime import datetime
from typing import Final, NamedTuple

from sqlalchemy import Connection, func, select
from sqlalchemy.exc import IntegrityError

from pillarbox.db import clock
from pillarbox.db.incidents import Incident
from pillarbox.db.inspection import has_table
from pillarbox.db.schema import inbox_resolution, outbox_incident, outbox_replay, sanitize_text

ACTION: Final = "action"
"""The kind of note by which an action is claimed, and recorded."""

_REPLAYS: Final = 5_000


class Record(NamedTuple):
    """One row of ``outbox_replay`` or ``inbox_resolution``."""

    at: datetime
    by: str
    reason: str
    subject: str = ""
    verdict: str = ""


def claim(connection: Connection, incident_id: str, *, by: str, subject: str, body: str) -> None:
    """Write the note, unless there is one of this id."""
    texts = {"reported_by": sanitize_text(by), "subject": sanitize_text(subject)[:255], "body": body}
    row = {
        "incident_id": incident_id,
        "kind": ACTION,
        "reported_at": clock.read(connection),
        "first_id": 0,
        "last_id": 0,
    }
    try:
        with connection.begin_nested():
            connection.execute(outbox_incident.insert().values(**row, **texts))
    except IntegrityError:
        if last_note(connection, incident_id) is None:
            raise


def last_note(connection: Connection, prefix: str) -> Incident | None:
    """Of the actions whose ids begin so, that with the highest."""
    c = outbox_incident.c
    found = (
        select(outbox_incident)
        .where(c.incident_id.between(prefix, f"{prefix}~"))
        .order_by(c.incident_id.desc())
        .limit(1)
    )
    row = connection.execute(found).first()
    return Incident(*row)._replace(reported_at=clock.aware(row.reported_at)) if row and row.kind == ACTION else None


def replays(connection: Connection) -> list[Record]:
    """The newest 5,000 deliveries that were replayed, discarded or requeued."""
    c = outbox_replay.c
    found = select(c.replayed_at, c.replayed_by, func.substr(c.reason, 1, 600)).order_by(c.seq.desc()).limit(_REPLAYS)
    return [Record(clock.aware(at), *rest) for at, *rest in connection.execute(found)]


def resolutions(connection: Connection, limit: int) -> list[Record]:
    """The newest decisions about effects; none where there is no inbox."""
    if not has_table(connection, inbox_resolution.name):
        return []
    c = inbox_resolution.c
    found = select(c.resolved_at, c.resolved_by, func.substr(c.reason, 1, 600), c.effect_id, c.verdict)
    return [
        Record(clock.aware(at), *rest) for at, *rest in connection.execute(found.order_by(c.seq.desc()).limit(limit))
    ]

"""What an outbox remembers of one event beside its state: failed sends, what people did, its copy in the archive."""

from __future__ import annotations

from datetime import datetime
from typing import Final, NamedTuple

from sqlalchemy import Connection, func, select

from pillarbox.db.clock import aware
from pillarbox.db.inspection import has_table
from pillarbox.db.schema import outbox_archive, outbox_attempt, outbox_event, outbox_replay
from pillarbox.ops.sql.inspect import ReplayRecord

MOST: Final = 100
"""Attempts, and replays, that are read of one event: the latest."""


class Attempt(NamedTuple):
    """A send that was ``rejected``, or whose outcome is ``unknown``."""

    destination_no: int
    attempted_at: datetime
    relay: str
    outcome: str
    error: str


class Content(NamedTuple):
    """``payload`` is the beginning of ``size`` bytes; ``headers`` a JSON object."""

    content_type: str
    headers: str | None
    size: int
    payload: bytes


def attempts(connection: Connection, number: int) -> list[Attempt] | None:
    """None where the outbox is of a schema that keeps none."""
    if not has_table(connection, outbox_attempt.name):
        return None
    a = outbox_attempt.c
    rows = connection.execute(
        select(*a[Attempt._fields]).where(a.id == number).order_by(a.attempted_at.desc()).limit(MOST)
    )
    return [Attempt(destination_no, aware(at), *rest) for destination_no, at, *rest in rows][::-1]


def replays(connection: Connection, number: int) -> list[ReplayRecord]:
    """Replays, burials and requeues."""
    r = outbox_replay.c
    found = select(*r[ReplayRecord._fields]).where(r.id == number).order_by(r.replayed_at.desc()).limit(MOST)
    return [ReplayRecord(destination_no, aware(at), *rest) for destination_no, at, *rest in connection.execute(found)][
        ::-1
    ]


def content(connection: Connection, number: int, most: int = 2_048) -> Content | None:
    """The event's headers and the first ``most`` bytes of its payload; the server cuts it."""
    e = outbox_event.c
    found = select(e.content_type, e.headers, func.length(e.payload), func.substr(e.payload, 1, most))
    row = connection.execute(found.where(e.id == number)).first()
    return None if row is None else Content(row[0], row[1], row[2], bytes(row[3] or b""))


def archived_at(connection: Connection, event_id: str) -> datetime | None:
    """When it was pruned, if the archive's tables have it."""
    if not has_table(connection, outbox_archive.name):
        return None
    at = connection.scalar(select(outbox_archive.c.archived_at).where(outbox_archive.c.event_id == event_id))
    return None if at is None else aware(at)

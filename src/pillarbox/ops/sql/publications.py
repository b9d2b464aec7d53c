"""The state of each publication of rows. Reading it needs none of the application's code."""

from __future__ import annotations

from datetime import datetime
from typing import Final, NamedTuple

from sqlalchemy import Connection, select

from pillarbox.db.clock import aware
from pillarbox.db.inspection import has_table
from pillarbox.db.markers import Priority
from pillarbox.db.schema import outbox_marker, outbox_publication

MAX_FAILURES: Final = 100
"""How many of a publication's failing rows are read."""


class PublicationFacts(NamedTuple):
    """A published model.

    Attributes:
        seen_at: When a process with its code last worked on it, if ever.
        problem: Why that process refuses to build its events, or an empty string.
        oldest: When the oldest live change without an event was made, or when an unfinished check last advanced.
        failures: The error for each failing key.
        failing_since: When the first of those keys began to fail.
    """

    name: str
    seen_at: datetime | None
    problem: str
    oldest: datetime | None
    failures: dict[str, str]
    failing_since: datetime | None = None


def read_publications(connection: Connection) -> list[PublicationFacts]:
    if not has_table(connection, outbox_publication.name):  # Another finding reports outdated tables.
        return []

    publications = []
    marker = outbox_marker.c
    for row in connection.execute(select(outbox_publication).order_by(outbox_publication.c.publication)).all():
        markers = select().where(marker.publication == row.publication).order_by(marker.marker_id)
        first = markers.add_columns(marker.marked_at).limit(1)
        times = [
            connection.scalar(first.where(marker.priority == priority.value))
            for priority in (Priority.LIVE, Priority.CHECK)
        ]
        oldest = min(filter(None, times), default=None)
        query = markers.add_columns(*marker["row_key", "error", "marked_at"]).limit(MAX_FAILURES)
        failed = connection.execute(query.where(marker.priority == Priority.FAILED.value)).all()
        publication = PublicationFacts(
            name=row.publication,
            seen_at=row.seen_at and aware(row.seen_at),
            problem=row.problem or "",
            oldest=oldest and aware(oldest),
            failures={each.row_key: each.error for each in failed},
            failing_since=min((aware(each.marked_at) for each in failed), default=None),
        )
        publications.append(publication)

    return publications

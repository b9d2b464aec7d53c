"""The rows of ``pillarbox_marker``. A marker says that a published row may have changed."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from pillarbox.db.dialects import MYSQL, POSTGRES, Dialect


class Priority(IntEnum):
    """Markers with a lower number are built first, and those of one priority in the order of their IDs."""

    LIVE = 0
    BACKFILL = 1
    CHECK = 2  # One marker, with the position of the running check.
    REQUEST = 3  # Requests for another check.
    FAILED = 4  # These IDs are hashes of the keys.


ROW: Final = ""
"""The source of a marker with a primary key. Most other sources identify a path to a related table."""

FORCED_ROW: Final = "forced"
"""Like `ROW`, but the row gets an event even if it is unchanged."""


def insert_marker_sql(dialect: Dialect, publication: str, priority: Priority, source: str, key: str) -> str:
    """Return an ``INSERT ... SELECT``, to which the caller can append clauses. ``key`` is SQL."""
    columns = "publication, priority, source, row_key, marked_at"
    values = f"'{publication}', {priority:d}, '{source}', {key}, {dialect.now}"
    if dialect is POSTGRES:
        return f"INSERT INTO pillarbox_marker ({columns}) SELECT {values}"

    if dialect is MYSQL:  # With AUTO_INCREMENT, INSERT ... SELECT would hold a table lock that every writer needs.
        marker_id = "UUID_SHORT() & 0x7FFFFFFFFFFFFFFF"
    else:
        same = f"publication = '{publication}' AND priority = {priority:d}"
        last_id = f"SELECT MAX(marker_id) FROM pillarbox_marker WHERE {same}"
        marker_id = f"COALESCE(({last_id}), 0) + ROW_NUMBER() OVER ()"
    return f"INSERT INTO pillarbox_marker ({columns}, marker_id) SELECT {values}, {marker_id}"


def request_check_sql(dialect: Dialect, publication: str) -> str:
    return insert_marker_sql(dialect, publication, Priority.REQUEST, ROW, "''")

"""The rows of ``pillarbox_marker``. A marker says that a published row may have changed."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from pillarbox.db.dialects import MYSQL, POSTGRES, Dialect


class Priority(IntEnum):
    """The kinds of markers. Live changes are built first, and the others take turns."""

    LIVE = 0
    BACKFILL = 1
    CHECK = 2  # One marker, with the position of the running check.
    REQUEST = 3  # Requests for another check.
    FAILED = 4  # These IDs are hashes of the keys.
    RELATED = 5  # A related row with many dependents. Its ID is a hash too, so that its changes merge.


ROW: Final = ""
"""The source of a marker with a primary key. Most other sources identify a path to a related table."""

FORCED_ROW: Final = "forced"
"""Like `ROW`, but the row gets an event even if it is unchanged."""


def insert_marker_sql(
    dialect: Dialect,
    publication: str,
    priority: Priority,
    source: str,
    key: str,
    *,
    rows: str = "",
    marker_id: str = "",
) -> str:
    """Return an ``INSERT`` of one marker, or of one for each of the ``rows``, which are a FROM or WHERE clause.

    ``key`` is SQL, and so is ``marker_id``, which replaces PostgreSQL's sequence.
    """
    if dialect is MYSQL:  # With AUTO_INCREMENT, INSERT ... SELECT would hold a table lock that every writer needs.
        marker_id = "UUID_SHORT() & 0x7FFFFFFFFFFFFFFF"
    elif dialect is not POSTGRES:
        same = f"publication = '{publication}' AND priority = {priority:d}"
        last_id = f"SELECT MAX(marker_id) FROM pillarbox_marker WHERE {same}"
        marker_id = f"COALESCE(({last_id}), 0) + {'ROW_NUMBER() OVER ()' if rows else 1}"

    columns = "publication, priority, source, row_key, marked_at"
    values = f"'{publication}', {priority:d}, '{source}', {key}, {dialect.now}"
    if marker_id:
        columns += ", marker_id"
        values += f", {marker_id}"
    return f"INSERT INTO pillarbox_marker ({columns}) " + (f"SELECT {values} {rows}" if rows else f"VALUES ({values})")


def request_check_sql(dialect: Dialect, publication: str, **options: str) -> str:
    return insert_marker_sql(dialect, publication, Priority.REQUEST, ROW, "''", **options)

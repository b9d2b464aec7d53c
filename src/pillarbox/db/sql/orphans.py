"""Detect orphans without scanning the whole table each time.

A status query, such as ``pillarbox status``, checks only the newest events. In addition, one relay scans the older
events, one *window* (a range of ``pillarbox_event.id`` values) at a time. For each window with orphans, the relay
stores an incident, so that status queries also report older orphans.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final, NamedTuple

from sqlalchemy import Connection, select, text

from pillarbox.db import clock
from pillarbox.db.schema import outbox_event
from pillarbox.db.sql import incidents
from pillarbox.db.sql.backlog import first_ready_ids_sql, index_ranges
from pillarbox.db.sql.event_rows import read_highest_id
from pillarbox.db.sql.outbox_state import read_state, write_state

WINDOW_SIZE: Final = 5_000
"""The number of row IDs that one statement checks."""

_MAX_RECHECKED_WINDOWS: Final = 4  # How many of the windows that have an incident are checked again in one call.


class Orphans(NamedTuple):
    """The number of orphans, their row ID range, and the time at which the first was added."""

    events: int
    first_id: int
    last_id: int
    since: datetime


def find_known_orphans(connection: Connection) -> Orphans | None:
    """Return the orphans among the newest events and in the windows of the latest incidents. There may be more."""
    last_id = read_highest_id(connection)
    latest_incidents = incidents.newest(connection, incidents.ORPHANS, _MAX_RECHECKED_WINDOWS)
    windows = [(incident.first_id, incident.last_id) for incident in latest_incidents]
    windows.append((last_id - WINDOW_SIZE + 1, last_id))

    row_ids: set[int] = set()
    for start, end in windows:
        row_ids.update(_find_orphan_ids(connection, start, end))
    if not row_ids:
        return None

    since = connection.scalar(select(outbox_event.c.recorded_at).where(outbox_event.c.id == min(row_ids)))
    if since is None:
        return None
    return Orphans(events=len(row_ids), first_id=min(row_ids), last_id=max(row_ids), since=clock.aware(since))


def scan_next_window(connection: Connection, relay_id: str) -> bool:
    """Check the next window, stopping before the oldest ready event. Return True if more windows remain.

    The scan stores the last ID that it checked in ``pillarbox_state``.
    """
    last_id = read_highest_id(connection)
    first_ready_id = connection.scalar(text(f"SELECT MIN(id) FROM ({first_ready_ids_sql(connection)}) f"))
    scan_end = first_ready_id - 1 if first_ready_id else last_id

    (scanned_to,) = read_state(connection, "orphan_scan_id") or (0,)
    start = connection.scalar(text(f"SELECT MIN(id) FROM pillarbox_event WHERE id > {scanned_to:d}"))
    # Status queries check the newest WINDOW_SIZE IDs, so the scan can wait until it is half a window behind.
    if start is None or start > min(scan_end, last_id - WINDOW_SIZE // 2):
        return False

    end = min(scan_end, start + WINDOW_SIZE - 1)
    if row_ids := _find_orphan_ids(connection, start, end):
        id_range = (min(row_ids), max(row_ids))
        incidents.write(connection, incidents.ORPHANS, by=relay_id, ids=id_range, incident_id=f"orphans-{start}")

    write_state(connection, orphan_scan_id=end)
    return bool(end < scan_end)


def remove_resolved_incidents(connection: Connection) -> None:
    """Remove the incidents of windows whose orphans have been requeued."""
    for incident in incidents.newest(connection, incidents.ORPHANS, _MAX_RECHECKED_WINDOWS):
        if not _find_orphan_ids(connection, incident.first_id, incident.last_id):
            incidents.remove(connection, incident.incident_id)


def _find_orphan_ids(connection: Connection, first_id: int, last_id: int) -> list[int]:
    """Return the row IDs of the orphans in this range.

    One statement reads the events, the queues and the receipts, so all come from one snapshot.
    """
    in_window = f"id BETWEEN {first_id:d} AND {last_id:d}"
    selects = [
        f"SELECT id, 0 AS known FROM pillarbox_event e WHERE {in_window}",
        f"SELECT id, 1 FROM pillarbox_receipt WHERE {in_window}",
    ]
    for index_range in index_ranges(connection):
        selects.append(f"SELECT id, 1 FROM {index_range.from_clause} AND {in_window}")

    query = text(f"SELECT id FROM ({' UNION ALL '.join(selects)}) a GROUP BY id HAVING MAX(known) = 0")
    return list(connection.scalars(query))

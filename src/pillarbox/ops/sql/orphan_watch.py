"""Noticing orphans without walking all events at each look.

Each look covers the newest events. One relay follows behind the backlog, a window at a time, and notes the windows
in which it found some, so that they are not forgotten when newer events come.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection, select, text

from pillarbox.db import clock, modes
from pillarbox.db import incidents as notes
from pillarbox.db.ranges import find_covered_ids
from pillarbox.db.schema import outbox_event, outbox_meta
from pillarbox.db.status_view import IS_PENDING_IN_LOG
from pillarbox.ops.facts import Orphans
from pillarbox.ops.sql.backlog import first_ready, ranges

WINDOW: Final = 5_000
"""Row ids that one statement covers."""

_NOTED: Final = 4  # windows that one look reads again


def known_orphans(connection: Connection) -> Orphans | None:
    """Among the newest events and in some of the noted windows: there may be more."""
    if not _has_ready_rows(connection):
        return None
    last = _last_id(connection)
    windows = [(one.first_id, one.last_id) for one in notes.newest(connection, notes.ORPHANS, _NOTED)]
    found = {row for window in [*windows, (last - WINDOW + 1, last)] for row in _among(connection, *window)}
    since = (
        connection.scalar(select(outbox_event.c.recorded_at).where(outbox_event.c.id == min(found))) if found else None
    )
    return None if since is None else Orphans(len(found), min(found), max(found), clock.aware(since))


def sweep(connection: Connection, by: str) -> bool:
    """Look at the next window below all that is ready. Returns whether there are more."""
    if not _has_ready_rows(connection):
        return False
    last = _last_id(connection)
    heads = first_ready(connection)
    end = (connection.scalar(text(f"SELECT MIN(id) FROM ({heads}) w")) or last + 1) - 1
    swept = next((one.last_id for one in notes.newest(connection, notes.SWEPT, 1)), 0)
    first = connection.scalar(text(f"SELECT MIN(id) FROM outbox_event WHERE id > {swept:d}"))
    if first is None or first > min(end, last - WINDOW // 2):  # each look sees these anyway
        return False
    to = min(end, first + WINDOW - 1)
    if found := _among(connection, first, to):
        notes.write(connection, notes.ORPHANS, by=by, ids=(min(found), max(found)), incident_id=f"orphans-{first}")
    notes.write(connection, notes.SWEPT, by=by, ids=(0, to), incident_id=notes.SWEPT)
    return bool(to < end)


def forget_mended(connection: Connection) -> None:
    """Remove the notes of windows whose orphans were put back."""
    for one in notes.newest(connection, notes.ORPHANS, _NOTED):
        if not _among(connection, one.first_id, one.last_id):
            notes.remove(connection, one.incident_id)


def _has_ready_rows(connection: Connection) -> bool:
    return bool(connection.scalar(select(outbox_meta.c.mode)) in (modes.POLLING, *modes.RELAY_READS_LOG))


def _last_id(connection: Connection) -> int:
    return connection.scalar(text("SELECT MAX(id) FROM outbox_event")) or 0


def _among(connection: Connection, first: int, last: int) -> list[int]:
    """One snapshot, and index ranges only."""
    within = f"id BETWEEN {first:d} AND {last:d}"
    parts = [
        f"SELECT id, CASE WHEN {IS_PENDING_IN_LOG} THEN 1 ELSE 0 END AS known FROM outbox_event e WHERE {within}",
        f"SELECT id, 1 FROM outbox_receipt WHERE {within}",
        *(f"SELECT id, 1 FROM {one.rows} AND {within}" for one in ranges(connection)),
    ]
    sent = find_covered_ids(connection, first, last)  # before the receipts, which a pruner makes of ranges
    found = connection.scalars(
        text(f"SELECT id FROM ({' UNION ALL '.join(parts)}) a GROUP BY id HAVING MAX(known) = 0")
    )
    return [number for number in found if number not in sent]

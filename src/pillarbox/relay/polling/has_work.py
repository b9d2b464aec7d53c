"""Cheap looks: is there anything to do, and is there anything where nothing should be."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sqlalchemy import Connection, text

from pillarbox.db.clock import now
from pillarbox.db.raw_sql import fetch
from pillarbox.relay.store import PendingWork, Span

_DUE_STATES: Final = ("RETRY", "SCHEDULED")


def look(connection: Connection, spans: Sequence[Span], also: str = "0") -> tuple[PendingWork, bool]:
    """One statement: each part stops at the first row it finds. ``also``: SQL for one more truth value."""
    ready = " OR ".join(f"EXISTS ({_ready(connection, *span)})" for span in spans) or "1 = 0"
    numbers = sorted({span.partition_no for span in spans})
    due = " OR ".join(f"EXISTS (SELECT 1 FROM {due_rows(connection, state, numbers)})" for state in _DUE_STATES)
    row = connection.execute(
        text(
            f"SELECT CASE WHEN {ready} THEN 1 ELSE 0 END, CASE WHEN {due} THEN 1 ELSE 0 END,"
            f" CASE WHEN EXISTS ({_draining(connection, numbers)}) THEN 1 ELSE 0 END,"
            f" (SELECT COUNT(*) FROM outbox_relay WHERE lease = 'partition' AND alive_until > {now(connection)}),"
            f" {also}"
        )
    ).one()
    return PendingWork(bool(row[0]), bool(row[1]), bool(row[2]), row[3]), bool(row[4])


def find_stragglers(connection: Connection, spans: Sequence[Span]) -> list[int]:
    """One statement; a range of the primary key for each span, up to its first row."""
    if not spans:
        return []
    # Each in a derived table: SQLite takes no LIMIT inside a compound SELECT otherwise.
    looks = [
        f"SELECT partition_no FROM ({_ready(connection, n, 0, low, 'partition_no')} LIMIT 1) s{n}"
        for n, low, _ in spans
    ]
    return sorted(row[0] for row in fetch(connection, " UNION ALL ".join(looks)))


def due_rows(connection: Connection, state: str, partition_nos: Sequence[int]) -> str:
    """What stands behind FROM for parked rows ``p`` of a state whose time has come and that nothing holds.

    The index (state, due_at, partition_no, id) in order from its start up to now, and not beyond.
    """
    mysql = connection.dialect.name in {"mysql", "mariadb"}
    index, primary = (" FORCE INDEX (outbox_parked_due)", " FORCE INDEX (PRIMARY)") if mysql else ("", "")
    numbers = ", ".join(str(int(number)) for number in partition_nos) or "-1"
    # clock_timestamp() itself is volatile and cannot bound an index scan; the sub-select makes a constant of it.
    moment = "(SELECT clock_timestamp())" if connection.dialect.name == "postgresql" else now(connection)
    return (
        f"outbox_parked p{index}"
        f" LEFT JOIN outbox_hold h{primary} ON h.partition_no = p.partition_no AND h.key_hash = p.key_hash"
        " AND h.destination_hash = p.destination_hash"
        f" LEFT JOIN outbox_hold d{primary} ON d.partition_no = p.partition_no AND d.key_hash = -1 AND d.destination_hash = p.destination_hash"
        f" WHERE p.state = '{state}' AND p.due_at <= {moment} AND p.partition_no IN ({numbers})"
        " AND h.key_hash IS NULL AND d.key_hash IS NULL"
    )


def _ready(connection: Connection, number: int, after: int, to: int, column: str = "1") -> str:
    hint = " FORCE INDEX (PRIMARY)" if connection.dialect.name in {"mysql", "mariadb"} else ""
    range_ = f"partition_no = {number:d} AND id > {after:d} AND id <= {to:d}"
    return f"SELECT {column} FROM outbox_ready{hint} WHERE {range_}"


def _draining(connection: Connection, partition_nos: Sequence[int]) -> str:
    hint = " FORCE INDEX (outbox_hold_mode)" if connection.dialect.name in {"mysql", "mariadb"} else ""
    numbers = ", ".join(str(int(number)) for number in partition_nos) or "-1"
    return f"SELECT 1 FROM outbox_hold{hint} WHERE mode = 'drain' AND partition_no IN ({numbers})"

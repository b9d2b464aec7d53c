"""Ranges: one receipt for a run of consecutive ids, all read from the log and all confirmed by the broker.

An event that was written alone is in exactly one of three states: *untouched* (it waits in the log), in a range, or
among the ordinary rows (ready, parked, receipt). So the tables always know what is sent, whatever happens to the log.

A range names the event id of its last row, and counts only while that row has it: ids may be drawn a second time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from sqlalchemy import Connection

from ...policy.retention import stretches
from ..connections.raw import fetch, in_parts
from .bounds import Bounds
from .dialect import IDS_PER_STATEMENT, PruneDialect
from .unsent import with_work

LONGEST: Final = 2_000
"""Ids in one range, at most: the range of an id is found within so many ids behind it."""

_VALID: Final = "(SELECT e.event_id FROM outbox_event e WHERE e.id = g.last_id) = g.event_id"


class Range(NamedTuple):
    """Ids from ``first`` to ``last``; ``event_id`` is the last one's."""

    first: int
    last: int
    event_id: str


def ranges_of(sent: Sequence[tuple[int, str]]) -> list[Range]:
    """Pairs of row id and event id, ascending, as the fewest ranges.

    >>> ranges_of([(1, "a"), (2, "b"), (4, "d")])
    [Range(first=1, last=2, event_id='b'), Range(first=4, last=4, event_id='d')]
    """
    event_ids = dict(sent)
    runs = [run for part in in_parts([*event_ids], LONGEST) for run in runs_of(part)]
    return [Range(first, last, event_ids[last]) for first, last in runs]


def runs_of(ids: Sequence[int]) -> list[tuple[int, int]]:
    """Ascending ids as runs without a gap."""
    return [(ids[0], ids[-1])] if ids and ids[-1] - ids[0] == len(ids) - 1 else stretches(ids, gap=2)


def covered(connection: Connection, first: int, last: int) -> set[int]:
    """Ids from ``first`` to ``last`` that are in a range."""
    sql = (
        f"SELECT g.first_id, g.last_id FROM outbox_range g WHERE g.last_id BETWEEN {first:d} AND {last + LONGEST:d}"
        f" AND g.first_id <= {last:d} AND {_VALID}"
    )
    found: set[int] = set()
    for low, high in fetch(connection, sql):
        found.update(range(max(low, first), min(high, last) + 1))
    return found


def untouched(connection: Connection, dialect: PruneDialect, ids: Sequence[int], partitions: int) -> list[int]:
    """Those of ``ids`` (ascending) without work, range or receipt; looked for in the order in which events move."""
    left = set(ids) - with_work(connection, dialect, ids, partitions)
    for first, last in stretches(sorted(left), gap=LONGEST):
        left -= covered(connection, first, last)
        # A receipt that is older than its event is of another one that had this id.
        receipts = (
            f"SELECT r.id FROM outbox_receipt r WHERE r.id BETWEEN {first:d} AND {last:d}"
            " AND r.sent_at >= (SELECT e.recorded_at FROM outbox_event e WHERE e.id = r.id)"
        )
        left.difference_update(row[0] for row in fetch(connection, receipts))
    return sorted(left)


def waiting(connection: Connection, dialect: PruneDialect, first: int, last: int, partitions: int) -> list[int]:
    """Ids from ``first`` to ``last`` of events that were written alone and are untouched."""
    gaps = sorted(set(range(first, last + 1)) - covered(connection, first, last))
    return untouched(connection, dialect, alone(connection, dialect, gaps), partitions)


def alone(connection: Connection, dialect: PruneDialect, ids: Sequence[int]) -> list[int]:
    """Those of ``ids`` (ascending) whose events are there, and were written without work rows."""
    sql = f"SELECT id FROM outbox_event{dialect.by_key} WHERE log_lane IS NOT NULL AND "
    found: list[int] = []
    for part in in_parts([number for number in ids if number > 0], IDS_PER_STATEMENT):
        among = f"id BETWEEN {part[0]:d} AND {part[-1]:d}" if part[-1] - part[0] < len(part) else dialect.among(part)
        found += [row[0] for row in fetch(connection, sql + among)]
    return sorted(found)


def drop_stale(connection: Connection, after: int, to: int) -> None:
    """Delete ranges that count no more, of those that end behind ``after`` and up to ``to``."""
    sql = f"SELECT g.last_id FROM outbox_range g WHERE g.last_id > {after:d} AND g.last_id <= {to:d}"
    for part in in_parts(fetch(connection, f"{sql} AND ({_VALID}) IS NOT TRUE"), IDS_PER_STATEMENT):
        connection.exec_driver_sql(f"DELETE FROM outbox_range WHERE last_id IN ({','.join(str(n) for (n,) in part)})")


def expand(connection: Connection, *, after: int = 0, to: int = 2**63 - 1, sent_until: str | None = None) -> int | None:
    """Turn the next ranges that end behind ``after`` and up to ``to`` into ordinary receipts, in the open transaction.

    About LONGEST ids at once; with ``sent_until`` only what was sent by then. Returns the last id, None when done.
    """
    old = "" if sent_until is None else f" AND g.sent_at <= '{sent_until}'"
    within = f"g.last_id > {after:d} AND g.last_id <= {to:d}{old}"
    found = fetch(connection, f"SELECT g.last_id FROM outbox_range g WHERE {within} ORDER BY g.last_id LIMIT 100")
    lasts: list[int] = [last for (last,) in found if last < found[0][0] + LONGEST]
    for last in lasts:
        for (first,) in fetch(connection, f"SELECT first_id FROM outbox_range WHERE last_id = {last:d} FOR UPDATE"):
            connection.exec_driver_sql(
                "INSERT INTO outbox_receipt (id, dest, sent_at, relay, token) SELECT s.id, 0, g.sent_at, g.relay, 0"
                f" FROM outbox_range g, outbox_event s WHERE g.last_id = {last:d} AND {_VALID}"
                f" AND s.id BETWEEN {first:d} AND {last:d}{unless_there(connection, 'outbox_receipt.dest')}"
            )
            connection.exec_driver_sql(f"DELETE FROM outbox_range WHERE last_id = {last:d}")
    return max(lasts, default=None)


def old_events(connection: Connection, bounds: Bounds) -> int:
    """How many events in ranges a run with these bounds would remove."""
    sql = (
        f"SELECT SUM(LEAST(last_id + 1, {bounds.end:d}) - first_id) FROM outbox_range"
        f" WHERE last_id <= {bounds.end:d} AND sent_at <= '{bounds.sent_until}'"
    )
    return int(fetch(connection, sql)[0][0] or 0)


def unless_there(connection: Connection, column: str) -> str:
    """The end of an INSERT that leaves rows with the same key as they are; ``column`` is any of its table."""
    if connection.dialect.name in ("mysql", "mariadb"):
        return f" ON DUPLICATE KEY UPDATE {column} = {column}"
    return " ON CONFLICT DO NOTHING"

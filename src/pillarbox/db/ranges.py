"""Ranges: one receipt for a run of consecutive ids, all read from the log and all confirmed by the broker.

An event that was written alone is in exactly one of three states: *untouched* (it waits in the log), in a range, or
among the ordinary rows (ready, parked, receipt). So the tables always know what is sent, whatever happens to the log.

A range names the event id of its last row, and counts no more when that row has another: ids may be drawn a second
time. With that row deleted, it counts for the events that were recorded before it was.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db import modes
from pillarbox.db.event_rows import IDS_PER_STATEMENT, PruneDialect, dialect_of, stretches, with_work
from pillarbox.db.inspection import detect_capabilities, has_table
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.schema import MAX_RANGE_LENGTH

_VALID: Final = "(SELECT e.event_id FROM outbox_event e WHERE e.id = g.last_id) = g.event_id"
_OWN: Final = f"COALESCE({_VALID}, s.recorded_at <= g.sent_at)"


class Range(NamedTuple):
    """Ids from ``first`` to ``last``; ``event_id`` is the last one's."""

    first: int
    last: int
    event_id: str


def ranges_of(ids: Iterable[int], event_id: Callable[[int], str]) -> list[Range]:
    """Row ids as the fewest ranges.

    >>> ranges_of([1, 4, 2], {2: "b", 4: "d"}.get)
    [Range(first=1, last=2, event_id='b'), Range(first=4, last=4, event_id='d')]
    """
    runs = [run for part in chunked(sorted(ids), MAX_RANGE_LENGTH) for run in runs_of(part)]
    return [Range(first, last, event_id(last)) for first, last in runs]


def joined(ranges: Iterable[Range]) -> list[Range]:
    """Ascending; those that touch or overlap as one, as far as a range may be long. No two end at the same id.

    >>> joined([Range(3, 4, "d"), Range(1, 2, "b"), Range(4, 4, "d"), Range(6, 6, "f")])
    [Range(first=1, last=4, event_id='d'), Range(first=6, last=6, event_id='f')]
    """
    found: list[Range] = []
    for one in sorted(ranges):
        if not found or one.first > found[-1].last + 1 or one.last - found[-1].first >= MAX_RANGE_LENGTH:
            found.append(one)
        elif one.last > found[-1].last:
            found[-1] = one._replace(first=found[-1].first)
    return found


def runs_of(ids: Sequence[int]) -> list[tuple[int, int]]:
    """Ascending ids as runs without a gap."""
    return stretches(ids, gap=2)


def covered(connection: Connection, first: int, last: int) -> set[int]:
    """Ids from ``first`` to ``last`` that are in a range."""
    sql = (
        f"SELECT g.first_id, g.last_id, {_VALID} FROM outbox_range g"
        f" WHERE g.last_id BETWEEN {first:d} AND {last + MAX_RANGE_LENGTH:d} AND g.first_id <= {last:d}"
    )
    found: set[int] = set()
    for low, high, is_valid in fetch(connection, sql):
        ids = range(max(low, first), min(high, last) + 1)
        found.update(ids if is_valid else [row[0] for row in fetch(connection, f"SELECT s.id {_events(high, ids)}")])
    return found


def _events(last: int, ids: range) -> str:
    """FROM and WHERE for those events ``s`` among ``ids`` for which the range ``g`` that ends at ``last`` counts."""
    among = f"s.id >= {ids.start:d} AND s.id < {ids.stop:d}"
    return f"FROM outbox_range g, outbox_event s WHERE g.last_id = {last:d} AND {among} AND {_OWN}"


def untouched(connection: Connection, dialect: PruneDialect, ids: Sequence[int], partitions: int) -> list[int]:
    """Those of ``ids`` (ascending) without work, range or receipt; looked for in the order in which events move."""
    left = set(ids) - with_work(connection, dialect, ids, partitions)
    for first, last in stretches(sorted(left), gap=MAX_RANGE_LENGTH):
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
    sql = f"SELECT id FROM outbox_event{dialect.by_key} WHERE log_key_hash IS NOT NULL AND "
    found: list[int] = []
    for part in chunked([number for number in ids if number > 0], IDS_PER_STATEMENT):
        among = f"id BETWEEN {part[0]:d} AND {part[-1]:d}" if part[-1] - part[0] < len(part) else dialect.among(part)
        found += [row[0] for row in fetch(connection, sql + among)]
    return sorted(found)


def drop_stale(connection: Connection, after: int, to: int) -> None:
    """Delete ranges that count no more, of those that end behind ``after`` and up to ``to``."""
    sql = f"SELECT g.first_id, g.last_id FROM outbox_range g WHERE g.last_id > {after:d} AND g.last_id <= {to:d}"
    lowest = fetch(connection, "SELECT MIN(id) FROM outbox_event")[0][0] or to
    stale = [
        last
        for first, last in fetch(connection, f"{sql} AND ({_VALID}) IS NOT TRUE")
        if last < lowest or not fetch(connection, f"SELECT 1 {_events(last, range(first, last + 1))} LIMIT 1")
    ]
    for part in chunked(stale, IDS_PER_STATEMENT):
        connection.exec_driver_sql(f"DELETE FROM outbox_range WHERE last_id IN ({','.join(map(str, part))})")


def expand(connection: Connection, *, after: int = 0, to: int = 2**63 - 1, sent_until: str | None = None) -> int | None:
    """Turn the next ranges that end behind ``after`` and up to ``to`` into ordinary receipts, in the open transaction.

    About MAX_RANGE_LENGTH ids at once; with ``sent_until`` only what was sent by then. Returns the last id, or None.
    """
    old = "" if sent_until is None else f" AND g.sent_at <= '{sent_until}'"
    within = f"g.last_id > {after:d} AND g.last_id <= {to:d}{old}"
    found = fetch(connection, f"SELECT g.last_id FROM outbox_range g WHERE {within} ORDER BY g.last_id LIMIT 100")
    lasts: list[int] = [last for (last,) in found if last < found[0][0] + MAX_RANGE_LENGTH]
    for last in lasts:
        for (first,) in fetch(connection, f"SELECT first_id FROM outbox_range WHERE last_id = {last:d} FOR UPDATE"):
            connection.exec_driver_sql(
                "INSERT INTO outbox_receipt (id, destination_no, sent_at, relay, token) SELECT s.id, 0, g.sent_at, g.relay, 0"
                f" {_events(last, range(first, last + 1))}{unless_there(connection, 'outbox_receipt.destination_no')}"
            )
            connection.exec_driver_sql(f"DELETE FROM outbox_range WHERE last_id = {last:d}")
    return max(lasts, default=None)


def unless_there(connection: Connection, column: str) -> str:
    """The end of an INSERT that leaves rows with the same key as they are; ``column`` is any of its table."""
    if connection.dialect.name in ("mysql", "mariadb"):
        return f" ON DUPLICATE KEY UPDATE {column} = {column}"
    return " ON CONFLICT DO NOTHING"


# JOINED What waits in the database's log, and what was sent from it, as the tables tell. Each look is bounded.
BEHIND: Final = 2_000
AHEAD: Final = 20_000
"""Ids around the reader's last checkpoint that are looked at. Later ones are taken to wait, all of them."""

_RANGES: Final = 20_000


class InLog(NamedTuple):
    """The row ids of the first events that wait, and about how many ``more`` do."""

    ids: Sequence[int] = ()
    more: int = 0

    @property
    def events(self) -> int:
        """All of them."""
        return len(self.ids) + self.more

    def first(self, count: int) -> str:
        """What stands behind FROM for the first of them, with the columns of ready rows. There must be some."""
        number = "MOD(log_key_hash, (SELECT partitions FROM outbox_meta WHERE singleton = 1))"
        columns = f"{number} AS partition_no, id, 0 AS destination_no, log_key_hash AS key_hash"
        return f"(SELECT {columns} FROM outbox_event WHERE id IN ({','.join(map(str, self.ids[:count]))})) l"


def in_log(connection: Connection) -> InLog:
    """Nothing for an outbox that polls."""
    ((mode, partitions),) = fetch(connection, "SELECT mode, partitions FROM outbox_meta WHERE singleton = 1")
    if mode not in modes.RELAY_READS_LOG:
        return InLog()
    sql = "SELECT COALESCE((SELECT seen_id FROM outbox_log), 0), COALESCE((SELECT MAX(id) FROM outbox_event), 0)"
    ((seen, highest),) = fetch(connection, sql)
    dialect, seen = dialect_of(detect_capabilities(connection)), min(seen, highest)
    following = fetch(connection, f"SELECT MIN(id) FROM outbox_event WHERE id > {seen:d}")[0][0] or highest + 1
    last = min(highest, following + AHEAD)
    late = waiting(connection, dialect, seen - BEHIND, seen, partitions)
    return InLog([*late, *waiting(connection, dialect, following, last, partitions)], highest - last)


def sent_in_ranges(connection: Connection) -> int:
    """How many events the ranges stand for; beyond the newest ones, as if the older had as few gaps."""
    if not has_table(connection, "outbox_range"):
        return 0
    newest = f"SELECT first_id, last_id FROM outbox_range ORDER BY last_id DESC LIMIT {_RANGES}"
    oldest = "SELECT first_id FROM outbox_range ORDER BY last_id LIMIT 1"
    sql = f"SELECT SUM(last_id - first_id + 1), MIN(first_id), MAX(last_id), ({oldest}) FROM ({newest}) g"
    ((events, first, last, very_first),) = fetch(connection, sql)
    if not events:
        return 0
    lowest = fetch(connection, "SELECT MIN(id) FROM outbox_event")[0][0] or 0  # a partition may have gone mid-range
    return max(0, int(events) * int(last - very_first + 1) // int(last - first + 1) - max(0, int(lowest - very_first)))

"""Queries on ``outbox_receipt_range``, which records the events that were published from the transaction log.

A range is one receipt for many consecutive row IDs.

When relays read the transaction log, the application inserts only the event, without ready rows. Such a *log-only*
event is always in exactly one of three states:

* *Untracked*: no other table refers to it. It has not been published yet.
* In a range: it has been published.
* Tracked like any other event, by ready rows, receipts, or parked rows.

The tables therefore always show which events were published, even if the transaction log is lost.

Row IDs can be reused, for example after a restore. To detect that, a range stores the event ID of its last row. The
range is stale if that row now has a different event ID. If the row was deleted, the range applies only to events that
were recorded before the range was written.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db import modes
from pillarbox.db.dialects import dialect_of
from pillarbox.db.queries.event_rows import IDS_PER_STATEMENT, find_queued_ids, group_ids
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.schema import MAX_RANGE_LENGTH

MAX_ROW_ID: Final = 2**63 - 1

# The backlog estimate checks this many row IDs before and after the relay's last checkpoint (outbox_cdc.seen_id).
_IDS_BEFORE_CHECKPOINT: Final = 2_000
_IDS_AFTER_CHECKPOINT: Final = 20_000
_MAX_COUNTED_RANGES: Final = 20_000

# In these conditions, `g` is a range and `s` is an event. _IS_VALID is NULL if the range's last row was deleted.
_IS_VALID: Final = "(SELECT e.event_id FROM outbox_event e WHERE e.id = g.last_id) = g.event_id"
_APPLIES_TO_EVENT: Final = f"COALESCE({_IS_VALID}, s.recorded_at <= g.sent_at)"


class Range(NamedTuple):
    """The row IDs from ``first`` to ``last``, inclusive, and the event ID of the last row."""

    first: int
    last: int
    event_id: str


class LogBacklog(NamedTuple):
    """The unpublished events in the transaction log.

    Attributes:
        ids: The row IDs of the oldest events.
        more: The estimated number of events that are not listed in ``ids``.
    """

    ids: Sequence[int] = ()
    more: int = 0

    @property
    def events(self) -> int:
        """The approximate number of unpublished events."""
        return len(self.ids) + self.more

    def select_oldest(self, count: int) -> str:
        """Return a subquery with the columns of ``outbox_ready`` for the oldest events. ``ids`` must not be empty."""
        partition_no = "MOD(log_key_hash, (SELECT partitions FROM outbox_meta WHERE singleton = 1))"
        columns = f"{partition_no} AS partition_no, id, 0 AS destination_no, log_key_hash AS key_hash"
        return f"(SELECT {columns} FROM outbox_event WHERE id IN ({','.join(map(str, self.ids[:count]))})) l"


def build_ranges(ids: Iterable[int], get_event_id: Callable[[int], str]) -> list[Range]:
    """Group row IDs into ranges of consecutive IDs.

    >>> build_ranges([1, 4, 2], {2: "b", 4: "d"}.get)
    [Range(first=1, last=2, event_id='b'), Range(first=4, last=4, event_id='d')]
    """
    groups = [group for chunk in chunked(sorted(ids), MAX_RANGE_LENGTH) for group in group_ids(chunk, gap=2)]
    return [Range(first, last, get_event_id(last)) for first, last in groups]


def merge_ranges(ranges: Iterable[Range]) -> list[Range]:
    """Sort ranges and merge adjacent or overlapping ones, up to the maximum length. No two results end at the same ID.

    >>> merge_ranges([Range(3, 4, "d"), Range(1, 2, "b"), Range(4, 4, "d"), Range(6, 6, "f")])
    [Range(first=1, last=4, event_id='d'), Range(first=6, last=6, event_id='f')]
    """
    merged: list[Range] = []
    for current in sorted(ranges):
        if not merged or current.first > merged[-1].last + 1 or current.last - merged[-1].first >= MAX_RANGE_LENGTH:
            merged.append(current)
        elif current.last > merged[-1].last:
            merged[-1] = current._replace(first=merged[-1].first)
    return merged


def find_covered_ids(connection: Connection, first: int, last: int) -> set[int]:
    """Return the row IDs from ``first`` to ``last`` that a range records as published."""
    sql = (
        f"SELECT g.first_id, g.last_id, {_IS_VALID} FROM outbox_receipt_range g"
        f" WHERE g.last_id BETWEEN {first:d} AND {last + MAX_RANGE_LENGTH:d} AND g.first_id <= {last:d}"
    )
    covered: set[int] = set()
    for range_first, range_last, is_valid in fetch(connection, sql):
        ids = range(max(range_first, first), min(range_last, last) + 1)
        if is_valid:
            covered.update(ids)
        else:
            covered.update(row[0] for row in fetch(connection, f"SELECT s.id {_events_in_range(range_last, ids)}"))
    return covered


def filter_untracked(connection: Connection, ids: Sequence[int], partitions: int) -> list[int]:
    """Return the row IDs in ``ids`` that have no ready row, parked row, range or receipt. ``ids`` must be ascending.

    An event moves between the tables in one direction: from a ready or parked row, to a range, to a receipt. The tables
    are read in that order, so an event that moves between two queries is still found.
    """
    untracked = set(ids) - find_queued_ids(connection, ids, partitions)
    for first, last in group_ids(sorted(untracked), gap=MAX_RANGE_LENGTH):
        untracked -= find_covered_ids(connection, first, last)
        # A receipt that is older than its event belongs to an earlier event with the same row ID.
        receipts = (
            f"SELECT r.id FROM outbox_receipt r WHERE r.id BETWEEN {first:d} AND {last:d}"
            " AND r.sent_at >= (SELECT e.recorded_at FROM outbox_event e WHERE e.id = r.id)"
        )
        untracked.difference_update(row[0] for row in fetch(connection, receipts))
    return sorted(untracked)


def filter_log_only(connection: Connection, ids: Sequence[int]) -> list[int]:
    """Return the row IDs in ``ids`` whose events exist and are log-only. ``ids`` must be ascending."""
    dialect = dialect_of(connection)
    sql = f"SELECT id FROM outbox_event{dialect.force_index()} WHERE log_key_hash IS NOT NULL AND "
    log_only: list[int] = []
    for chunk in chunked([row_id for row_id in ids if row_id > 0], IDS_PER_STATEMENT):
        is_consecutive = chunk[-1] - chunk[0] < len(chunk)
        condition = f"id BETWEEN {chunk[0]:d} AND {chunk[-1]:d}" if is_consecutive else dialect.id_in(chunk)
        log_only += [row[0] for row in fetch(connection, sql + condition)]
    return sorted(log_only)


def find_untracked_events(connection: Connection, first: int, last: int, partitions: int) -> list[int]:
    """Return the row IDs from ``first`` to ``last`` of log-only events that are untracked."""
    uncovered = sorted(set(range(first, last + 1)) - find_covered_ids(connection, first, last))
    return filter_untracked(connection, filter_log_only(connection, uncovered), partitions)


def delete_stale_ranges(connection: Connection, after: int, to: int) -> None:
    """Delete the ranges with ``after < last_id <= to`` that no longer apply to any event."""
    sql = (
        f"SELECT g.first_id, g.last_id FROM outbox_receipt_range g WHERE g.last_id > {after:d} AND g.last_id <= {to:d}"
    )
    lowest_id = fetch(connection, "SELECT MIN(id) FROM outbox_event")[0][0] or to
    stale = [
        last
        for first, last in fetch(connection, f"{sql} AND ({_IS_VALID}) IS NOT TRUE")
        if last < lowest_id
        or not fetch(connection, f"SELECT 1 {_events_in_range(last, range(first, last + 1))} LIMIT 1")
    ]
    for chunk in chunked(stale, IDS_PER_STATEMENT):
        connection.exec_driver_sql(f"DELETE FROM outbox_receipt_range WHERE last_id IN ({','.join(map(str, chunk))})")


def expand_ranges(
    connection: Connection, *, after: int = 0, to: int = MAX_ROW_ID, sent_until: str | None = None
) -> int | None:
    """Replace the next batch of ranges with one receipt per event, in the caller's transaction.

    One call handles about ``MAX_RANGE_LENGTH`` row IDs.

    Args:
        connection: A connection with an open transaction.
        after: Skip ranges that end at this row ID or below.
        to: Skip ranges that end above this row ID.
        sent_until: Skip ranges that were published after this timestamp. Defaults to no limit.

    Returns:
        The ``after`` for the next call, or None if no range was left.
    """
    condition = f"g.last_id > {after:d} AND g.last_id <= {to:d}"
    if sent_until is not None:
        condition += f" AND g.sent_at <= '{sent_until}'"
    rows = fetch(
        connection, f"SELECT g.last_id FROM outbox_receipt_range g WHERE {condition} ORDER BY g.last_id LIMIT 100"
    )
    last_ids: list[int] = [last for (last,) in rows if last < rows[0][0] + MAX_RANGE_LENGTH]
    ignore_existing = dialect_of(connection).on_conflict_ignore("outbox_receipt.destination_no")
    for last in last_ids:
        for (first,) in fetch(
            connection, f"SELECT first_id FROM outbox_receipt_range WHERE last_id = {last:d} FOR UPDATE"
        ):
            connection.exec_driver_sql(
                "INSERT INTO outbox_receipt (id, destination_no, sent_at, relay, token)"
                f" SELECT s.id, 0, g.sent_at, g.relay, 0 {_events_in_range(last, range(first, last + 1))}"
                + ignore_existing
            )
            connection.exec_driver_sql(f"DELETE FROM outbox_receipt_range WHERE last_id = {last:d}")
    return max(last_ids, default=None)


def estimate_log_backlog(connection: Connection) -> LogBacklog:
    """Return the events that relays have yet to publish from the transaction log. There are none in polling mode.

    To limit the cost, only row IDs near the last checkpoint are checked. All later IDs count as unpublished.
    """
    ((mode, partitions),) = fetch(connection, "SELECT mode, partitions FROM outbox_meta WHERE singleton = 1")
    if mode not in modes.RELAY_READS_LOG:
        return LogBacklog()
    sql = "SELECT COALESCE((SELECT seen_id FROM outbox_cdc), 0), COALESCE((SELECT MAX(id) FROM outbox_event), 0)"
    ((seen_id, highest_id),) = fetch(connection, sql)
    seen_id = min(seen_id, highest_id)
    next_id = fetch(connection, f"SELECT MIN(id) FROM outbox_event WHERE id > {seen_id:d}")[0][0] or highest_id + 1
    last_id = min(highest_id, next_id + _IDS_AFTER_CHECKPOINT)
    ids = find_untracked_events(connection, seen_id - _IDS_BEFORE_CHECKPOINT, seen_id, partitions)
    ids += find_untracked_events(connection, next_id, last_id, partitions)
    return LogBacklog(ids, highest_id - last_id)


def count_events_in_ranges(connection: Connection) -> int:
    """Count the events in all ranges. If there are many ranges, read only the newest and estimate the total."""
    newest_sql = f"SELECT first_id, last_id FROM outbox_receipt_range ORDER BY last_id DESC LIMIT {_MAX_COUNTED_RANGES}"
    oldest_sql = "SELECT first_id FROM outbox_receipt_range ORDER BY last_id LIMIT 1"
    sql = f"SELECT SUM(last_id - first_id + 1), MIN(first_id), MAX(last_id), ({oldest_sql}) FROM ({newest_sql}) g"
    ((counted, first_counted_id, last_id, first_id),) = fetch(connection, sql)
    if not counted:
        return 0
    estimate = int(counted) * int(last_id - first_id + 1) // int(last_id - first_counted_id + 1)
    # Dropping a table partition may have removed the first events of the oldest range, so subtract those events.
    lowest_id = fetch(connection, "SELECT MIN(id) FROM outbox_event")[0][0] or 0
    return max(0, estimate - max(0, int(lowest_id - first_id)))


def _events_in_range(last_id: int, ids: range) -> str:
    """Return FROM and WHERE clauses that select those events in ``ids`` that the range ending at ``last_id`` covers.

    The alias of the event is ``s``, and the alias of the range is ``g``.
    """
    condition = f"s.id >= {ids.start:d} AND s.id < {ids.stop:d} AND {_APPLIES_TO_EVENT}"
    return f"FROM outbox_receipt_range g, outbox_event s WHERE g.last_id = {last_id:d} AND {condition}"

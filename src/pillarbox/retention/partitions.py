"""Drop whole table partitions, if a DBA has partitioned ``outbox_event`` or ``outbox_receipt`` by RANGE (id).

Dropping a partition is cheap and does not write rows to the transaction log. However, it needs a brief exclusive lock
on the table. The drop therefore waits for every open transaction that has used the table, up to the lock timeout.

PostgreSQL and MySQL require every unique key of a partitioned table to contain the partition column. The unique key on
``event_id`` therefore has to become ``(event_id, id)``, which no longer rejects duplicate event IDs.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from sqlalchemy import Connection, Engine

from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import dialect_of
from pillarbox.db.dialects.base import TablePartition
from pillarbox.db.queries.audit_log import Action
from pillarbox.db.queries.event_rows import count_destinations, has_queued_ids
from pillarbox.db.queries.ranges import delete_stale_ranges
from pillarbox.db.raw_sql import fetch
from pillarbox.db.status_view import range_column
from pillarbox.errors import PruneLockedError, UnsupportedPartitioningError
from pillarbox.retention.lock import create_prune_lock
from pillarbox.retention.policy import RetentionPeriods
from pillarbox.retention.selection import PruneScope, read_scope

_PAGE_SIZE: Final = 5_000


def drop_partitions(
    engine: Engine, keep: RetentionPeriods, *, dry_run: bool = False, action: Action | None = None
) -> Iterator[TablePartition]:
    """Drop the table partitions in which every event was published and has expired.

    This starts with the lowest partition and stops at the first one that must be kept. The partition with the highest
    row ID is always kept. Partitions of ``outbox_receipt`` are dropped after those of ``outbox_event``.

    Args:
        engine: An engine for the outbox's database, with a short lock timeout.
        keep: The retention periods.
        dry_run: Drop nothing, and yield the ``outbox_event`` partitions that would be dropped. Defaults to False.
        action: The entry in the audit log that counts the deleted events. Defaults to none.

    Yields:
        Each partition, after it was dropped.

    Raises:
        UnsupportedPartitioningError: Neither table is partitioned by RANGE (id) (PB-072).
        PruneLockedError: Another pruner is running (PB-070).
        DatabaseBusyError: A long transaction prevents locking the table. Try again later (PB-031).
    """
    database, dialect = Transactions(engine, tries=1), dialect_of(engine)
    lock = create_prune_lock(engine)
    if not lock.try_acquire():
        raise PruneLockedError("Another pruner is running on this database.")
    try:
        scope = database.read(partial(read_scope, keep=keep))
        event_partitions = database.read(partial(dialect.list_table_partitions, table="outbox_event"))
        receipt_partitions = database.read(partial(dialect.list_table_partitions, table="outbox_receipt"))
        if not event_partitions and not receipt_partitions:
            raise UnsupportedPartitioningError("Neither outbox_event nor outbox_receipt is partitioned by RANGE (id).")
        yield from _drop_event_partitions(database, event_partitions, scope, dry_run, action)
        if not dry_run:
            yield from _drop_receipt_partitions(database, receipt_partitions, scope)
    finally:
        lock.release()


def _drop_event_partitions(
    database: Transactions, partitions: list[TablePartition], scope: PruneScope, dry_run: bool, action: Action | None
) -> Iterator[TablePartition]:
    for partition in partitions:
        row_count = _count_if_all_expired(database, partition, scope)
        if row_count is None:
            return
        if not dry_run:
            if not database.write(partial(_drop_partition, partition=partition, expected_rows=row_count)):
                return
            if action is not None:
                database.write(partial(action.record, count=row_count))
            if scope.has_published_ranges:
                database.write(partial(delete_stale_ranges, after=0, to=partition.high - 1))
        yield partition


def _drop_receipt_partitions(
    database: Transactions, partitions: list[TablePartition], scope: PruneScope
) -> Iterator[TablePartition]:
    for partition in partitions:
        if partition.high > scope.highest_id or database.read(
            partial(_needs_receipts, partition=partition, scope=scope)
        ):
            return
        database.write(partial(_drop_partition, partition=partition))
        yield partition


def _count_if_all_expired(database: Transactions, partition: TablePartition, scope: PruneScope) -> int | None:
    """Return the number of events in the partition, or None if one of them must be kept.

    The events are read in pages, so that no statement runs for long.
    """
    # Keep the partition if its ID range reaches the newest event (highest_id) or the events that are too recent to have
    # expired (end_id and higher).
    if partition.high > min(scope.highest_id, scope.end_id):
        return None
    if database.read(
        lambda connection: has_queued_ids(connection, partition.low, partition.high - 1, scope.partitions)
    ):
        return None
    row_count, after = 0, partition.low - 1
    while True:
        page = database.read(partial(_read_page, after=after, end=partition.high, scope=scope))
        if not all(is_expired for _, is_expired in page):
            return None
        row_count += len(page)
        if len(page) < _PAGE_SIZE:
            return row_count
        after = page[-1][0]


def _read_page(connection: Connection, after: int, end: int, scope: PruneScope) -> list[tuple[int, bool]]:
    """Return ``(row ID, is expired)`` for the next page of events.

    An event is expired if it has an expired receipt for each of its destinations.
    """
    receipts = f"(SELECT COUNT(*) FROM outbox_receipt r WHERE r.id = e.id AND r.sent_at <= '{scope.sent_until}')"
    if (
        scope.has_published_ranges
    ):  # With CDC, one row of outbox_receipt_range is the receipt for many consecutive events.
        receipts += f" + CASE WHEN {range_column('sent_at')} <= '{scope.sent_until}' THEN 1 ELSE 0 END"
    rows = fetch(
        connection,
        f"SELECT e.id, e.more_destinations, {receipts} FROM outbox_event e"
        f" WHERE e.id > {after:d} AND e.id < {end:d} ORDER BY e.id LIMIT {_PAGE_SIZE}",
    )
    return [
        (row_id, receipt_count == count_destinations(more_destinations))
        for row_id, more_destinations, receipt_count in rows
    ]


def _needs_receipts(connection: Connection, partition: TablePartition, scope: PruneScope) -> bool:
    """Return True if the partition's ID range still has an event, or a receipt that has not expired."""
    condition = f"id >= {partition.low:d} AND id < {partition.high:d}"
    recent_receipts = f"SELECT 1 FROM outbox_receipt WHERE {condition} AND sent_at > '{scope.sent_until}' LIMIT 1"
    events = f"SELECT 1 FROM outbox_event WHERE {condition} LIMIT 1"
    return bool(fetch(connection, events) or fetch(connection, recent_receipts))


def _drop_partition(connection: Connection, partition: TablePartition, expected_rows: int | None = None) -> bool:
    """Drop the partition and return True. If ``expected_rows`` is given and the row count differs, return False."""
    dialect = dialect_of(connection)
    count_sql = f"SELECT COUNT(*) FROM {partition.table} WHERE id >= {partition.low:d} AND id < {partition.high:d}"
    with dialect.lock_table(connection, partition.table):
        if expected_rows is not None and fetch(connection, count_sql)[0][0] != expected_rows:
            return False
        connection.exec_driver_sql(dialect.drop_table_partition(partition))
    return True

"""Dropping whole partitions of outbox_event and outbox_receipt, where a DBA made some by RANGE (id)."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from sqlalchemy import Engine

from pillarbox.cdc.ranges import drop_stale
from pillarbox.db.server import detect
from pillarbox.db.transactions import Transactions
from pillarbox.errors import PruneLockedError, UnsupportedPartitioningError
from pillarbox.retention.policy import Keep
from pillarbox.retention.sql.bounds import Bounds, bounds
from pillarbox.retention.sql.dialect import PruneDialect, dialect_of
from pillarbox.retention.sql.lock import turn
from pillarbox.retention.sql.partitions import EventPartition, drop, events_all_sent, has_work, in_use, partitions_of

__all__ = ["EventPartition", "drop_partitions"]


def drop_partitions(engine: Engine, keep: Keep, *, dry_run: bool = False) -> Iterator[EventPartition]:
    """Drop the partitions of which every event was sent long enough ago; yields each, after it was dropped.

    The lowest first, and no further than the first one that must stay. Receipts go after their events. The highest id
    is never in a partition that goes. With ``dry_run`` nothing is dropped, and only partitions of events are found.

    Raises UnsupportedPartitioningError (PB-072), PruneLockedError (PB-070), DatabaseBusyError (PB-031) when a long transaction keeps the
    table's lock away: run it again.
    """
    tables = Transactions(engine, tries=1)
    dialect = dialect_of(tables.read(detect))
    mine = turn(engine)
    if not mine.take():
        raise PruneLockedError("Another pruner is at work on this database.")
    try:
        limits = tables.read(partial(bounds, dialect=dialect, keep=keep))
        of_events = tables.read(partial(partitions_of, dialect=dialect, table="outbox_event"))
        of_receipts = tables.read(partial(partitions_of, dialect=dialect, table="outbox_receipt"))
        if not of_events and not of_receipts:
            raise UnsupportedPartitioningError("Neither outbox_event nor outbox_receipt is partitioned by RANGE (id).")
        yield from _events(tables, dialect, of_events, limits, dry_run)
        if not dry_run:
            yield from _receipts(tables, dialect, of_receipts, limits)
    finally:
        mine.leave()


def _events(
    tables: Transactions, dialect: PruneDialect, found: list[EventPartition], limits: Bounds, dry_run: bool
) -> Iterator[EventPartition]:
    for one in found:
        rows = _finished_rows(tables, dialect, one, limits)
        if rows is None or not (dry_run or tables.write(partial(drop, dialect=dialect, partition=one, rows=rows))):
            return
        if limits.ranges and not dry_run:
            tables.write(partial(drop_stale, after=0, to=one.high - 1))
        yield one


def _finished_rows(tables: Transactions, dialect: PruneDialect, one: EventPartition, limits: Bounds) -> int | None:
    """How many events the partition has, None when one of them must stay. Read in pages, so that none takes long."""
    if one.high > min(limits.highest, limits.end):
        return None
    if tables.read(partial(has_work, dialect=dialect, partition=one, bounds=limits)):
        return None
    rows, after = 0, one.low - 1
    while True:
        page = tables.read(
            lambda c, behind=after: events_all_sent(c, dialect, one, limits, behind)  # type: ignore[misc]
        )
        if not page.sent:
            return None
        rows += page.rows
        if page.after is None:
            return rows
        after = page.after


def _receipts(
    tables: Transactions, dialect: PruneDialect, found: list[EventPartition], limits: Bounds
) -> Iterator[EventPartition]:
    for one in found:
        if one.high > limits.highest or tables.read(partial(in_use, partition=one, bounds=limits)):
            return
        tables.write(partial(drop, dialect=dialect, partition=one, rows=-1))
        yield one

"""Dropping whole partitions of outbox_event and outbox_receipt, where a DBA made some by RANGE (id)."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection, Engine

from pillarbox.db.event_rows import PruneDialect, any_work, destinations, dialect_of
from pillarbox.db.inspection import detect_capabilities
from pillarbox.db.ranges import drop_stale
from pillarbox.db.raw_sql import fetch
from pillarbox.db.status_view import range_column
from pillarbox.db.transactions import Transactions
from pillarbox.errors import PruneLockedError, UnsupportedPartitioningError
from pillarbox.retention.lock import turn
from pillarbox.retention.policy import Keep
from pillarbox.retention.selection import Bounds, bounds

__all__ = ["EventPartition", "drop_partitions"]


def drop_partitions(engine: Engine, keep: Keep, *, dry_run: bool = False) -> Iterator[EventPartition]:
    """Drop the partitions of which every event was sent long enough ago; yields each, after it was dropped.

    The lowest first, and no further than the first one that must stay. Receipts go after their events. The highest id
    is never in a partition that goes. With ``dry_run`` nothing is dropped, and only partitions of events are found.

    Raises UnsupportedPartitioningError (PB-072), PruneLockedError (PB-070), DatabaseBusyError (PB-031) when a long transaction keeps the
    table's lock away: run it again.
    """
    tables = Transactions(engine, tries=1)
    dialect = dialect_of(tables.read(detect_capabilities))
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


# JOINED Whole partitions of tables that a DBA partitioned by RANGE (id): dropped when everything in them has been sent.
# JOINED
# JOINED Dropping costs next to nothing and writes no rows to the log, but takes the table's exclusive lock for a moment, and
# JOINED waits for every transaction that has used the table: at most the engine's lock time-out, else it is tried another time.
# JOINED
# JOINED Unique keys of a partitioned table must contain the partition column, on PostgreSQL and on MySQL alike: the one on
# JOINED event_id has to become (event_id, id), which refuses a second event with the same event id no more.
_PAGE: Final = 5_000
_RANGE: Final = re.compile(r"^FOR VALUES FROM \('?(\d+|MINVALUE)'?\) TO \('?(\d+)'?\)$")


class EventPartition(NamedTuple):
    """A partition of ``table`` with the ids from ``low`` up to but without ``high``."""

    table: str
    name: str
    low: int
    high: int


def partitions_of(connection: Connection, dialect: PruneDialect, table: str) -> list[EventPartition]:
    """The partitions of a table that have an upper end, lowest first; none when it is not partitioned by its id."""
    if dialect.dialect == "postgresql":
        rows = fetch(
            connection,
            "SELECT i.inhrelid::regclass::text, pg_get_expr(c.relpartbound, c.oid) FROM pg_inherits i"
            " JOIN pg_class c ON c.oid = i.inhrelid JOIN pg_partitioned_table p ON p.partrelid = i.inhparent"
            f" WHERE i.inhparent = '{table}'::regclass AND p.partstrat = 'r' AND pg_get_partkeydef(i.inhparent)"
            " = 'RANGE (id)'",
        )
        bounded = [(name, _RANGE.match(text)) for name, text in rows]
        ends = [(name, found[1], int(found[2])) for name, found in bounded if found]
        return sorted(
            (EventPartition(table, name, 0 if low == "MINVALUE" else int(low), high) for name, low, high in ends),
            key=lambda one: one.low,
        )
    if dialect.dialect == "mysql":
        return _on_mysql(connection, table)
    return []


def _on_mysql(connection: Connection, table: str) -> list[EventPartition]:
    rows = fetch(
        connection,
        "SELECT partition_name, partition_description FROM information_schema.partitions"
        f" WHERE table_schema = DATABASE() AND table_name = '{table}' AND partition_method = 'RANGE'"
        " AND partition_expression IN ('id', '`id`') ORDER BY partition_ordinal_position",
    )
    found, low = [], 0
    for name, end in rows:
        if not str(end).isdecimal():  # MAXVALUE: where new rows go
            break
        found.append(EventPartition(table, name, low, int(end)))
        low = int(end)
    return found


def events_all_sent(
    connection: Connection, dialect: PruneDialect, partition: EventPartition, bounds: Bounds, after: int
) -> Page:
    """Look at the next events behind the id ``after``: whether each has an old receipt for every destination."""
    by_range = (
        f" + CASE WHEN {range_column('sent_at')} <= '{bounds.sent_until}' THEN 1 ELSE 0 END" if bounds.ranges else ""
    )
    rows = fetch(
        connection,
        "SELECT e.id, e.more_destinations, (SELECT COUNT(*) FROM outbox_receipt r WHERE r.id = e.id"
        f" AND r.sent_at <= '{bounds.sent_until}'){by_range} FROM outbox_event e"
        f" WHERE e.id > {after:d} AND e.id >= {partition.low:d} AND e.id < {partition.high:d}"
        f" ORDER BY e.id LIMIT {_PAGE}",
    )
    sent = all(count == destinations(more) for _, more, count in rows)
    return Page(sent, len(rows), rows[-1][0] if len(rows) == _PAGE else None)


class Page(NamedTuple):
    """Whether all ``rows`` of a page are sent, and where the next page begins, None at the end."""

    sent: bool
    rows: int
    after: int | None


def has_work(connection: Connection, dialect: PruneDialect, partition: EventPartition, bounds: Bounds) -> bool:
    """Whether any id of the partition's range is ready or parked."""
    return any_work(connection, dialect, (partition.low, partition.high - 1), bounds.partitions)


def in_use(connection: Connection, partition: EventPartition, bounds: Bounds) -> bool:
    """For a partition of receipts: whether an event of its range is still there, or a receipt is too young."""
    within = f"id >= {partition.low:d} AND id < {partition.high:d}"
    return bool(
        fetch(connection, f"SELECT 1 FROM outbox_event WHERE {within} LIMIT 1")
        or fetch(connection, f"SELECT 1 FROM outbox_receipt WHERE {within} AND sent_at > '{bounds.sent_until}' LIMIT 1")
    )


def drop(connection: Connection, dialect: PruneDialect, partition: EventPartition, rows: int) -> bool:
    """Drop the partition if, under the table's lock, it still has ``rows`` rows: a late commit would have added one.

    ``rows`` below 0: whatever it has.
    """
    within = f"id >= {partition.low:d} AND id < {partition.high:d}"
    with _locked(connection, dialect, partition.table):
        if rows >= 0 and fetch(connection, f"SELECT COUNT(*) FROM {partition.table} WHERE {within}")[0][0] != rows:
            return False
        if dialect.dialect == "postgresql":
            connection.exec_driver_sql(f"DROP TABLE {partition.name}")
        else:
            connection.exec_driver_sql(f"ALTER TABLE {partition.table} DROP PARTITION `{partition.name}`")
    return True


@contextmanager
def _locked(connection: Connection, dialect: PruneDialect, table: str) -> Iterator[None]:
    if dialect.dialect == "postgresql":
        connection.exec_driver_sql(f"LOCK TABLE {table} IN ACCESS EXCLUSIVE MODE")
        yield  # until the transaction ends
        return
    connection.exec_driver_sql(f"LOCK TABLES {table} WRITE")
    try:
        yield
    finally:
        connection.exec_driver_sql("UNLOCK TABLES")

"""Queries that find out which rows were committed in the same transaction.

On PostgreSQL, each row carries `xmin`, the ID of the transaction that last wrote it. The queries compare `age(xmin)`,
which, unlike `xmin` itself, can be ordered. Rows from the same transaction have the same age, and older rows have a
higher age. The ages do not change during the transaction that reads them.

An aggregate is the business object that an event is about, such as an order. Its row is in a business table, which is
one of the application's own tables.

On MySQL and MariaDB, `SHOW BINLOG EVENTS` lists the tables that each transaction wrote. The binary log can only be read
forwards, from the start of an entry, so reaching its newest entries means skipping all earlier ones. Older servers
block all commits while `SHOW BINLOG EVENTS` runs, so this module skips the entries in many small steps.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from sqlalchemy import Connection, exc, inspect, text

from pillarbox.ops.doctor.sql.tables import SAMPLE_SIZE

# PostgreSQL

_MAX_EVENTS: Final = 5_000
_MAX_INBOX_RECORDS: Final = 100
_MAX_TABLES: Final = 30
_MAX_PAGES: Final = 500  # Search only this many pages (8 KiB each) at a table's end, where new rows are stored.

# The event of a published row is added after the row's commit, by design. OFFSET keeps PostgreSQL from reading the
# whole ledger into a hash table.
_NEWEST_EVENT_PER_AGGREGATE: Final = f"""
    SELECT DISTINCT ON (1, 2) aggregate_type, aggregate_id, age, EXISTS (
        SELECT FROM pillarbox_publication JOIN pillarbox_ledger l USING (publication)
        WHERE l.row_key = e.aggregate_id COLLATE "C" AND l.event_id = CAST(e.event_id AS text) COLLATE "C"
        OFFSET 0
    )
    FROM (
        SELECT id, event_id, aggregate_type, aggregate_id, age(xmin) FROM pillarbox_event
        ORDER BY id DESC LIMIT {SAMPLE_SIZE}
    ) e
    WHERE aggregate_id IS NOT NULL ORDER BY 1, 2, id DESC
"""
_BUSINESS_TABLES: Final = (
    "SELECT relid::regclass::text, has_table_privilege(relid, 'SELECT') FROM pg_stat_user_tables"
    " WHERE has_schema_privilege(schemaname, 'USAGE') AND schemaname !~ '^pg_temp'"
    " AND (relname !~ '(out|in)box_' OR relname ~ 'box_event$' AND relname <> 'pillarbox_inbox_event')"
    f" ORDER BY n_tup_ins + n_tup_upd DESC LIMIT {_MAX_TABLES + 1}"
)

_MAX_DECODED_BYTES: Final = 500


class AggregateComparison(NamedTuple):
    """How the rows of one aggregate type relate to their newest events.

    Attributes:
        aggregate_type: The aggregate type of the events.
        table: The business table, or None if no table with a matching primary key was found.
        atomic_count: The number of rows that were written in the same transaction as their newest event.
        separate_ids: The IDs of the rows that were written in an earlier transaction than their newest event.
        changed_count: The number of rows that were changed or deleted afterwards, and so cannot be compared.
    """

    aggregate_type: str
    table: str | None
    atomic_count: int = 0
    separate_ids: tuple[str, ...] = ()
    changed_count: int = 0


def compare_events_with_rows(connection: Connection, tables: Mapping[str, str]) -> list[AggregateComparison]:
    """Compare the newest events with their aggregates' rows. `tables` maps aggregate types to table names."""
    event_ages: dict[str, dict[str, int]] = {}
    for aggregate_type, aggregate_id, age, is_published_row in connection.execute(text(_NEWEST_EVENT_PER_AGGREGATE)):
        if not is_published_row:
            event_ages.setdefault(aggregate_type, {})[aggregate_id] = age

    all_tables = inspect(connection).get_table_names()
    comparisons = []
    for aggregate_type, ages in list(event_ages.items())[:_MAX_TABLES]:
        table = tables.get(aggregate_type) or _guess_table(aggregate_type, all_tables)
        comparisons.append(_compare_aggregate_type(connection, aggregate_type, table, ages))

    return comparisons


def _guess_table(aggregate_type: str, tables: list[str]) -> str | None:
    """Return the only table that matches the type. For `order`, that can be `order`, `orders` or `shop_order`."""
    spellings = (aggregate_type.lower(), f"{aggregate_type.lower()}s")
    matches = [table for table in tables if table in spellings]
    if not matches:
        matches = [table for table in tables if table.partition("_")[2] in spellings]
    return matches[0] if len(matches) == 1 else None


def _compare_aggregate_type(
    connection: Connection, aggregate_type: str, table: str | None, event_ages: Mapping[str, int]
) -> AggregateComparison:
    row_ages = _read_row_ages(connection, table, list(event_ages)) if table else None
    if row_ages is None:
        return AggregateComparison(aggregate_type, None)

    atomic_count = sum(row_ages.get(key) == age for key, age in event_ages.items())
    separate_ids = tuple(key for key, age in event_ages.items() if row_ages.get(key, age) > age)
    changed_count = len(event_ages) - atomic_count - len(separate_ids)
    return AggregateComparison(aggregate_type, table, atomic_count, separate_ids, changed_count)


def _read_row_ages(connection: Connection, table: str, keys: list[str]) -> dict[str, int] | None:
    """Return `age(xmin)` by primary key, or None if the table does not exist or `keys` do not fit its key's type."""
    quoted = ".".join('"' + part.replace('"', '""') + '"' for part in table.split(".", 1))
    sql = (
        "SELECT indrelid::regclass::text, quote_ident(attname), format_type(atttypid, atttypmod) FROM pg_index"
        " JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]"
        " WHERE indisprimary AND indnkeyatts = 1 AND indrelid = to_regclass(:table)"
    )
    primary_key = connection.execute(text(sql), {"table": quoted}).first()
    if primary_key is None:
        return None

    name, column, column_type = primary_key
    sql = (
        "SELECT k, age(b.xmin) FROM unnest(CAST(:keys AS text[])) k"
        f" JOIN {name} b ON b.{column} = CAST(k AS {column_type})"
    )
    try:
        with connection.begin_nested():
            return {row.k: row.age for row in connection.execute(text(sql), {"keys": keys})}
    except exc.DataError:
        return None


class InboxComparison(NamedTuple):
    """How a consumer's newest inbox records relate to business rows.

    Attributes:
        records: The number of inbox records that were checked.
        atomic_count: How many of these records were written in the same transaction as a business row. A row that
            was changed again later is not recognized.
        complete: Whether all rows of all tables were searched.
    """

    records: int
    atomic_count: int
    complete: bool


def compare_inbox_with_rows(connection: Connection, consumer: str) -> InboxComparison:
    """Search for rows that were committed together with a consumer's newest inbox records.

    No foreign key links inbox records to business rows, so this scans the last pages of the most often written tables.
    """
    sql = (
        "SELECT age(xmin) FROM pillarbox_inbox_event WHERE consumer = :name"
        f" ORDER BY event_id DESC LIMIT {_MAX_INBOX_RECORDS}"
    )
    record_ages = list(connection.scalars(text(sql), {"name": consumer}))

    tables = connection.execute(text(_BUSINESS_TABLES)).all()
    readable = [name for name, allowed in tables[:_MAX_TABLES] if allowed]
    complete = len(readable) == len(tables)

    row_ages = set[int]()
    for name in readable:
        pages = connection.scalar(text("SELECT pg_relation_size(CAST(:name AS regclass)) / 8192"), {"name": name})
        first_page = max(0, pages - _MAX_PAGES)
        if first_page > 0:
            complete = False

        sql = f"SELECT DISTINCT age(xmin) FROM ONLY {name} WHERE ctid >= '({first_page},0)' AND age(xmin) = ANY(:ages)"
        row_ages.update(connection.scalars(text(sql), {"ages": record_ages}))

    atomic_count = sum(age in row_ages for age in record_ages)
    return InboxComparison(records=len(record_ages), atomic_count=atomic_count, complete=complete)


def largest_transaction(connection: Connection) -> int:
    """Return the largest number of events that one recent transaction added, or 0 if there are no events."""
    newest = f"SELECT age(xmin) FROM pillarbox_event ORDER BY id DESC LIMIT {_MAX_EVENTS}"
    return connection.scalar(text(f"SELECT MAX(n) FROM (SELECT COUNT(*) n FROM ({newest}) e GROUP BY age) t")) or 0


# MySQL and MariaDB

_TAIL_BYTES: Final = 4 * 1024 * 1024  # Reading starts about this far before the end of the log.
_SEEK_STEP: Final = 2_000  # The number of entries that one statement skips.
_ENTRIES_PER_READ: Final = 500
_SEEK_TIMEOUT: Final = 2.0  # seconds
_READ_TIMEOUT: Final = 5.0  # seconds
_FIRST_OFFSET: Final = 4  # Each file starts with a 4-byte magic number.
_TABLE_ID: Final = re.compile(r"table_id: (\d+)(?: \((.*)\))?")


class BinlogPosition(NamedTuple):
    """The start of an entry in the binary log."""

    file: str
    offset: int

    def __str__(self) -> str:
        return f"{self.file}:{self.offset}"


class BinlogTransaction(NamedTuple):
    """A committed transaction, with the tables (as `database.table`) that it wrote to and that it inserted into."""

    position: BinlogPosition
    written: frozenset[str]
    inserted: frozenset[str]


class _BinlogEntry(NamedTuple):
    position: BinlogPosition
    event_type: str
    info: str


def binlog_end(connection: Connection) -> BinlogPosition:
    """Return the position at which the next entry will be written."""
    file, size, *_ = connection.execute(text("SHOW BINARY LOGS")).all()[-1]
    return BinlogPosition(file, size)


def read_binlog(connection: Connection, start: BinlogPosition | None) -> list[BinlogTransaction]:
    """Read transactions from `start`, or from near the end of the log if it is None. Stop after a few seconds."""
    end = binlog_end(connection)
    # MariaDB logs each statement with its raw bytes, which may not be valid UTF-8.
    connection.execute(text("SET character_set_results = binary"))
    try:
        entries = _read_entries(connection, start or _seek_to_tail(connection, end))
        return list(_group_into_transactions(entries))
    finally:
        if not connection.invalidated:
            connection.execute(text("SET character_set_results = utf8mb4"))


def _seek_to_tail(connection: Connection, end: BinlogPosition) -> BinlogPosition:
    """Find an entry near `end`.

    If the search takes too long, return `end` itself. The caller then reads only the transactions that committed
    during the search.
    """
    position = BinlogPosition(end.file, _FIRST_OFFSET)
    deadline = time.monotonic() + _SEEK_TIMEOUT
    while end.offset - position.offset > _TAIL_BYTES:
        entries = _show_events(connection, position, skip=_SEEK_STEP, limit=1)
        if not entries:
            break
        if time.monotonic() > deadline:
            return end
        position = entries[0].position

    return position


def _read_entries(connection: Connection, position: BinlogPosition) -> Iterator[_BinlogEntry]:
    deadline = time.monotonic() + _READ_TIMEOUT
    while time.monotonic() < deadline:
        page = _show_events(connection, position, skip=0, limit=_ENTRIES_PER_READ + 1)
        if not page:
            return

        yield from page[:_ENTRIES_PER_READ]

        position, event_type, info = page[-1]
        if event_type == "Rotate":  # The log continues in the file that `info` names.
            position = BinlogPosition(info.partition(";")[0], _FIRST_OFFSET)
        elif len(page) <= _ENTRIES_PER_READ:
            return


def _show_events(connection: Connection, start: BinlogPosition, skip: int, limit: int) -> list[_BinlogEntry]:
    sql = f"SHOW BINLOG EVENTS IN :file FROM {start.offset:d} LIMIT {skip:d}, {limit:d}"
    rows = connection.execute(text(sql), {"file": start.file})
    return [
        _BinlogEntry(BinlogPosition(start.file, offset), _decode(event_type), _decode(info))
        for _file, offset, event_type, _server_id, _end_offset, info in rows
    ]


def _decode(value: bytes | str | None) -> str:
    if isinstance(value, bytes):
        return value[:_MAX_DECODED_BYTES].decode(errors="replace")
    return value or ""


def _group_into_transactions(entries: Iterable[_BinlogEntry]) -> Iterator[BinlogTransaction]:
    start: BinlogPosition | None = None
    table_by_id: dict[str, str] = {}
    inserted: set[str] = set()

    for position, event_type, info in entries:
        if event_type in ("Query", "Gtid") and info.startswith("BEGIN"):
            start = position
            table_by_id = {}
            inserted = set()
        elif event_type == "Table_map":
            if match := _TABLE_ID.match(info):
                table_id, table = match.groups()
                table_by_id[table_id] = table
        elif event_type.startswith("Write_rows"):
            match = _TABLE_ID.match(info)
            if match and match[1] in table_by_id:
                inserted.add(table_by_id[match[1]])
        elif event_type == "Xid" and start is not None:  # Xid is the entry for a COMMIT.
            yield BinlogTransaction(start, written=frozenset(table_by_id.values()), inserted=frozenset(inserted))
            start = None

"""The dialect for SQLite."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Executable, Table, func
from sqlalchemy.dialects.sqlite import insert

from pillarbox.db.dialects.base import Dialect, Merge


class SqliteDialect(Dialect):
    """SQLite 3.24 and later. Timestamps are stored as text that sorts in chronological order."""

    name = "sqlite"
    now = "strftime('%Y-%m-%d %H:%M:%f', 'now')"
    version_query = "SELECT sqlite_version()"
    placeholder = "?"
    has_server = False
    has_row_locks = False
    driver_delays_begin = True  # The sqlite3 module sends BEGIN only before the first write.
    max_id_ranges = 1  # A query with several ranges of IDs could scan the whole table.

    def now_plus(self, seconds: str) -> str:
        return f"strftime('%Y-%m-%d %H:%M:%f', 'now', ({seconds}) || ' seconds')"

    def seconds_since(self, timestamp: str) -> str:
        # Round to the clock's resolution. Julian days are floats, so their difference can be off by 40 microseconds.
        return f"ROUND((julianday('now') - julianday({timestamp})) * 86400.0, 3)"

    def timestamp_parameter(self, timestamp: datetime) -> object:
        return timestamp.replace(tzinfo=None).isoformat(sep=" ", timespec="microseconds")

    def cast_to_timestamp(self, expression: str) -> str:
        return expression

    def greatest(self, *values: Any) -> Any:
        return func.max(*values)

    def row_count_estimate_sql(self, table: str) -> str:
        return f"SELECT count(*) FROM {table}"

    def upsert(self, table: Table, rows: Sequence[Mapping[str, Any]], merge: Merge) -> Executable:
        statement = insert(table).values(rows)
        return statement.on_conflict_do_update(index_elements=table.primary_key, set_=merge(statement.excluded))

    def for_update(self, *, skip_locked: bool = False) -> str:
        return ""

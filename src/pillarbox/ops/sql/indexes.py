"""Keeping a statement on the index that it was written for."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from sqlalchemy import ColumnElement, Select, Table


def using(query: Select[Any], table: Table, index: str = "PRIMARY") -> Select[Any]:
    """The query, held to this index on MySQL and MariaDB, whose statistics of a queue are often wrong."""
    return query.with_hint(table, f"FORCE INDEX ({index})", "mysql").with_hint(
        table, f"FORCE INDEX ({index})", "mariadb"
    )


def within(column: ColumnElement[int], window: range) -> ColumnElement[bool]:
    """The condition for a window of row ids."""
    return column.between(window.start, window.stop - 1)


def one_of(column: ColumnElement[int], ids: Collection[int]) -> ColumnElement[bool]:
    """With their bounds: PostgreSQL may take a list for the second column of an index as a filter on all rows."""
    return column.in_(sorted(ids)) & column.between(min(ids, default=0), max(ids, default=0))

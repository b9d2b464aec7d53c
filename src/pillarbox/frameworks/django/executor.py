"""Run the outbox's statements through Django's own cursor."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pillarbox.core.outbox.sql.insert import render_sql
from pillarbox.db.naming import PLAIN


class CursorExecutor:
    """Adapts a Django cursor to the `Executor` interface."""

    bytes_as_hex = False

    def __init__(self, cursor: Any) -> None:
        self._cursor = cursor

    def execute_insert(self, sql: str, parameters: Sequence[object]) -> int:
        self._cursor.execute(render_sql(sql, "format", PLAIN), tuple(parameters))
        return int(self._cursor.lastrowid or 0)

    def execute_count(self, sql: str, parameters: Sequence[object]) -> int:
        self._cursor.execute(render_sql(sql, "format", PLAIN), tuple(parameters))
        if self._cursor.rowcount < 0:
            # In psycopg's pipeline mode, the result has not arrived yet. Leaving a nested pipeline block waits for it.
            with self._cursor.connection.pipeline():
                pass
        return int(self._cursor.rowcount)

    def execute_many(self, sql: str, parameters: Sequence[Sequence[object]]) -> None:
        self._cursor.executemany(render_sql(sql, "format", PLAIN), [tuple(row) for row in parameters])

    def fetch_all(self, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
        self._cursor.execute(render_sql(sql, "format", PLAIN), tuple(parameters))
        return list(self._cursor.fetchall())

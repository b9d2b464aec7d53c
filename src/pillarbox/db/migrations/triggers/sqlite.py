"""Triggers on SQLite. They have no owner and no table locks, and they ignore no column."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from pillarbox.db.migrations.table_locks import run_statement
from pillarbox.db.migrations.triggers.base import NAME, KeyColumn, Trigger, Triggers, Watch


class SqliteTriggers(Triggers):
    SELECT_TRIGGERS = "SELECT name, tbl_name FROM sqlite_master WHERE type = 'trigger'"

    def has_column(self, column: KeyColumn) -> bool:
        sql = "SELECT 1 FROM pragma_table_info(?) WHERE name = ? COLLATE NOCASE"
        return bool(self._query(sql, column.table, column.name))

    def read_state(self, triggers: Sequence[Trigger]) -> set[str]:
        return {str(version) for (version,) in self._query("PRAGMA schema_version")}

    def create(self, publication: str, trigger: Trigger) -> None:
        # A transaction that begins with a write waits for the write lock, instead of failing.
        run_statement(self.connection, self.naming(self._mark_sql(publication, None)))
        self.drop(trigger.name)  # It may have followed a renamed table.
        run_statement(self.connection, *trigger.statements)

    def drop(self, name: str) -> None:
        run_statement(self.connection, f"DROP TRIGGER IF EXISTS {name}")

    def _define(self, publication: str, watch: Watch) -> Iterator[Trigger]:
        column = self._quote(watch.column.name)
        old, new = f"OLD.{column}", f"NEW.{column}"
        mark_old = self._mark_sql(publication, watch.source, old, rows=f"WHERE {old} IS NOT NULL")
        mark_new = self._mark_sql(publication, watch.source, new, rows=f"WHERE {new} IS NOT NULL")
        has_changed = f"{old} IS NOT {new} COLLATE BINARY"

        table = watch.column.quote_table(self.connection)
        bodies = {"INSERT": mark_new, "UPDATE": f"{mark_old} AND {has_changed}; {mark_new}", "DELETE": mark_old}
        for write, body in bodies.items():
            create = f"CREATE TRIGGER IF NOT EXISTS {NAME} AFTER {write} ON {table} BEGIN {self.naming(body)}; END"
            yield Trigger(watch.column, [create])

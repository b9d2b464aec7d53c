"""The dialect for MySQL and MariaDB."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Executable, Table
from sqlalchemy.dialects.mysql import insert

from pillarbox.db.dialects.base import AdvisoryLock, Dialect, Merge
from pillarbox.db.naming import Naming


class MysqlDialect(Dialect):
    """MySQL 5.7 and later, and MariaDB 10.2 and later."""

    name = "mysql"
    now = "UTC_TIMESTAMP(6)"
    straight_join = " STRAIGHT_JOIN"
    has_transactional_ddl = False
    has_utf8mb3 = True

    def now_plus(self, seconds: str) -> str:
        return f"{self.now} + INTERVAL ROUND(({seconds}) * 1000000) MICROSECOND"

    def seconds_since(self, timestamp: str) -> str:
        return f"TIMESTAMPDIFF(MICROSECOND, {timestamp}, {self.now}) / 1000000.0"

    def timestamp_parameter(self, timestamp: datetime) -> object:
        return timestamp.replace(tzinfo=None)

    def cast_to_timestamp(self, expression: str) -> str:
        return f"CAST({expression} AS DATETIME(6))"

    def cast_to_text(self, expression: str) -> str:
        return f"CAST({expression} AS CHAR)"

    def byte_length(self, column: str) -> str:
        return f"LENGTH({column})"

    def force_index(self, index: str = "PRIMARY") -> str:
        return f" FORCE INDEX ({index})"

    def estimate_row_count(self, table: str) -> str:
        return (
            "SELECT table_rows FROM information_schema.tables"
            f" WHERE table_schema = DATABASE() AND table_name = '{table}'"
        )

    def on_conflict_ignore(self, any_column: str) -> str:
        # INSERT IGNORE would also hide errors other than duplicate keys.
        return f" ON DUPLICATE KEY UPDATE {any_column} = {any_column}"

    def on_conflict_update(self, key: str, columns: Iterable[str]) -> str:
        return " ON DUPLICATE KEY UPDATE " + ", ".join(f"{name} = VALUES({name})" for name in columns)

    def upsert(self, table: Table, rows: Sequence[Mapping[str, Any]], merge: Merge) -> Executable:
        statement = insert(table).values(rows)
        return statement.on_duplicate_key_update(merge(statement.inserted))

    def advisory_lock(self, naming: Naming, *, number: int, name: str) -> AdvisoryLock:
        key = naming.mysql_lock(name)
        return AdvisoryLock(
            f"SELECT GET_LOCK({key}, 0)", f"SELECT IS_USED_LOCK({key}) = CONNECTION_ID()", f"SELECT RELEASE_LOCK({key})"
        )

    def idle_lock_holder_query(self, table: str) -> str:
        # InnoDB does not report which table the locked rows belong to.
        return (
            "SELECT p.id, p.user, p.host, p.time FROM information_schema.innodb_trx t"
            " JOIN information_schema.processlist p ON p.id = t.trx_mysql_thread_id"
            " WHERE p.command = 'Sleep' AND p.db = DATABASE() AND t.trx_rows_locked + t.trx_rows_modified > 0"
            " ORDER BY p.time DESC LIMIT 1"
        )

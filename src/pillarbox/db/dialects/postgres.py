"""The dialect for PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Executable, Table
from sqlalchemy.dialects.postgresql import insert

from pillarbox.db.dialects.base import AdvisoryLock, Dialect, Merge
from pillarbox.db.naming import Naming


class PostgresDialect(Dialect):
    """PostgreSQL 12 and later."""

    name = "postgresql"
    now = "clock_timestamp()"  # now() would be the start of the transaction.
    has_notify = True
    error_aborts_transaction = True

    def now_plus(self, seconds: str) -> str:
        return f"{self.now} + ({seconds}) * interval '1 second'"

    def seconds_since(self, timestamp: str) -> str:
        return f"EXTRACT(EPOCH FROM {self.now} - {timestamp})"

    def timestamp_parameter(self, timestamp: datetime) -> object:
        return timestamp

    def cast_to_timestamp(self, expression: str) -> str:
        return f"CAST({expression} AS timestamptz)"

    def byte_length(self, column: str) -> str:
        return f"octet_length({column})"

    def id_in(self, ids: Iterable[int], column: str = "id") -> str:
        literals = ",".join(f"{row_id:d}" for row_id in ids)
        return f"{column} = ANY('{{{literals}}}'::bigint[])"

    def estimate_row_count(self, table: str) -> str:
        return f"SELECT CAST(reltuples AS bigint) FROM pg_class WHERE oid = '{table}'::regclass"

    def upsert(self, table: Table, rows: Sequence[Mapping[str, Any]], merge: Merge) -> Executable:
        statement = insert(table).values(rows)
        return statement.on_conflict_do_update(index_elements=table.primary_key, set_=merge(statement.excluded))

    def for_update(self, *, of: str = "", skip_locked: bool = False) -> str:
        return " FOR UPDATE" + (f" OF {of}" if of else "") + (" SKIP LOCKED" if skip_locked else "")

    def advisory_lock(self, naming: Naming, *, number: int, name: str) -> AdvisoryLock:
        key = naming.number(number)
        return AdvisoryLock(f"SELECT pg_try_advisory_lock({key})", "SELECT true", f"SELECT pg_advisory_unlock({key})")

    def idle_lock_holder_query(self, table: str) -> str:
        return (
            "SELECT a.pid, a.usename, coalesce(host(a.client_addr), 'this host'),"
            " extract(epoch FROM clock_timestamp() - a.state_change)::int"
            " FROM pg_locks l JOIN pg_stat_activity a ON a.pid = l.pid WHERE l.locktype = 'relation'"
            f" AND l.relation = '{table}'::regclass AND l.mode IN ('RowExclusiveLock', 'RowShareLock')"
            " AND a.state LIKE 'idle in transaction%%' ORDER BY a.state_change LIMIT 1"
        )

"""For whom somebody waits: the session that has been silent for longest in a transaction with locks."""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection, exc

from pillarbox.db.raw import fetch

# A frozen process, a host that vanished, or a person with an open transaction: all three are silent.
_POSTGRES: Final = (
    "SELECT a.pid, a.usename, coalesce(host(a.client_addr), 'this host'),"
    " extract(epoch FROM clock_timestamp() - a.state_change)::int"
    " FROM pg_locks l JOIN pg_stat_activity a ON a.pid = l.pid WHERE l.locktype = 'relation'"
    " AND l.relation = '{table}'::regclass AND l.mode IN ('RowExclusiveLock', 'RowShareLock')"
    " AND a.state LIKE 'idle in transaction%%' ORDER BY a.state_change LIMIT 1"
)
# InnoDB does not tell of which table the locked rows are.
_MYSQL: Final = (
    "SELECT p.id, p.user, p.host, p.time FROM information_schema.innodb_trx t"
    " JOIN information_schema.processlist p ON p.id = t.trx_mysql_thread_id"
    " WHERE p.command = 'Sleep' AND p.db = DATABASE() AND t.trx_rows_locked + t.trx_rows_modified > 0"
    " ORDER BY p.time DESC LIMIT 1"
)


def silent_holder(connection: Connection, table: str) -> str:
    """In words, for the log. The connection is in no transaction that an error could spoil."""
    dialect = connection.dialect.name
    try:
        rows = fetch(connection, _POSTGRES.format(table=table) if dialect == "postgresql" else _MYSQL)
    except exc.DBAPIError:  # MySQL and MariaDB tell only with the PROCESS privilege
        rows = []
    if not rows:
        return "a transaction of another session"
    number, user, host, seconds = rows[0]
    return f"the transaction of session {number} ({user} from {host}), which has been silent for {seconds} s"

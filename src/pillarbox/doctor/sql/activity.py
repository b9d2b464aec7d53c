"""What other sessions do in this database now."""

from __future__ import annotations

from typing import Final, NamedTuple

from sqlalchemy import Connection, text

_POSTGRES: Final = (
    "SELECT a.pid, a.usename, extract(epoch FROM clock_timestamp() - a.xact_start),"
    " CASE WHEN a.state LIKE 'idle in%' THEN extract(epoch FROM clock_timestamp() - a.state_change) ELSE 0 END"
    " FROM pg_stat_activity a WHERE a.datname = current_database() AND a.backend_type = 'client backend'"
    " AND a.xact_start IS NOT NULL AND a.pid IN (SELECT pid FROM pg_locks WHERE granted AND mode <> 'AccessShareLock'"
    " AND relation IN (to_regclass('outbox_event'), to_regclass('outbox_ready'), to_regclass('outbox_parked'),"
    " to_regclass('outbox_partition'), to_regclass('outbox_receipt'))) ORDER BY a.xact_start LIMIT 100"
)
# trx_started is in the zone of the server's machine, whatever the session's is.
_MYSQL: Final = (
    "SELECT p.id, p.user, TIMESTAMPDIFF(SECOND, t.trx_started, CONVERT_TZ(NOW(), @@time_zone, 'SYSTEM')),"
    " IF(p.command = 'Sleep', p.time, 0) FROM information_schema.innodb_trx t"
    " JOIN information_schema.processlist p ON p.id = t.trx_mysql_thread_id"
    " WHERE p.db = DATABASE() AND t.trx_rows_locked + t.trx_rows_modified > 0 ORDER BY t.trx_started LIMIT 100"
)


class Transaction(NamedTuple):
    """Seconds since it began, and since its client last spoke. ``kill`` is the statement that ends it."""

    session: int
    user: str
    open_for: float
    silent_for: float
    kill: str


def sees_others(connection: Connection) -> bool:
    """Without the right, both kinds of server hide others' sessions in silence. MySQL's refusal is raised."""
    if connection.dialect.name == "postgresql":
        return bool(connection.scalar(text("SELECT pg_has_role('pg_read_all_stats', 'USAGE')")))
    connection.execute(text("SHOW ENGINE INNODB MUTEX")).close()  # needs PROCESS, and says so
    return True


def with_locks(connection: Connection) -> list[Transaction]:
    """The 100 oldest transactions with locks in the outbox; on MySQL, which names no tables, in its database."""
    postgres = connection.dialect.name == "postgresql"
    kill = "SELECT pg_terminate_backend({});" if postgres else "KILL {};"
    return [
        Transaction(session, user, float(open_for), float(silent_for), kill.format(session))
        for session, user, open_for, silent_for in connection.execute(text(_POSTGRES if postgres else _MYSQL))
    ]


def publications(connection: Connection) -> list[str]:
    """PostgreSQL: the publications of others through which a logical slot can read the events."""
    sql = (
        "SELECT quote_ident(pubname) FROM pg_publication_tables"
        " WHERE NOT starts_with(pubname, 'pillarbox_')"
        " AND tablename = 'outbox_event' AND schemaname = ANY(current_schemas(false)) LIMIT 10"
    )
    return [*connection.scalars(text(sql))]

"""Who keeps the relays waiting. Asks the server's own views, and touches none of the tables that may be locked."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import Connection, exc, text

from pillarbox.logs import get_logger
from pillarbox.ops.facts import Lock

log = get_logger("pillarbox.db")

LONG: Final = 2
"""Seconds from which a lock counts."""

_TABLES: Final = ", ".join(
    f"'outbox_{name}'" for name in ("event", "ready", "parked", "partition", "key_hash", "relay", "receipt", "meta")
)

# Who shuts writers out of a table, and whom a session waits for that works on one. Of other users' sessions the server
# shows statement and times only to members of pg_read_all_stats.
_POSTGRES: Final = (
    "WITH ours AS (SELECT l.pid, l.mode, l.granted FROM pg_locks l JOIN pg_class c ON c.oid = l.relation"
    f" WHERE c.relname IN ({_TABLES}) AND pg_table_is_visible(c.oid)"
    " AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()))"
    " SELECT pid, usename || COALESCE(' from ' || host(client_addr), '') || COALESCE(', ' || state, ''),"
    f" COALESCE(EXTRACT(EPOCH FROM clock_timestamp() - xact_start), {LONG}), LEFT(query, 500) FROM pg_stat_activity"
    " WHERE pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE pid IN (SELECT pid FROM ours)"
    " AND (application_name = 'pillarbox' OR strpos(query, 'outbox_') > 0) UNION SELECT pid FROM ours"
    " WHERE granted AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'))"
    " AND cardinality(pg_blocking_pids(pid)) = 0"
)

_SESSIONS: Final = (
    "SELECT id, CONCAT(user, ' from ', host), time, info, state, db = DATABASE() FROM information_schema.processlist"
)
_OURS: Final = f"object_schema = DATABASE() AND object_name IN ({_TABLES})"
_HOLDERS: Final = (
    # Each gives a session that blocks, and one that waits for its rows. InnoDB counts those ahead in a queue, too.
    # Tables: MySQL 8, and others where the instrument is on.
    "SELECT t.processlist_id, NULL FROM performance_schema.metadata_locks l"
    " JOIN performance_schema.threads t ON t.thread_id = l.owner_thread_id WHERE lock_status = 'GRANTED' AND"
    f" ((object_type = 'GLOBAL' AND lock_type = 'SHARED') OR {_OURS} AND (lock_type NOT IN"
    f" ('SHARED_READ', 'SHARED_WRITE', 'SHARED_UPGRADABLE')"
    " OR object_name IN (SELECT object_name FROM performance_schema.metadata_locks"
    f" WHERE {_OURS} AND lock_status = 'PENDING' AND lock_type IN ('EXCLUSIVE', 'SHARED_NO_READ_WRITE'))))",
    # Rows: MySQL 8.
    "SELECT b.processlist_id, r.processlist_id FROM performance_schema.data_lock_waits w"
    " JOIN performance_schema.threads b ON b.thread_id = w.blocking_thread_id"
    " JOIN performance_schema.threads r ON r.thread_id = w.requesting_thread_id"
    " WHERE r.processlist_db = DATABASE() AND LOCATE('outbox_', r.processlist_info)",
    # Rows: MySQL 5.7 and MariaDB.
    "SELECT b.trx_mysql_thread_id, r.trx_mysql_thread_id FROM information_schema.innodb_lock_waits w"
    " JOIN information_schema.innodb_trx r ON r.trx_id = w.requesting_trx_id"
    " JOIN information_schema.innodb_trx b ON b.trx_id = w.blocking_trx_id"
    " JOIN information_schema.innodb_locks l ON l.lock_id = w.requested_lock_id"
    " WHERE LOCATE(CONCAT('`', DATABASE(), '`.'), l.lock_table) = 1 AND LOCATE('outbox_', l.lock_table)",
)
_LAST_STATEMENTS: Final = (
    "SELECT t.processlist_id, LEFT(s.sql_text, 500) FROM performance_schema.events_statements_current s"
    " JOIN performance_schema.threads t ON t.thread_id = s.thread_id"
)


def locks(connection: Connection) -> list[Lock]:
    """The sessions at the head of the queues, the oldest first; five at most. SQLite does not tell."""
    if connection.dialect.name == "sqlite":
        return []
    found = _of_postgres(connection) if connection.dialect.name == "postgresql" else _of_mysql(connection)
    return sorted((one for one in found if one.seconds >= LONG or one.session is None), key=lambda one: -one.seconds)[
        :5
    ]


def _of_postgres(connection: Connection) -> list[Lock]:
    return [
        Lock(pid, who or "the server", float(seconds), statement or "", f"SELECT pg_terminate_backend({pid:d});")
        for pid, who, seconds, statement in connection.execute(text(_POSTGRES))
    ]


def _of_mysql(connection: Connection) -> list[Lock]:
    sessions = _if_shown(connection, _SESSIONS)
    waiting = [
        row
        for row in sessions
        if row[5] and "outbox_" in (row[3] or "") and (row[4] or "").endswith(" lock") and row[4].startswith("Waiting")
    ]
    pairs = [row for sql in _HOLDERS for row in _if_shown(connection, sql)]
    holders = {blocks for blocks, _ in pairs} - {waits for _, waits in pairs} - {row[0] for row in waiting}
    last = dict(_if_shown(connection, _LAST_STATEMENTS)) if holders else {}
    found = [
        Lock(number, who, float(seconds or 0), (running or last.get(number) or "")[:500], f"KILL {number:d};")
        for number, who, seconds, running, _, _ in sessions
        if number in holders
    ]
    return found or [
        Lock(None, "", float(row[2]), f"{row[4]}: {row[3][:200]}", "SHOW FULL PROCESSLIST;") for row in waiting[:1]
    ]


def _if_shown(connection: Connection, sql: str) -> Sequence[Any]:
    """Each version has other views, and each takes a right of its own."""
    try:
        return connection.execute(text(sql)).all()
    except exc.DBAPIError as error:
        if error.connection_invalidated:
            raise
        log.debug("a view of locks is not shown: %s", error.orig)
        return []

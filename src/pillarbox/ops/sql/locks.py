"""Find the database sessions that block the relays or the consumers' handlers.

The queries read only the server's system views, because the outbox tables themselves may be locked.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import Connection, exc, text

from pillarbox.db.dialects import MYSQL, POSTGRES, dialect_of
from pillarbox.db.errors import cannot_list_sessions
from pillarbox.ops.sql.snapshot import BlockingSession
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.db")

MIN_LOCK_SECONDS: Final = 2
"""Locks that have been held for a shorter time are not reported."""

_TABLES: Final = ", ".join(
    f"'pillarbox_{name}'" for name in ("event", "ready", "parked", "partition", "hold", "relay", "receipt", "meta")
)
_NAMES_OUTBOX: Final = "POSITION('pillarbox_' IN REPLACE({}, 'pillarbox_inbox_', '')) > 0"

# PostgreSQL shows the statements and times of other users' sessions only to members of pg_read_all_stats.
_POSTGRES_SESSIONS: Final = (
    "SELECT pid, usename || COALESCE(' from ' || host(client_addr), '') || COALESCE(', ' || state, ''),"
    f" COALESCE(EXTRACT(EPOCH FROM clock_timestamp() - xact_start), {MIN_LOCK_SECONDS}), LEFT(query, 500)"
    " FROM pg_stat_activity"
)
# Selects a session in two cases: it has locked an outbox table against writes, or a session that uses an outbox table
# is waiting for it.
_POSTGRES_BLOCKERS: Final = (
    "WITH table_locks AS (SELECT l.pid, l.mode, l.granted FROM pg_locks l JOIN pg_class c ON c.oid = l.relation"
    f" WHERE c.relname IN ({_TABLES}) AND pg_table_is_visible(c.oid)"
    " AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()))"
    f" {_POSTGRES_SESSIONS} WHERE pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity"
    " WHERE pid IN (SELECT pid FROM table_locks)"
    f" AND (application_name = 'pillarbox' OR {_NAMES_OUTBOX.format('query')}) UNION SELECT pid FROM table_locks"
    " WHERE granted AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'))"
    " AND cardinality(pg_blocking_pids(pid)) = 0"
)

_MYSQL_SESSIONS: Final = (
    "SELECT id, CONCAT(user, ' from ', host), time, info, state, db = DATABASE() FROM information_schema.processlist"
)
_IS_OUTBOX_TABLE: Final = f"object_schema = DATABASE() AND object_name IN ({_TABLES})"
# Each query returns (blocking session, waiting session) pairs. The waiting session is NULL if it is not known. InnoDB
# also reports a waiting session as blocking the sessions behind it in the lock queue. `_find_on_mysql` omits it.
_MYSQL_LOCK_WAITS: Final = (
    # Table locks: MySQL 8, and other versions if the metadata lock instrument is enabled.
    "SELECT t.processlist_id, NULL FROM performance_schema.metadata_locks l"
    " JOIN performance_schema.threads t ON t.thread_id = l.owner_thread_id WHERE lock_status = 'GRANTED' AND"
    f" ((object_type = 'GLOBAL' AND lock_type = 'SHARED') OR {_IS_OUTBOX_TABLE} AND (lock_type NOT IN"
    " ('SHARED_READ', 'SHARED_WRITE', 'SHARED_UPGRADABLE')"
    " OR object_name IN (SELECT object_name FROM performance_schema.metadata_locks"
    f" WHERE {_IS_OUTBOX_TABLE} AND lock_status = 'PENDING' AND lock_type IN ('EXCLUSIVE', 'SHARED_NO_READ_WRITE'))))",
    # Row locks: MySQL 8.
    "SELECT b.processlist_id, r.processlist_id FROM performance_schema.data_lock_waits w"
    " JOIN performance_schema.threads b ON b.thread_id = w.blocking_thread_id"
    " JOIN performance_schema.threads r ON r.thread_id = w.requesting_thread_id"
    f" WHERE r.processlist_db = DATABASE() AND {_NAMES_OUTBOX.format('r.processlist_info')}",
    # Row locks: MySQL 5.7 and MariaDB.
    "SELECT b.trx_mysql_thread_id, r.trx_mysql_thread_id FROM information_schema.innodb_lock_waits w"
    " JOIN information_schema.innodb_trx r ON r.trx_id = w.requesting_trx_id"
    " JOIN information_schema.innodb_trx b ON b.trx_id = w.blocking_trx_id"
    " JOIN information_schema.innodb_locks l ON l.lock_id = w.requested_lock_id"
    " WHERE LOCATE(CONCAT('`', DATABASE(), '`.'), l.lock_table) = 1 AND "
    + _NAMES_OUTBOX.format("SUBSTRING_INDEX(l.lock_table, '`.`', -1)"),
)
_MYSQL_LAST_STATEMENTS: Final = (
    "SELECT t.processlist_id, LEFT(s.sql_text, 500) FROM performance_schema.events_statements_current s"
    " JOIN performance_schema.threads t ON t.thread_id = s.thread_id"
)


# A handler's session is recognized by its inbox record, which it has inserted before the handler runs.
_POSTGRES_HANDLER_BLOCKERS: Final = (
    f"{_POSTGRES_SESSIONS} WHERE pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_locks"
    " WHERE relation = to_regclass('pillarbox_inbox_event') AND mode = 'RowExclusiveLock'"
    " AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"
    " AND cardinality(pg_blocking_pids(pid)) = 0"
)
_MYSQL_HANDLER_LOCK_WAITS: Final = (
    "SELECT b.processlist_id, r.processlist_id FROM performance_schema.data_lock_waits w"
    " JOIN performance_schema.threads b ON b.thread_id = w.blocking_thread_id"
    " JOIN performance_schema.threads r ON r.thread_id = w.requesting_thread_id"
    " WHERE w.requesting_thread_id IN (SELECT thread_id FROM performance_schema.data_locks"
    " WHERE object_schema = DATABASE() AND object_name = 'pillarbox_inbox_event')",
    # MySQL 5.7 and MariaDB show only that the waiting session has written some row.
    "SELECT b.trx_mysql_thread_id, r.trx_mysql_thread_id FROM information_schema.innodb_lock_waits w"
    " JOIN information_schema.innodb_trx r ON r.trx_id = w.requesting_trx_id"
    " JOIN information_schema.innodb_trx b ON b.trx_id = w.blocking_trx_id"
    " JOIN information_schema.processlist p ON p.id = r.trx_mysql_thread_id"
    " WHERE p.db = DATABASE() AND r.trx_rows_modified > 0",
)

_MAX_BLOCKERS: Final = 5
_MAX_BLOCKING_SQL_LENGTH: Final = 500
_MAX_WAITING_SQL_LENGTH: Final = 200


def find_handler_blockers(connection: Connection) -> list[BlockingSession] | None:
    """Return the sessions that block handlers, in the same form as `find_blocking_sessions`."""
    blockers = _find(connection, _POSTGRES_HANDLER_BLOCKERS, _MYSQL_HANDLER_LOCK_WAITS)
    return blockers and [blocker for blocker in blockers if blocker.session is not None]


def find_blocking_sessions(connection: Connection) -> list[BlockingSession] | None:
    """Return up to five sessions that block others and are not blocked themselves, oldest first.

    The result is empty on SQLite, and None if the server cannot list its sessions at the moment.
    """
    return _find(connection, _POSTGRES_BLOCKERS, _MYSQL_LOCK_WAITS)


def _find(connection: Connection, postgres_query: str, mysql_lock_waits: Sequence[str]) -> list[BlockingSession] | None:
    blockers = []
    if dialect_of(connection) is POSTGRES:
        blockers = _find_on_postgres(connection, postgres_query)
    elif dialect_of(connection) is MYSQL:
        try:
            blockers = _find_on_mysql(connection, mysql_lock_waits)
        except exc.DBAPIError as error:
            if cannot_list_sessions(error):
                return None
            raise

    blockers = [blocker for blocker in blockers if blocker.seconds >= MIN_LOCK_SECONDS or blocker.session is None]
    return sorted(blockers, key=lambda blocker: -blocker.seconds)[:_MAX_BLOCKERS]


def _find_on_postgres(connection: Connection, query: str) -> list[BlockingSession]:
    return [
        BlockingSession(
            session=pid,
            user=user or "the server",
            seconds=float(seconds),
            statement=_flatten(sql or ""),
            kill_statement=f"SELECT pg_terminate_backend({pid:d});",
        )
        for pid, user, seconds, sql in connection.execute(text(query))
    ]


def _find_on_mysql(connection: Connection, lock_waits: Sequence[str]) -> list[BlockingSession]:
    sessions = _fetch_if_available(connection, _MYSQL_SESSIONS)

    # The sessions that wait for a table lock. If no blocker is found, one of them is reported, without a session ID.
    table_waiters = {}
    for session_id, _user, seconds, sql, state, same_database in sessions:
        uses_outbox = same_database and _names_outbox_table(sql or "")
        if uses_outbox and state and state.startswith("Waiting") and state.endswith(" lock"):
            table_waiters[session_id] = BlockingSession(
                session=None,
                user="",
                seconds=float(seconds),
                statement=f"{state}: {_flatten(sql)[:_MAX_WAITING_SQL_LENGTH]}",
                kill_statement="SHOW FULL PROCESSLIST;",
            )

    waits = [row for query in lock_waits for row in _fetch_if_available(connection, query)]
    waiter_ids = {waiter for _, waiter in waits} | table_waiters.keys()
    blocker_ids = {blocker for blocker, _ in waits if blocker not in waiter_ids}
    last_statements = dict(_fetch_if_available(connection, _MYSQL_LAST_STATEMENTS)) if blocker_ids else {}

    blockers = []
    for session_id, user, seconds, sql, _state, _same_database in sessions:
        if session_id in blocker_ids:
            statement = _flatten(sql or last_statements.get(session_id) or "")[:_MAX_BLOCKING_SQL_LENGTH]
            blockers.append(
                BlockingSession(
                    session=session_id,
                    user=user,
                    seconds=float(seconds or 0),
                    statement=statement,
                    kill_statement=f"KILL {session_id:d};",
                )
            )

    if not blockers and table_waiters:
        # The server does not reveal the blocking session, so describe a waiting one instead.
        first_waiter = next(iter(table_waiters.values()))
        return [first_waiter]

    return blockers


def _names_outbox_table(sql: str) -> bool:
    """Return True if the statement names a Pillarbox table that does not belong to the inbox."""
    return "pillarbox_" in sql.replace("pillarbox_inbox_", "")


def _flatten(sql: str) -> str:
    """Put a statement on one line, because a finding shows it as one line of evidence."""
    return " ".join(sql.split())


def _fetch_if_available(connection: Connection, sql: str) -> Sequence[Any]:
    """Return no rows if the view does not exist in this server version, or the user lacks the privilege to read it."""
    try:
        return connection.execute(text(sql)).all()
    except exc.DBAPIError as error:
        if error.connection_invalidated or cannot_list_sessions(error):
            raise
        log.debug("cannot read a system view of locks: %s", error.orig)
        return []

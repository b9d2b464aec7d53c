"""The log source for PostgreSQL: create, inspect and drop the replication slot and the publication."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, Final

from sqlalchemy import Connection, exc

from pillarbox.cdc.interface import ALWAYS, COLUMNS, LoggedEvent, LogRetention, SqlCondition
from pillarbox.cdc.postgres.pgoutput import Decoder
from pillarbox.cdc.postgres.stream import APPLICATION_NAME, PostgresStream, format_lsn, parse_lsn
from pillarbox.db.connections.pooler import transaction_setup_sql
from pillarbox.db.errors import ErrorKind, classify_error, sqlstate_of
from pillarbox.db.naming import naming_of
from pillarbox.db.raw_sql import array_literal, fetch
from pillarbox.errors import DatabaseBusyError, LogMisconfiguredError, MigrationLockedError
from pillarbox.text.logs import get_logger

log = get_logger("pillarbox.cdc")

_WAIT_TIMEOUT: Final = 5.0  # Seconds to wait for a commit, or for an old reader to exit.
_REPORT_AFTER: Final = 2.0  # Seconds to wait for open transactions before logging which ones they are.
_MAX_DESCRIBED: Final = 5
_TIMEOUT_CODES: Final = ("55P03", "57014")  # lock_timeout, statement_timeout
_NO_SLOT_LEFT_CODE: Final = "53400"
_SLOT_EXISTS_CODE: Final = "42710"
_OWN_SLOT: Final = "FROM pg_replication_slots WHERE slot_name = %s AND database = current_database()"
_HAS_READER: Final = "active_pid IN (SELECT pid FROM pg_stat_replication)"
_WAL_LEVEL_AND_USER: Final = (
    "SELECT current_setting('wal_level'), quote_ident(rolname), rolsuper OR rolreplication OR EXISTS"
    " (SELECT 1 FROM pg_roles g WHERE g.rolname = 'rds_replication' AND pg_has_role(g.oid, 'member'))"
    " FROM pg_roles WHERE rolname = session_user"
)
_DENIED_EMIT_FUNCTIONS: Final = (
    "SELECT oid::regprocedure::text FROM pg_proc WHERE proname = 'pg_logical_emit_message'"
    " AND proargtypes[2] = 'text'::regtype AND NOT has_function_privilege(oid, 'execute')"
)
_SLOT_STATUS: Final = (
    "SELECT to_jsonb(s), database = current_database(), CAST(pg_current_wal_lsn() AS text),"
    " EXISTS (SELECT 1 FROM pg_stat_replication r WHERE NOT EXISTS"
    " (SELECT 1 FROM pg_replication_slots o WHERE o.active_pid = r.pid AND o.slot_type = 'logical')"
    f" AND r.application_name <> '{APPLICATION_NAME}'), current_setting('synchronized_standby_slots', true)"
    " FROM pg_replication_slots s WHERE slot_name = %s"
)
_PUBLISHES_INSERTS: Final = (
    "SELECT 1 FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid WHERE p.pubname = %s"
    " AND p.pubinsert AND p.pubviaroot AND r.prrelid = 'outbox_event'::regclass AND to_jsonb(r) ->> 'prqual' IS NULL"
)
# Allocating a row ID locks the sequence until the transaction ends, so this lock shows who is adding events. PREPARE
# TRANSACTION changes a transaction's virtual ID, so the query also returns the permanent ID if one has been assigned.
_EVENT_WRITERS: Final = (
    "WITH l AS MATERIALIZED (SELECT * FROM pg_locks) SELECT COALESCE(CAST(transactionid AS text), virtualtransaction)"
    " FROM l WHERE mode = 'ExclusiveLock' AND virtualtransaction IN (SELECT virtualtransaction FROM l"
    " WHERE mode = 'RowExclusiveLock' AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    " AND relation IN ('outbox_event'::regclass, pg_get_serial_sequence('outbox_event', 'id')::regclass))"
)
# Creating a slot waits for every transaction that has written something, in any database of the server.
_ALL_WRITERS: Final = (
    "SELECT CAST(transactionid AS text) FROM pg_locks WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock'"
    " AND granted AND pid IS DISTINCT FROM pg_backend_pid()"
)
_DESCRIBE_TRANSACTIONS: Final = (
    "SELECT DISTINCT l.pid, x.gid, COALESCE(a.datname, x.database), COALESCE(a.usename, x.owner), a.application_name,"
    " a.state, CAST(EXTRACT(EPOCH FROM clock_timestamp() - COALESCE(a.xact_start, x.prepared)) AS bigint) AS seconds"
    " FROM pg_locks l LEFT JOIN pg_stat_activity a ON a.pid = l.pid"
    " LEFT JOIN pg_prepared_xacts x ON x.transaction = l.transactionid"
    " WHERE l.mode = 'ExclusiveLock' AND COALESCE(CAST(l.transactionid AS text), l.virtualtransaction) = ANY(%s)"
    " AND (l.pid IS NOT NULL OR x.gid IS NOT NULL) ORDER BY seconds DESC NULLS LAST"
)
_SLOT_BLOCKED_MESSAGE: Final = (
    "PostgreSQL cannot create the replication slot while an earlier write transaction is open"
)


class PostgresSource:
    """The `pillarbox.cdc.interface.LogSource` for PostgreSQL. The publication has the same name as the slot."""

    def check(self, connection: Connection) -> None:
        """Check the server's version and WAL level, the user's privileges, and that there is no connection pooler."""
        if _major_version(connection) < 14:
            raise LogMisconfiguredError(
                "Reading the log requires PostgreSQL 14 or newer.", fix="Use polling, or upgrade the server."
            )
        driver: Any = connection.connection.driver_connection
        if fetch(connection, "SELECT pg_backend_pid()")[0][0] != driver.info.backend_pid:
            raise LogMisconfiguredError(
                "The URL points to a connection pooler such as PgBouncer, and the log cannot be read through a pooler.",
                fix="Give the relay and `init` the server's own address. Applications can keep using the pooler.",
            )
        ((level, user, can_replicate),) = fetch(connection, _WAL_LEVEL_AND_USER)
        problems = {} if can_replicate else {f"{user} has no REPLICATION privilege": f"ALTER ROLE {user} REPLICATION;"}
        if level != "logical":
            problems[f"wal_level is {level}"] = "ALTER SYSTEM SET wal_level = logical; and restart the server."
        for (function,) in fetch(connection, _DENIED_EMIT_FUNCTIONS):
            problems[f"{user} may not mark the end of the log"] = f"GRANT EXECUTE ON FUNCTION {function} TO {user};"
        if problems:
            raise LogMisconfiguredError.from_problems(problems)

    def slot_name(self, connection: Connection) -> str:
        """Return a slot name derived from the database, schema and table, because it must be unique on the server."""
        sql = "SELECT current_database(), relnamespace::regnamespace::text, relname::text FROM pg_class"
        qualified_name = fetch(connection, f"{sql} WHERE oid = 'outbox_event'::regclass")[0]
        return f"pillarbox_{sha256('.'.join(qualified_name).encode()).hexdigest()[:16]}"

    def prepare(self, connection: Connection, slot: str, timeout: float, only_if: SqlCondition) -> str | None:
        """Create the publication and then the slot. A slot cannot decode changes older than its publication."""
        self.drop_slot(connection, slot, timeout, only_if)
        _wait_for_transactions(connection, _ALL_WRITERS, timeout, _SLOT_BLOCKED_MESSAGE)
        if not _has_usable_publication(connection, slot):
            _create_publication(connection, slot)
            # A connection that the application opened is in a transaction. The publication must be committed before
            # the slot is created, so commit now and start a new transaction with the same settings.
            if setup := transaction_setup_sql(connection):
                connection.exec_driver_sql(f"COMMIT; BEGIN; {setup}")
        if any(not is_own_database for _, is_own_database, *_ in fetch(connection, _SLOT_STATUS, (slot,))):
            raise LogMisconfiguredError(
                f"The slot {slot} belongs to another database.",
                fix=f"If it is not in use, run: SELECT pg_drop_replication_slot('{slot}');",
            )
        position = _create_slot(connection, slot, timeout, only_if)
        return position and format_lsn(parse_lsn(position))  # The reader compares it with the stream's text.

    def remove(self, connection: Connection, slot: str, timeout: float = 5.0, only_if: SqlCondition = ALWAYS) -> None:
        """Drop the slot and the publication. A publication that another role owns is kept; it is harmless."""
        self.drop_slot(connection, slot, timeout, only_if)
        own_publication = "SELECT 1 FROM pg_publication WHERE pubname = %s AND pg_has_role(pubowner, 'usage')"
        if fetch(connection, f"{own_publication} AND {only_if.sql}", (slot, *only_if.parameters)):
            connection.exec_driver_sql(f"DROP PUBLICATION {slot}")

    def drop_slot(self, connection: Connection, slot: str, timeout: float, only_if: SqlCondition) -> None:
        """Drop the slot, unless it belongs to another database, such as the one that this database was copied from.

        A relay's recovery can start to create or drop the same slot at any moment, so retry for ``timeout`` seconds.
        """
        own_slot, parameters = f"{_OWN_SLOT} AND {only_if.sql}", (slot, *only_if.parameters)

        def try_to_drop() -> bool:
            fetch(connection, "SELECT pg_stat_clear_snapshot()")  # A transaction caches the list of sessions.
            if fetch(connection, f"SELECT 1 {own_slot} AND {_HAS_READER}", parameters):
                _terminate_old_reader(connection, slot)
            fetch(connection, f"SELECT pg_drop_replication_slot(slot_name) {own_slot} AND NOT active", parameters)
            return not fetch(connection, f"SELECT 1 {own_slot}", parameters)

        if not _wait_until(try_to_drop, timeout):
            reason = f"Another session is still creating or using the slot {slot}"
            raise _timeout_error(connection, set(fetch(connection, _ALL_WRITERS)), timeout, reason)

    def inspect(self, connection: Connection, slot: str, position: str) -> LogRetention:
        """Report whether the slot and the publication are still usable, and how much WAL the slot retains."""
        rows = fetch(connection, _SLOT_STATUS, (slot,))
        if not rows:
            return LogRetention(f"The slot {slot} does not exist. It was dropped, or lost in a failover or a restore.")
        ((status, is_own_database, end, has_standby, synchronized_slots),) = rows
        if not is_own_database:
            return LogRetention(
                f"The slot {slot} belongs to the database {status['database']}. This database is a copy of it."
            )
        lost = _explain_lost_position(status, position, end)
        if not lost and not _has_usable_publication(connection, slot):
            lost = f"The publication {slot} does not exist, or omits inserts or columns of outbox_event."
        failover = _explain_failover_risk(status, synchronized_slots) if has_standby else ""
        waits_for_standbys = status.get("failover") and synchronized_slots
        withheld = _explain_withheld_changes(connection, synchronized_slots) if waits_for_standbys else ""
        behind = parse_lsn(end) - parse_lsn(status["restart_lsn"] or end)
        return LogRetention(lost, behind, status["safe_wal_size"], None, failover, withheld)

    def open(self, connection: Connection, slot: str, position: str) -> PostgresStream:
        """Open a stream, with the same credentials as ``connection``."""
        _terminate_old_reader(connection, slot)
        ((table_oid,),) = fetch(connection, "SELECT 'outbox_event'::regclass::oid")
        return PostgresStream(_connection_parameters(connection), slot, position, Decoder(table_oid))

    def end_offset(self, connection: Connection) -> int:
        """Return a log sequence number (LSN) after all commits so far, by writing a logical message to the WAL.

        The server's flush position cannot be used, because a commit can be visible before it is flushed. The message is
        transactional, so that the server flushes it soon.
        """
        return parse_lsn(fetch(connection, "SELECT CAST(pg_logical_emit_message(true, 'pillarbox', '') AS text)")[0][0])

    def require_durable_commit(self, connection: Connection) -> None:
        """Make this transaction's commit wait for the disk, even with ``synchronous_commit = off``.

        The relay commits its checkpoint and then advances the replication slot. If a crash undid that commit, the slot
        would not move back, so it would be ahead of the stored checkpoint.
        """
        is_off = "current_setting('synchronous_commit') = 'off'"
        fetch(connection, f"SELECT set_config('synchronous_commit', 'local', true) WHERE {is_off}")

    def wait_for_commits(self, connection: Connection, events: Sequence[LoggedEvent]) -> None:
        """Wait until the events' transactions have ended.

        A commit appears in the log before a synchronous standby confirms it, and is not visible until then.
        """
        sql = "SELECT 1 FROM pg_locks WHERE mode = 'ExclusiveLock' AND transactionid::text::bigint = ANY(%s::bigint[])"
        xids = (array_literal({event.xid for event in events}),)
        if not _wait_until(lambda: not fetch(connection, sql, xids), _WAIT_TIMEOUT):
            raise DatabaseBusyError(
                "A transaction with events is in the log, but its commit has not completed.",
                fix="It is waiting for a synchronous standby. Check pg_stat_replication.",
            )

    def wait_for_writers(self, connection: Connection, timeout: float) -> None:
        """Wait for the transactions that have locked the event table or its sequence for writing."""
        _wait_for_transactions(connection, _EVENT_WRITERS, timeout, "A transaction that has added events is still open")


def _create_slot(connection: Connection, slot: str, timeout: float, only_if: SqlCondition) -> str | None:
    """Create the slot and return its position. Return None if the condition is false."""
    failover = ", failover => true" if _major_version(connection) >= 17 else ""
    # Creating the slot may have to wait for open transactions, but it does not block them.
    sql = (
        f"SELECT CAST((pg_create_logical_replication_slot(%s, 'pgoutput'{failover})).lsn AS text)"
        f" FROM set_config('lock_timeout', %s, true) WHERE {only_if.sql}"
    )
    deadline = time.monotonic() + timeout
    while True:
        lock_timeout = f"{max(deadline - time.monotonic(), 0.001) * 1000:.0f}"
        try:
            rows = fetch(connection, sql, (slot, lock_timeout, *only_if.parameters))
            return str(rows[0][0]) if rows else None
        except exc.DBAPIError as error:
            code = sqlstate_of(error.orig)
            if code == _NO_SLOT_LEFT_CODE:
                fix = "drop an unused slot, or raise max_replication_slots and restart the server."
                raise LogMisconfiguredError.from_problems({"all replication slots are in use": fix}) from error
            if code not in (_SLOT_EXISTS_CODE, *_TIMEOUT_CODES):
                raise
            if setup := transaction_setup_sql(connection):
                connection.exec_driver_sql(f"ROLLBACK; BEGIN; {setup}")
            if code != _SLOT_EXISTS_CODE or time.monotonic() > deadline:
                writers = set(fetch(connection, _ALL_WRITERS))
                raise _timeout_error(connection, writers, timeout, _SLOT_BLOCKED_MESSAGE) from error
        # A relay's recovery and `init` can run at the same time. Use the other one's slot, unless its creation fails.
        if position := _wait_for_slot_creation(connection, slot, deadline - time.monotonic()):
            return position


def _wait_for_slot_creation(connection: Connection, slot: str, timeout: float) -> str | None:
    """Wait while another session is creating the slot. Return its position, or None if it is missing or unfinished."""
    query = f"SELECT CAST(confirmed_flush_lsn AS text) {_OWN_SLOT}"
    _wait_until(lambda: not fetch(connection, f"{query} AND active AND confirmed_flush_lsn IS NULL", (slot,)), timeout)
    return next((position for (position,) in fetch(connection, query, (slot,))), None)


def _wait_for_transactions(connection: Connection, query: str, timeout: float, reason: str) -> None:
    """Wait for the transactions that ``query`` returns now. Raise MigrationLockedError if the timeout expires."""
    transactions = set(fetch(connection, query))

    def have_ended() -> bool:
        transactions.intersection_update(fetch(connection, query))
        return not transactions

    if _wait_until(have_ended, min(timeout, _REPORT_AFTER)):
        return
    log.warning("%s. Waiting up to %g s for: %s", reason, timeout, _describe_transactions(connection, transactions))
    if not _wait_until(have_ended, timeout - _REPORT_AFTER):
        raise _timeout_error(connection, transactions, timeout, reason)


def _timeout_error(connection: Connection, transactions: set[Any], timeout: float, reason: str) -> MigrationLockedError:
    return MigrationLockedError(
        f"{reason}. Waited {timeout:g} s for: {_describe_transactions(connection, transactions)}.",
        fix="Let the transaction finish, or end it with SELECT pg_terminate_backend(PID), COMMIT PREPARED or ROLLBACK"
        " PREPARED. Then run the command again.",
    )


def _describe_transactions(connection: Connection, transactions: set[Any]) -> str:
    """Describe the oldest transactions. Their SQL is left out, because it may contain data."""
    rows = fetch(connection, _DESCRIBE_TRANSACTIONS, ([transaction for (transaction,) in transactions],))
    names = []
    for pid, gid, database, user, application, state, age in rows[:_MAX_DESCRIBED]:
        details = [f"database {database}", f"user {user}", application and f"application {application!r}", state]
        if age is not None:  # The state and age of another user's session require pg_read_all_stats.
            details.append(f"open for {age} s")
        name = f"process {pid}" if gid is None else f"prepared transaction {gid!r}"
        names.append(f"{name} ({', '.join(filter(None, details))})")
    if len(rows) > _MAX_DESCRIBED:
        names.append(f"{len(rows) - _MAX_DESCRIBED} more")
    return "; ".join(names) or "a transaction that has ended since"


def _explain_lost_position(slot: dict[str, Any], position: str, end: str) -> str:
    name, confirmed = slot["slot_name"], slot["confirmed_flush_lsn"] or end
    if slot["wal_status"] == "lost" or slot.get("invalidation_reason"):
        reason = slot.get("invalidation_reason", "max_slot_wal_keep_size")
        return f"The server has invalidated the slot {name} ({reason})."
    if parse_lsn(confirmed) > parse_lsn(position):
        return (
            f"The slot {name} is at {confirmed}, which is after the checkpoint {position}."
            " Another client has read it, or the tables were restored."
        )
    if parse_lsn(end) < parse_lsn(position):
        return f"The log ends at {end}, which is before the checkpoint {position}. This is a different server."
    return ""


def _explain_failover_risk(slot: dict[str, Any], synchronized_slots: str | None) -> str:
    if not slot.get("failover"):
        return "The server has a standby, but the slot is not copied to it. That requires PostgreSQL 17."
    return (
        "" if synchronized_slots else "synchronized_standby_slots is empty, so the relay may be ahead of the standby."
    )


def _explain_withheld_changes(connection: Connection, synchronized_slots: str) -> str:
    """Return an explanation if the server holds back changes for a disconnected standby, or else an empty string.

    The reader cannot detect this from its stream, which only looks idle.
    """
    active_slots = fetch(
        connection, "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'physical' AND active"
    )
    absent = ", ".join(sorted(set(re.findall(r"\w+", synchronized_slots.lower())) - {name for (name,) in active_slots}))
    return absent and f"synchronized_standby_slots names {absent}, to which no standby is connected."


def _has_usable_publication(connection: Connection, name: str) -> bool:
    column_lists = "SELECT to_jsonb(t) -> 'attnames' FROM pg_publication_tables t WHERE pubname = %s"
    has_all_columns = any(
        names is None or set(COLUMNS) <= set(names) for (names,) in fetch(connection, column_lists, (name,))
    )
    return has_all_columns and bool(fetch(connection, _PUBLISHES_INSERTS, (name,)))


def _create_publication(connection: Connection, name: str) -> None:
    columns = f" ({', '.join(COLUMNS)})" if _major_version(connection) >= 15 else ""
    sql = (
        f"DROP PUBLICATION IF EXISTS {name}; CREATE PUBLICATION {name} FOR TABLE outbox_event{columns}"
        " WITH (publish = 'insert, truncate', publish_via_partition_root = true);"
    )
    try:
        connection.exec_driver_sql(sql)
    except exc.DBAPIError as error:
        if classify_error(error) is not ErrorKind.ACCESS_DENIED:
            raise
        raise LogMisconfiguredError.from_problems(
            {"this user may not create the publication": naming_of(connection)(sql)}
        ) from error


def _terminate_old_reader(connection: Connection, slot: str) -> None:
    """Disconnect a frozen relay that still uses the slot after its lease has ended. Other clients are not touched."""
    holder = (
        "SELECT pid, application_name FROM pg_replication_slots JOIN pg_stat_activity ON pid = active_pid"
        " WHERE slot_name = %s AND database = current_database()"
    )
    # If the server process has a full socket buffer, it blocks while sending its last error message, and only exits on
    # the next signal. This statement is therefore repeated until the process has exited.
    terminate = f"SELECT pg_terminate_backend(pid) FROM ({holder} AND application_name = '{APPLICATION_NAME}') h"
    for pid, name in fetch(connection, holder, (slot,)):
        if name != APPLICATION_NAME or not _wait_until(
            lambda: not fetch(connection, terminate, (slot,)), _WAIT_TIMEOUT
        ):
            raise LogMisconfiguredError(
                f"The slot {slot} is in use by process {pid} ({name or 'no name'}).",
                fix="Stop that client, and give it its own slot.",
            )


def _connection_parameters(connection: Connection) -> dict[str, Any]:
    """Return the connection's libpq parameters. If they list several hosts, keep only the connected one."""
    driver: Any = connection.connection.driver_connection
    info = driver.info
    parameters = info.get_parameters() if hasattr(info, "get_parameters") else info.dsn_parameters  # psycopg2
    return {**parameters, "host": info.host, "port": info.port, "password": info.password or None}


def _major_version(connection: Connection) -> int:
    return int((connection.dialect.server_version_info or (0,))[0])


def _wait_until(condition: Callable[[], bool], timeout: float) -> bool:
    deadline, pause = time.monotonic() + timeout, 0.0005
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
        pause = min(pause * 2, 0.1)
    return True

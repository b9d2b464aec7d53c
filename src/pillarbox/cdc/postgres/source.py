"""Slot and publication: making them, looking at them, taking them away."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, Final

from sqlalchemy import Connection, exc

from pillarbox.cdc.postgres.pgoutput import Decoder
from pillarbox.cdc.postgres.stream import APPLICATION, PostgresStream, lsn
from pillarbox.cdc.source import COLUMNS, Logged, Retained
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.naming import naming_of
from pillarbox.db.pooler import transaction_setup_sql
from pillarbox.db.raw_sql import array_literal, fetch
from pillarbox.errors import DatabaseBusyError, LogMisconfiguredError, MigrationLockedError
from pillarbox.logs import get_logger

log = get_logger("pillarbox.db")

_PATIENCE: Final = 5.0
_REPORT_AFTER: Final = 2.0  # seconds
_MAX_NAMED: Final = 5
_TIMED_OUT: Final = ("55P03", "57014")  # lock_timeout, statement_timeout
_NO_SLOT_LEFT: Final = "53400"
_SETTINGS: Final = (
    "SELECT current_setting('wal_level'), quote_ident(rolname), rolsuper OR rolreplication OR EXISTS"
    " (SELECT 1 FROM pg_roles g WHERE g.rolname = 'rds_replication' AND pg_has_role(g.oid, 'member'))"
    " FROM pg_roles WHERE rolname = session_user"
)
_MAY_NOT_EMIT: Final = (
    "SELECT oid::regprocedure::text FROM pg_proc WHERE proname = 'pg_logical_emit_message'"
    " AND proargtypes[2] = 'text'::regtype AND NOT has_function_privilege(oid, 'execute')"
)
_SLOT: Final = (
    "SELECT to_jsonb(s), database = current_database(), CAST(pg_current_wal_lsn() AS text),"
    " EXISTS (SELECT 1 FROM pg_stat_replication r WHERE NOT EXISTS"
    " (SELECT 1 FROM pg_replication_slots o WHERE o.active_pid = r.pid AND o.slot_type = 'logical')"
    f" AND r.application_name <> '{APPLICATION}'), current_setting('synchronized_standby_slots', true)"
    " FROM pg_replication_slots s WHERE slot_name = %s"
)
_PUBLISHED: Final = (
    "SELECT 1 FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid WHERE p.pubname = %s"
    " AND p.pubinsert AND p.pubviaroot AND r.prrelid = 'outbox_event'::regclass AND to_jsonb(r) ->> 'prqual' IS NULL"
)
# Drawing an id locks the sequence until the transaction ends. PREPARE changes its virtual name, but not its xid.
_WRITERS: Final = (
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
_DESCRIBE: Final = (
    "SELECT DISTINCT l.pid, x.gid, COALESCE(a.datname, x.database), COALESCE(a.usename, x.owner), a.application_name,"
    " a.state, CAST(EXTRACT(EPOCH FROM clock_timestamp() - COALESCE(a.xact_start, x.prepared)) AS bigint) AS seconds"
    " FROM pg_locks l LEFT JOIN pg_stat_activity a ON a.pid = l.pid"
    " LEFT JOIN pg_prepared_xacts x ON x.transaction = l.transactionid"
    " WHERE l.mode = 'ExclusiveLock' AND COALESCE(CAST(l.transactionid AS text), l.virtualtransaction) = ANY(%s)"
    " AND (l.pid IS NOT NULL OR x.gid IS NOT NULL) ORDER BY seconds DESC NULLS LAST"
)
_BLOCKS_SLOT: Final = "PostgreSQL cannot create the replication slot while an earlier write transaction is open"


class PostgresSource:
    """See :class:`..source.Source`."""

    def check(self, connection: Connection) -> None:
        """See Source.check."""
        if _version(connection) < 14:
            raise LogMisconfiguredError(
                "Reading the log takes PostgreSQL 14 or newer.", fix="Stay with polling, or upgrade."
            )
        driver: Any = connection.connection.driver_connection
        if fetch(connection, "SELECT pg_backend_pid()")[0][0] != driver.info.backend_pid:
            raise LogMisconfiguredError(
                "The URL leads to a pooler such as PgBouncer, and the log cannot be read through one.",
                fix="Give the relay and `init` the server's own address; applications may keep the pooler.",
            )
        ((level, user, may),) = fetch(connection, _SETTINGS)
        needs = {} if may else {f"{user} has no REPLICATION right": f"ALTER ROLE {user} REPLICATION;"}
        if level != "logical":
            needs[f"wal_level is {level}"] = "ALTER SYSTEM SET wal_level = logical; and restart the server."
        for (function,) in fetch(connection, _MAY_NOT_EMIT):
            needs[f"{user} may not mark the end of the log"] = f"GRANT EXECUTE ON FUNCTION {function} TO {user};"
        if needs:
            raise LogMisconfiguredError.from_problems(needs)

    def slot_name(self, connection: Connection) -> str:
        """See Source.slot_name. Names of slots are server-wide."""
        sql = "SELECT current_database(), relnamespace::regnamespace::text, relname::text FROM pg_class"
        place = fetch(connection, f"{sql} WHERE oid = 'outbox_event'::regclass")[0]
        return f"pillarbox_{sha256('.'.join(place).encode()).hexdigest()[:16]}"

    def prepare(self, connection: Connection, slot: str, seconds: float) -> str:
        """See Source.prepare. The publication first: a slot cannot decode what was written before there was one."""
        self.drop_slot(connection, slot)
        _await_transactions(connection, _ALL_WRITERS, seconds, _BLOCKS_SLOT)
        if not _is_published(connection, slot):
            _publish(connection, slot)
            if settings := transaction_setup_sql(
                connection
            ):  # a connection of the application's making is in a transaction
                connection.exec_driver_sql(f"COMMIT; BEGIN; {settings}")
        if fetch(connection, _SLOT, (slot,)):
            raise LogMisconfiguredError(f"The slot {slot} belongs to another database.", fix=_dropping(slot))
        failover = ", failover => true" if _version(connection) >= 17 else ""
        create = f"pg_create_logical_replication_slot(%s, 'pgoutput'{failover})"
        try:
            # It may still have to wait for newer transactions. Nobody waits for it in turn.
            sql = f"SELECT CAST(({create}).lsn AS text) FROM set_config('lock_timeout', %s, true)"
            return str(fetch(connection, sql, (slot, f"{max(seconds, 0.001) * 1000:.0f}"))[0][0])
        except exc.DBAPIError as error:
            code = getattr(error.orig, "sqlstate", None) or getattr(error.orig, "pgcode", None)
            if code in _TIMED_OUT:
                if settings := transaction_setup_sql(connection):
                    connection.exec_driver_sql(f"ROLLBACK; BEGIN; {settings}")
                raise _blocked(connection, set(fetch(connection, _ALL_WRITERS)), seconds, _BLOCKS_SLOT) from error
            if code != _NO_SLOT_LEFT:
                raise
            more = "drop one that nobody reads, or raise max_replication_slots and restart the server."
            raise LogMisconfiguredError.from_problems({"all replication slots are in use": more}) from error

    def remove(self, connection: Connection, slot: str) -> None:
        """See Source.remove. A publication of somebody else's stays, and costs nothing."""
        self.drop_slot(connection, slot)
        if fetch(
            connection, "SELECT 1 FROM pg_publication WHERE pubname = %s AND pg_has_role(pubowner, 'usage')", (slot,)
        ):
            connection.exec_driver_sql(f"DROP PUBLICATION {slot}")

    def drop_slot(self, connection: Connection, slot: str) -> None:
        """Never that of another database, of which this one may be a copy."""
        _evict(connection, slot)
        ours = "FROM pg_replication_slots WHERE slot_name = %s AND database = current_database()"
        fetch(connection, f"SELECT pg_drop_replication_slot(slot_name) {ours}", (slot,))

    def retained(self, connection: Connection, slot: str, position: str) -> Retained:
        """See Source.retained."""
        rows = fetch(connection, _SLOT, (slot,))
        if not rows:
            return Retained(f"The slot {slot} does not exist: dropped, or left behind by a failover or a restore.")
        ((found, is_here, end, has_standby, synchronized),) = rows
        if not is_here:
            return Retained(f"The slot {slot} belongs to the database {found['database']}, of which this is a copy.")
        lost = _lost(found, position, end)
        if not lost and not _is_published(connection, slot):
            lost = f"The publication {slot} is gone, or leaves out inserts or columns of outbox_event."
        failover = _failover(found, synchronized) if has_standby else ""
        withheld = _withheld(connection, synchronized) if found.get("failover") and synchronized else ""
        behind = lsn(end) - lsn(found["restart_lsn"] or end)
        return Retained(lost, behind, found["safe_wal_size"], None, failover, withheld)

    def open(self, connection: Connection, slot: str, position: str) -> PostgresStream:
        """See Source.open. It logs in as ``connection`` did."""
        _evict(connection, slot)
        ((table,),) = fetch(connection, "SELECT 'outbox_event'::regclass::oid")
        return PostgresStream(_login(connection), slot, position, Decoder(table))

    def end(self, connection: Connection) -> int:
        """See Source.end. A record of our own, since a commit may be visible before it is flushed; and in a
        transaction, so that it is flushed soon."""
        return lsn(fetch(connection, "SELECT CAST(pg_logical_emit_message(true, 'pillarbox', '') AS text)")[0][0])

    def await_commits(self, connection: Connection, events: Sequence[Logged]) -> None:
        """See Source.await_commits. A commit is in the log before a synchronous standby has confirmed it."""
        sql = "SELECT 1 FROM pg_locks WHERE mode = 'ExclusiveLock' AND transactionid::text::bigint = ANY(%s::bigint[])"
        xids = (array_literal({one.xid for one in events}),)
        if not _until(lambda: not fetch(connection, sql, xids), _PATIENCE):
            raise DatabaseBusyError(
                "A transaction with events is in the log, but its commit does not end.",
                fix="It waits for a synchronous standby: see pg_stat_replication.",
            )

    def await_writers(self, connection: Connection, seconds: float) -> None:
        """See Source.await_writers."""
        _await_transactions(connection, _WRITERS, seconds, "A transaction that has added events is still open")


def _await_transactions(connection: Connection, query: str, seconds: float, reason: str) -> None:
    """Wait for the transactions that ``query`` returns now. Log them if that takes long; raise MigrationLockedError in the end."""
    transactions = set(fetch(connection, query))

    def have_ended() -> bool:
        transactions.intersection_update(fetch(connection, query))
        return not transactions

    if _until(have_ended, min(seconds, _REPORT_AFTER)):
        return
    log.warning("%s. Waiting up to %g s for: %s", reason, seconds, _describe(connection, transactions))
    if not _until(have_ended, seconds - _REPORT_AFTER):
        raise _blocked(connection, transactions, seconds, reason)


def _blocked(connection: Connection, transactions: set[Any], seconds: float, reason: str) -> MigrationLockedError:
    return MigrationLockedError(
        f"{reason}. Waited {seconds:g} s for: {_describe(connection, transactions)}.",
        fix="Let the transaction finish, or end it with SELECT pg_terminate_backend(PID), COMMIT PREPARED or ROLLBACK"
        " PREPARED. Then run the command again.",
    )


def _describe(connection: Connection, transactions: set[Any]) -> str:
    """Name the oldest transactions. Their SQL is left out, because it may contain data."""
    rows = fetch(connection, _DESCRIBE, ([transaction for (transaction,) in transactions],))
    names = []
    for pid, gid, database, user, application, state, age in rows[:_MAX_NAMED]:
        details = [f"database {database}", f"user {user}", application and f"application {application!r}", state]
        if age is not None:  # the state and age of another user's session need pg_read_all_stats
            details.append(f"open for {age} s")
        name = f"process {pid}" if gid is None else f"prepared transaction {gid!r}"
        names.append(f"{name} ({', '.join(filter(None, details))})")
    if len(rows) > _MAX_NAMED:
        names.append(f"{len(rows) - _MAX_NAMED} more")
    return "; ".join(names) or "a transaction that has ended since"


def _lost(slot: dict[str, Any], position: str, end: str) -> str:
    name, confirmed = slot["slot_name"], slot["confirmed_flush_lsn"] or end
    if slot["wal_status"] == "lost" or slot.get("invalidation_reason"):
        return (
            f"The server has invalidated the slot {name} ({slot.get('invalidation_reason', 'max_slot_wal_keep_size')})."
        )
    if lsn(confirmed) > lsn(position):
        return f"The slot {name} is at {confirmed}, beyond {position}: somebody else read it, or tables were restored."
    return f"The log ends at {end}, before {position}: this is another server." if lsn(end) < lsn(position) else ""


def _failover(slot: dict[str, Any], synchronized: str | None) -> str:
    if not slot.get("failover"):
        return "The server has a standby, and the slot is not copied to it: that takes PostgreSQL 17."
    return "" if synchronized else "synchronized_standby_slots is empty: the relay may be ahead of the standby."


def _withheld(connection: Connection, synchronized: str) -> str:
    """To its reader such a log looks like one in which nothing happens."""
    read = fetch(connection, "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'physical' AND active")
    absent = ", ".join(sorted(set(re.findall(r"\w+", synchronized.lower())) - {name for (name,) in read}))
    return absent and f"synchronized_standby_slots names {absent}, which no standby reads."


def _is_published(connection: Connection, name: str) -> bool:
    listed = "SELECT to_jsonb(t) -> 'attnames' FROM pg_publication_tables t WHERE pubname = %s"
    has_all = any(names is None or set(COLUMNS) <= set(names) for (names,) in fetch(connection, listed, (name,)))
    return has_all and bool(fetch(connection, _PUBLISHED, (name,)))


def _publish(connection: Connection, name: str) -> None:
    columns = f" ({', '.join(COLUMNS)})" if _version(connection) >= 15 else ""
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


def _evict(connection: Connection, slot: str) -> None:
    """A relay that is frozen keeps the slot though its lease has ended. Anybody else is left alone."""
    holder = (
        "SELECT pid, application_name FROM pg_replication_slots JOIN pg_stat_activity ON pid = active_pid"
        " WHERE slot_name = %s AND database = current_database()"
    )
    # Again and again: with a full socket it hangs in its last words, until the next signal.
    end = f"SELECT pg_terminate_backend(pid) FROM ({holder} AND application_name = '{APPLICATION}') h"
    for pid, name in fetch(connection, holder, (slot,)):
        if name != APPLICATION or not _until(lambda: not fetch(connection, end, (slot,)), _PATIENCE):
            raise LogMisconfiguredError(
                f"The slot {slot} is in use by process {pid} ({name or 'no name'}).",
                fix="Stop that reader, and give it a slot of its own.",
            )


def _login(connection: Connection) -> dict[str, Any]:
    """Of several hosts, the one that it has reached."""
    driver: Any = connection.connection.driver_connection
    info = driver.info
    given = info.get_parameters() if hasattr(info, "get_parameters") else info.dsn_parameters  # psycopg2
    return {**given, "host": info.host, "port": info.port, "password": info.password or None}


def _dropping(slot: str) -> str:
    return f"If nobody reads it: SELECT pg_drop_replication_slot('{slot}');"


def _version(connection: Connection) -> int:
    return int((connection.dialect.server_version_info or (0,))[0])


def _until(is_so: Callable[[], bool], seconds: float) -> bool:
    deadline, pause = time.monotonic() + seconds, 0.0005
    while not is_so():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
        pause = min(pause * 2, 0.1)
    return True

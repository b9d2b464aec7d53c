"""Debezium on PostgreSQL: the connector's settings, the server's prerequisites, and the replication slot."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from sqlalchemy import URL, Connection

from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.connections.tls import Tls
from pillarbox.db.inspection import can_be_synchronous
from pillarbox.db.raw_sql import fetch, fetch_value
from pillarbox.errors import LogMisconfiguredError, MigrationLockedError
from pillarbox.ops.debezium.databases import (
    UNKNOWN_TLS_OPTIONS,
    CapturedTable,
    ConnectorLog,
    DatabaseKind,
    Offset,
    require_overrides,
)

_DROP_TIMEOUT: Final = 5.0  # Seconds for the server to notice that a stopped connector has disconnected.
_MAX_DESCRIBED: Final = 5
_OWN_SLOT: Final = "FROM pg_replication_slots WHERE slot_name = %s AND database = current_database()"
_WAL_LEVEL_AND_USER: Final = (
    "SELECT current_setting('wal_level'), quote_ident(rolname), rolsuper OR rolreplication OR EXISTS"
    " (SELECT 1 FROM pg_roles g WHERE g.rolname = 'rds_replication' AND pg_has_role(g.oid, 'member'))"
    " FROM pg_roles WHERE rolname = session_user"
)
_DENIED_EMIT_FUNCTIONS: Final = (
    "SELECT oid::regprocedure::text FROM pg_proc WHERE proname = 'pg_logical_emit_message'"
    " AND proargtypes[2] = 'text'::regtype AND NOT has_function_privilege(oid, 'execute')"
)
# The transactions that have read the outbox's mode, or could read it from an old snapshot. Also those that have written
# to any database of the server, because creating a slot waits for them. PREPARE TRANSACTION changes a transaction's
# virtual ID, so the query also returns the permanent ID if one has been assigned.
_OPEN_TRANSACTIONS: Final = (
    "WITH l AS MATERIALIZED (SELECT * FROM pg_locks WHERE granted AND pid IS DISTINCT FROM pg_backend_pid())"
    " SELECT COALESCE(CAST(transactionid AS text), virtualtransaction) FROM l"
    " WHERE mode = 'ExclusiveLock' AND virtualtransaction IN (SELECT virtualtransaction FROM l"
    " WHERE locktype = 'transactionid' OR (relation = 'pillarbox_meta'::regclass"
    " AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"
    " OR pid IN (SELECT pid FROM pg_stat_activity"
    " WHERE datname = current_database() AND usesysid IS NOT NULL AND backend_xmin IS NOT NULL))"
)
_DESCRIBE_TRANSACTIONS: Final = (
    "SELECT DISTINCT l.pid, x.gid, COALESCE(a.datname, x.database), COALESCE(a.usename, x.owner), a.application_name,"
    " a.state, CAST(EXTRACT(EPOCH FROM clock_timestamp() - COALESCE(a.xact_start, x.prepared)) AS bigint) AS seconds"
    " FROM pg_locks l LEFT JOIN pg_stat_activity a ON a.pid = l.pid"
    " LEFT JOIN pg_prepared_xacts x ON x.transaction = l.transactionid"
    " WHERE l.mode = 'ExclusiveLock' AND COALESCE(CAST(l.transactionid AS text), l.virtualtransaction) = ANY(%s)"
    " AND (l.pid IS NOT NULL OR x.gid IS NOT NULL) ORDER BY seconds DESC NULLS LAST"
)


class Postgres(DatabaseKind):
    """The connector's replication slot and its publication both have the connector's name."""

    connector_class = "io.debezium.connector.postgresql.PostgresConnector"
    name_settings = ("slot.name", "publication.name")
    location_query = (
        "SELECT current_database(), n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace"
        " WHERE c.oid = 'pillarbox_event'::regclass"
    )

    def source_settings(self, name: str, table: CapturedTable, url: URL, bootstrap: str) -> dict[str, str]:
        return {
            "database.port": str(url.port or 5432),
            "database.dbname": table.database,
            "plugin.name": "pgoutput",
            "publication.autocreate.mode": "filtered",
            "publish.via.partition.root": "true",
            # A slot advances only when its own database changes. Without heartbeats, the slot of an idle database
            # would retain the WAL of the whole server.
            "heartbeat.action.query": "SELECT pg_logical_emit_message(true, 'debezium-heartbeat', '')",
            "message.prefix.exclude.list": ".*",
        }

    def tls_settings(self, tls: Tls | None, broker: ResolvedBroker, overrides: Mapping[str, str]) -> dict[str, str]:
        mode_setting = "database.sslmode"
        supported = ("sslrootcert", "sslcert", "sslkey", "sslpassword")
        if tls is None:
            require_overrides(UNKNOWN_TLS_OPTIONS, [mode_setting], overrides)
            return {}

        require_overrides(tls.options.keys() - supported, [mode_setting], overrides)
        settings = {f"database.{name}": tls.options[name] for name in supported if name in tls.options}
        if tls.options.get("sslrootcert") == "system":
            del settings["database.sslrootcert"]
            factory = "org.postgresql.ssl.DefaultJavaSSLFactory"
            return {**settings, mode_setting: "verify-full", "database.sslfactory": factory}

        verifies_ca = tls.mode == "require" and "sslrootcert" in tls.options  # libpq treats this as verify-ca.
        mode = "verify-ca" if verifies_ca else tls.mode
        return {**settings, mode_setting: mode}

    def inspect_log(self, connection: Connection, name: str, offset: Offset | None) -> ConnectorLog:
        rows = fetch(
            connection,
            "SELECT active, wal_status, pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn), EXISTS (SELECT 1"
            " FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid"
            " WHERE p.pubname = slot_name AND p.pubinsert AND r.prrelid = 'pillarbox_event'::regclass"
            " AND to_jsonb(r) ->> 'prqual' IS NULL)"
            " FROM pg_replication_slots WHERE slot_name = %s AND database = current_database()",
            (name,),
        )
        if not rows:
            if offset is None:
                return ConnectorLog()
            return ConnectorLog(lost=f"The slot {name} was dropped, or lost in a failover.")

        [(is_active, wal_status, behind, is_in_publication)] = rows
        if wal_status == "lost":
            return ConnectorLog(lost=f"The server has invalidated the slot {name} (max_slot_wal_keep_size).")

        lost = "" if is_in_publication else f"The publication {name} does not include all events."
        return ConnectorLog(lost=lost, unread_bytes=int(behind or 0), is_slot_active=is_active)

    def counts_as_standby(self, connection: Connection) -> bool:
        standby_names = fetch_value(connection, "SHOW synchronous_standby_names")
        return can_be_synchronous(standby_names, "Debezium Streaming")

    def check_server(self, connection: Connection) -> None:
        """Check the server's version and WAL level, the user's privileges, and that there is no connection pooler."""
        if (connection.dialect.server_version_info or ()) < (14,):
            raise LogMisconfiguredError(
                "Publishing with Debezium requires PostgreSQL 14 or newer.", fix="Use a relay, or upgrade the server."
            )

        driver: Any = connection.connection.driver_connection
        if hasattr(driver, "info") and fetch_value(connection, "SELECT pg_backend_pid()") != driver.info.backend_pid:
            raise LogMisconfiguredError(
                "The URL points to a connection pooler such as PgBouncer, and the log cannot be read through a pooler.",
                fix="Give `pillarbox debezium` the server's own address. Applications can keep using the pooler.",
            )

        [(level, user, can_replicate)] = fetch(connection, _WAL_LEVEL_AND_USER)
        problems = {}
        if not can_replicate:
            problems[f"{user} has no REPLICATION privilege"] = f"ALTER ROLE {user} REPLICATION;"
        if level != "logical":
            problems[f"wal_level is {level}"] = "ALTER SYSTEM SET wal_level = logical; and restart the server."

        for (function,) in fetch(connection, _DENIED_EMIT_FUNCTIONS):
            problems[f"{user} may not mark the end of the log"] = f"GRANT EXECUTE ON FUNCTION {function} TO {user};"

        if problems:
            raise LogMisconfiguredError.from_problems(problems)

    def read_end_offset(self, connection: Connection) -> int:
        """Return a log sequence number (LSN) after all commits so far, by writing a logical message to the WAL.

        The server's flush position cannot be used, because a commit can be visible before it is flushed. The message is
        transactional, so that the server flushes it soon.
        """
        lsn = fetch_value(connection, "SELECT CAST(pg_logical_emit_message(true, 'pillarbox', '') AS text)")
        high, low = lsn.split("/")
        return int(high, 16) << 32 | int(low, 16)

    def drop_slot(self, connection: Connection, name: str) -> None:
        """Drop the connector's replication slot and its publication.

        Keep a slot that belongs to another database, such as the one from which this database was copied. Also keep a
        publication that belongs to another role.
        """

        def try_to_drop() -> bool:
            fetch(connection, f"SELECT pg_drop_replication_slot(slot_name) {_OWN_SLOT} AND NOT active", (name,))
            return not fetch(connection, f"SELECT 1 {_OWN_SLOT}", (name,))

        if not _wait_until(try_to_drop, _DROP_TIMEOUT):
            raise MigrationLockedError(
                f"Another session is still using the replication slot {name}.",
                fix="Stop the connector, or end the slot's active_pid in pg_replication_slots. Run the command again.",
            )

        own_publication = "SELECT 1 FROM pg_publication WHERE pubname = %s AND pg_has_role(pubowner, 'usage')"
        if fetch(connection, own_publication, (name,)):
            connection.exec_driver_sql(f"DROP PUBLICATION {name}")

    def wait_for_open_transactions(self, connection: Connection, timeout: float) -> None:
        transactions = set(fetch(connection, _OPEN_TRANSACTIONS))

        def have_ended() -> bool:
            transactions.intersection_update(fetch(connection, _OPEN_TRANSACTIONS))
            return not transactions

        if not _wait_until(have_ended, timeout):
            raise MigrationLockedError(
                f"A transaction is still open after {timeout:g} s: {_describe_transactions(connection, transactions)}.",
                fix="Let the transaction finish, or end it with `SELECT pg_terminate_backend(PID)`, COMMIT PREPARED or"
                " ROLLBACK PREPARED. Then run the command again.",
            )


def _describe_transactions(connection: Connection, transactions: set[Any]) -> str:
    """Describe the oldest transactions. Their SQL is left out, because it may contain data."""
    rows = fetch(connection, _DESCRIBE_TRANSACTIONS, ([transaction for (transaction,) in transactions],))
    names = []
    for pid, gid, database, user, application, state, age in rows[:_MAX_DESCRIBED]:
        details = [f"database {database}", f"user {user}"]
        if application:
            details.append(f"application {application!r}")
        if state:
            details.append(state)
        if age is not None:  # The state and age of another user's session require pg_read_all_stats.
            details.append(f"open for {age} s")

        name = f"process {pid}" if gid is None else f"prepared transaction {gid!r}"
        names.append(f"{name} ({', '.join(details)})")

    if len(rows) > _MAX_DESCRIBED:
        names.append(f"{len(rows) - _MAX_DESCRIBED} more")

    return "; ".join(names) or "a transaction that has ended since"


def _wait_until(condition: Callable[[], bool], timeout: float) -> bool:
    deadline = time.monotonic() + timeout
    pause = 0.0005
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
        pause = min(pause * 2, 0.1)
    return True

"""Debezium on MySQL and MariaDB: the connector's settings, the server's prerequisites, and the binary log's state.

The snapshot keeps its global lock by default. MySQL logs a transaction before it becomes visible, so without a lock, an
event can be before the connector's file position and still be missing from the snapshot. No lock is safe only at READ
COMMITTED, and if the connector starts from ``gtid_executed``, which contains only visible transactions.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from sqlalchemy import URL, Connection, exc

from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.brokers.url import parse_broker_url
from pillarbox.db.connections.tls import MYSQL_MODES, Tls
from pillarbox.db.dialects import is_mariadb
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.inspection import is_multi_primary
from pillarbox.db.raw_sql import fetch, fetch_value
from pillarbox.errors import ConfigError, LogMisconfiguredError
from pillarbox.ops.debezium.databases import (
    LOCKING_MODE,
    UNKNOWN_TLS_OPTIONS,
    CapturedTable,
    ConnectorLog,
    DatabaseKind,
    Offset,
    require_overrides,
    to_offset,
)

# The required value of each variable, and how to set it.
_REQUIRED_SETTINGS: Final = {
    "log_bin": ("ON", "add log_bin and server_id to the server's options, and restart it."),
    "binlog_format": (
        "ROW",
        "SET GLOBAL binlog_format = 'ROW'; also set it in the options, and reconnect all writers.",
    ),
    "binlog_transaction_compression": ("OFF", "SET PERSIST binlog_transaction_compression = OFF;"),
    "log_bin_compress": ("OFF", "SET GLOBAL log_bin_compress = OFF;"),
}
# Without this setting, a node's binary log lacks the events that were added on other nodes.
_REQUIRED_IN_CLUSTER: Final = {
    "log_slave_updates": ("ON", "add log_slave_updates to the options of every node, and restart them."),
}

# The locking modes that run FLUSH TABLES WITH READ LOCK. Percona's backup lock does not block InnoDB's commits.
_GLOBAL_LOCK_MODES: Final = ("minimal", "extended")
# The prefixes of the settings that can change the snapshot's isolation level, or make the connector ignore GTIDs.
_UNSAFE_WITHOUT_LOCK: Final = (
    "database.initial.statements",
    "database.sessionVariables",
    "driver.initial.statements",
    "driver.sessionVariables",
    "gtid.",
)


class Mysql(DatabaseKind):
    connector_class = "io.debezium.connector.mysql.MySqlConnector"
    location_query = "SELECT DATABASE(), DATABASE()"

    def source_settings(self, name: str, table: CapturedTable, url: URL, bootstrap: str) -> dict[str, str]:
        return {
            "database.port": str(url.port or 3306),
            "database.include.list": re.escape(table.database),
            # The server treats the connector as a replica. Replicas with the same ID disconnect each other.
            "database.server.id": str(2**30 + zlib.crc32(name.encode()) % 2**30),
            LOCKING_MODE: "minimal",  # The global read lock makes the snapshot match the log position.
            "include.schema.changes": "false",
            "schema.history.internal.kafka.bootstrap.servers": bootstrap,
            "schema.history.internal.kafka.topic": f"{name}.history",
            "schema.history.internal.store.only.captured.tables.ddl": "true",
            "schema.history.internal.store.only.captured.databases.ddl": "true",
            # Debezium parses the statements for all tables of the server, and does not know all of their syntax.
            # If it skips one for the event table, `confirm` notices the effects (see ``contents.py``).
            "schema.history.internal.skip.unparseable.ddl": "true",
            # MySQL's driver rejects some names of the host's time zone, such as CEST. No column depends on the zone.
            "database.connectionTimeZone": "UTC",
        }

    def locking_settings(self, overrides: Mapping[str, str]) -> dict[str, str]:
        if overrides.get(LOCKING_MODE) == "none":
            return self._no_lock_settings()

        lock_timeout = overrides.get("snapshot.lock.timeout.ms", "10000")  # Debezium's default
        if not lock_timeout.isdecimal():
            raise ConfigError(f"snapshot.lock.timeout.ms is {lock_timeout!r}.", fix="Use a number of milliseconds.")

        # A stopping task must outlast its snapshot's wait for the global lock. Otherwise Debezium 3.6 closes the
        # connection too early. The snapshot then opens another one, locks the event table, and never unlocks it.
        return {"executor.shutdown.timeout.ms": str(int(lock_timeout) + 10_000)}

    def tls_settings(self, tls: Tls | None, broker: ResolvedBroker, overrides: Mapping[str, str]) -> dict[str, str]:
        # Only the mode can be translated, because Java reads key stores instead of PEM files.
        untranslatable = UNKNOWN_TLS_OPTIONS if tls is None else tls.options
        require_overrides(untranslatable, ["database.ssl.mode"], overrides)

        settings = {}
        if tls is not None and tls.mode != "prefer":
            mode = self._translate_tls_mode(tls.mode)
            if mode:
                settings["database.ssl.mode"] = mode

        return settings | _schema_history_tls_settings(broker, overrides)

    def inspect_log(self, connection: Connection, name: str, offset: Offset | None) -> ConnectorLog:
        if offset is None:
            return ConnectorLog()

        file = offset["file"]
        position = offset["pos"]
        file_sizes = {log_name: size for log_name, size, *_ in fetch(connection, "SHOW BINARY LOGS")}
        if file_sizes.get(file, -1) < position:
            # After a switchover, the offset names the old server's file until the connector has reconnected.
            gtids = offset.get("gtids")
            if gtids and self._can_continue_after(connection, gtids, oldest_file=min(file_sizes)):
                return ConnectorLog()

            return ConnectorLog(f"The server no longer has {file}:{position}. Its oldest file is {min(file_sizes)}.")

        unread_sizes = (size for name, size in file_sizes.items() if to_offset(name, 0) >= to_offset(file, 0))
        return ConnectorLog(unread_bytes=sum(unread_sizes) - position)

    def check_server(self, connection: Connection) -> None:
        """Check the server's variables and filters, and the user's privileges."""
        required = dict(_REQUIRED_SETTINGS)
        if is_multi_primary(connection):
            required |= _REQUIRED_IN_CLUSTER

        problems = {}
        for name, value in _read_variables(connection, *required).items():
            required_value, fix = required[name]
            if value != required_value:
                problems[f"{name} is {value}"] = fix

        if problems:
            raise LogMisconfiguredError.from_problems(problems)

        with _explain_missing_privileges(connection):
            _check_database_is_logged(connection)

    def check_locking_mode(self, connection: Connection, overrides: Mapping[str, str]) -> None:
        """Require the global read lock, unless the connector can start from MySQL's set of executed GTIDs.

        A transaction is written to the binary log before it becomes visible. Without the lock, it can therefore be
        before the connector's file position, and still be missing from the snapshot. MySQL adds a transaction to
        ``gtid_executed`` only when it is visible, so a connector that starts from that set receives it.
        """
        mode = overrides.get(LOCKING_MODE)
        if mode is None or mode in _GLOBAL_LOCK_MODES:
            return

        if mode != "none" or is_mariadb(connection):
            raise ConfigError(
                f"With {LOCKING_MODE}={mode}, the snapshot could skip events on this server.",
                fix="Remove it from the --set options. Only MySQL with gtid_mode=ON can do without the global read"
                f" lock, with {LOCKING_MODE}=none.",
            )

        gtid_mode = fetch_value(connection, "SELECT @@GLOBAL.gtid_mode")
        if gtid_mode != "ON":
            raise ConfigError(
                f"With {LOCKING_MODE}=none, the snapshot could skip events, because gtid_mode is {gtid_mode}.",
                fix="Remove it from the --set options, or set gtid_mode=ON on the server.",
            )

        for name in overrides:
            if name.startswith(_UNSAFE_WITHOUT_LOCK):
                raise ConfigError(
                    f"With both {LOCKING_MODE}=none and {name}, the snapshot could skip events.",
                    fix="Remove one of them from the --set options.",
                )

    def snapshot_blocks_writes(self, settings: Mapping[str, str]) -> bool:
        return settings[LOCKING_MODE] in _GLOBAL_LOCK_MODES

    def read_end_offset(self, connection: Connection) -> int:
        file, size, _, _ = _read_binlog_status(connection)
        return to_offset(file, size)

    def _can_continue_after(self, connection: Connection, gtids: str, oldest_file: str) -> bool:
        """Return True if the server has executed the transactions in ``gtids``, and its log still has all others."""
        sql = (
            "SELECT @@GLOBAL.gtid_mode = 'ON'"
            " AND GTID_SUBSET(%s, @@GLOBAL.gtid_executed) AND GTID_SUBSET(@@GLOBAL.gtid_purged, %s)"
        )
        return bool(fetch_value(connection, sql, (gtids, gtids)))

    def _translate_tls_mode(self, mode: str) -> str | None:
        return MYSQL_MODES[mode].lower()

    def _no_lock_settings(self) -> dict[str, str]:
        # Debezium begins its transaction before it reads the log position. At REPEATABLE READ, the events that commit
        # in between would be in neither the snapshot nor the stream. `database.initial.statements` cannot set the
        # level, because Debezium 3.6 does not repeat those statements when it reconnects (JdbcConnection.reconnect).
        return {"driver.sessionVariables": "transaction_isolation='READ-COMMITTED'"}


class Mariadb(Mysql):
    connector_class = "io.debezium.connector.mariadb.MariaDbConnector"

    def _can_continue_after(self, connection: Connection, gtids: str, oldest_file: str) -> bool:
        [(start, end)] = fetch(connection, "SELECT BINLOG_GTID_POS(%s, 4), @@GLOBAL.gtid_binlog_pos", (oldest_file,))
        return start is not None and _has_reached(gtids, start) and _has_reached(end, gtids)

    def _translate_tls_mode(self, mode: str) -> str | None:
        return {"disable": "disable", "require": "trust", "verify-ca": mode, "verify-full": mode}.get(mode)

    def _no_lock_settings(self) -> dict[str, str]:
        return {}  # On MariaDB, only the snapshot of an idle outbox may omit the lock.


def _has_reached(position: str, target: str) -> bool:
    """Compare two lists of MariaDB's GTIDs, which have the form domain-server-sequence.

    >>> _has_reached("0-1-9,0-2-10,1-1-3", "0-2-10"), _has_reached("0-2-10", "0-2-10,1-1-3")
    (True, False)
    """
    reached = _read_sequences(position)
    return all(reached.get(domain, 0) >= sequence for domain, sequence in _read_sequences(target).items())


def _read_sequences(gtids: str) -> dict[int, int]:
    """Return the highest sequence number of each domain."""
    sequences: dict[int, int] = {}
    for gtid in filter(None, gtids.split(",")):
        domain, _server, sequence = map(int, gtid.split("-"))
        sequences[domain] = max(sequence, sequences.get(domain, 0))
    return sequences


def _schema_history_tls_settings(broker: ResolvedBroker, overrides: Mapping[str, str]) -> dict[str, str]:
    """Translate the broker URL's TLS options for the Kafka clients that store Debezium's schema history."""
    url = parse_broker_url(broker.url, example="kafka://host:9092", default_port=9092)
    settings = [f"schema.history.internal.{client}.security.protocol" for client in ("producer", "consumer")]
    options = {**url.options, **(broker.options.get("config") or {})}
    require_overrides([name for name in options if "ssl." in name], settings, overrides)

    default_protocol = "" if url.user is None else "SASL_SSL"
    protocol = options.get("security.protocol", default_protocol).upper()
    return dict.fromkeys(settings, protocol) if protocol else {}


def _read_binlog_status(connection: Connection) -> tuple[str, int, str, str]:
    """Return ``(current file, its size, binlog-do-db, binlog-ignore-db)``. All are empty or 0 if the log is off."""
    has_new_syntax = not is_mariadb(connection) and (connection.dialect.server_version_info or ()) >= (8, 2)
    sql = "SHOW BINARY LOG STATUS" if has_new_syntax else "SHOW MASTER STATUS"
    rows = fetch(connection, sql)
    if not rows:
        return "", 0, "", ""

    file, size, included, ignored, *_ = rows[0]
    return file, size, included or "", ignored or ""


def _read_variables(connection: Connection, *names: str) -> dict[str, str]:
    """Return the values of those global variables that exist on this server."""
    literals = ", ".join(f"'{name}'" for name in names)
    rows = fetch(connection, f"SHOW GLOBAL VARIABLES WHERE variable_name IN ({literals})")
    return {name: value for name, value, *_ in rows}


@contextmanager
def _explain_missing_privileges(connection: Connection) -> Iterator[None]:
    try:
        yield
    except exc.DBAPIError as error:
        if classify_error(error) is not ErrorKind.ACCESS_DENIED:
            raise

        user, _, host = fetch_value(connection, "SELECT CURRENT_USER()").rpartition("@")
        grant = f"GRANT REPLICATION SLAVE, REPLICATION CLIENT, RELOAD ON *.* TO '{user}'@'{host}';"
        raise LogMisconfiguredError.from_problems({f"{user} may not read the binary log": grant}) from error


def _check_database_is_logged(connection: Connection) -> None:
    """Raise LogMisconfiguredError if ``binlog-do-db`` or ``binlog-ignore-db`` excludes the outbox's database."""
    _, _, included, ignored = _read_binlog_status(connection)
    [(database, ignores_case)] = fetch(connection, "SELECT DATABASE(), @@lower_case_table_names")

    def lists_database(names: str) -> bool:
        if ignores_case:
            return f",{database.lower()}," in f",{names.lower()},"
        return f",{database}," in f",{names},"

    # The server ignores binlog-ignore-db when binlog-do-db is set.
    if included and not lists_database(included):
        option = f"binlog-do-db={included}"
        remedy = f"Add a separate line binlog-do-db={database} to"
    elif not included and lists_database(ignored):
        option = f"binlog-ignore-db={ignored}"
        remedy = f"Remove binlog-ignore-db={database} from"
    else:
        return

    raise LogMisconfiguredError(
        f"The server does not write changes to the database {database} to its binary log ({option}).",
        fix=f"{remedy} the server's options and restart it, or use a relay.",
    )

"""Read events from the binary log of MySQL and MariaDB: check the configuration, inspect the log, and open streams."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any, Final

from pymysql import err
from sqlalchemy import Connection, Engine, event, exc
from sqlalchemy.pool import ConnectionPoolEntry

from pillarbox.cdc.interface import ALWAYS, COLUMNS, LoggedEvent, LogRetention, SqlCondition
from pillarbox.cdc.mysql.binlog import Decoder
from pillarbox.cdc.mysql.position import (
    Position,
    count_bytes_after,
    read_binlog_status,
    read_end_position,
    read_file_sizes,
    to_offset,
)
from pillarbox.cdc.mysql.stream import MysqlStream
from pillarbox.cdc.state import write_heartbeat
from pillarbox.db.connections.credentials import resolve_credentials
from pillarbox.db.connections.engines import relay_engine
from pillarbox.db.connections.tls import MYSQL_MODES, read_mysql_tls
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import is_mariadb
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.inspection import is_multi_primary
from pillarbox.db.naming import naming_of
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.errors import DatabaseBusyError, LogMisconfiguredError, MigrationLockedError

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
_PAGE_SIZE: Final = 10_000

# The connection arguments that are copied from mysqlclient to PyMySQL in order to log in.
_ADDRESS_ARGUMENTS: Final = ("host", "port", "unix_socket", "database")
_LOGIN_ARGUMENTS: Final = (*_ADDRESS_ARGUMENTS, "user", "password", "read_default_file", "read_default_group")
_RENAMED_ARGUMENTS: Final = {"passwd": "password", "db": "database"}  # mysqlclient's name: PyMySQL's name


class MysqlSource:
    """The `pillarbox.cdc.interface.LogSource` for MySQL and MariaDB.

    The ``slot`` arguments are ignored, because only PostgreSQL has replication slots.
    """

    def check(self, connection: Connection) -> None:
        """Check the server's variables and filters, the table's columns, and the user's privileges."""
        required = _REQUIRED_SETTINGS | (_REQUIRED_IN_CLUSTER if is_multi_primary(connection) else {})
        problems = {
            f"{name} is {value}": required[name][1]
            for name, value in _read_variables(connection, *required).items()
            if value != required[name][0]
        }
        if problems:
            raise LogMisconfiguredError.from_problems(problems)
        _read_column_indexes(connection)  # Raises if the columns are in an unexpected order.
        with _explain_missing_privileges(connection):
            _check_database_is_logged(connection)

    def slot_name(self, connection: Connection) -> str:
        return ""

    def prepare(self, connection: Connection, slot: str, timeout: float, only_if: SqlCondition) -> str:
        """Return the position of the end of the log.

        The position includes the creation time of the current log file, so a stream is opened briefly to read it.
        Opening the stream also proves that the user may read the log.
        """
        _check_write_is_logged(connection)
        end = read_end_position(connection)
        with closing(self.open(connection, slot, str(end))) as stream:
            return str(end._replace(file_created_at=stream.file_created_at))

    def remove(self, connection: Connection, slot: str, timeout: float = 5.0, only_if: SqlCondition = ALWAYS) -> None:
        """Do nothing, because the server stores nothing for a reader."""

    def inspect(self, connection: Connection, slot: str, position: str) -> LogRetention:
        """Report whether the binary log still contains the position, and when its files expire."""
        stored, end = Position.parse(position), read_end_position(connection)
        if not end.file:
            return LogRetention("The server no longer writes a binary log.")
        file_sizes = read_file_sizes(connection)
        behind = max(0, count_bytes_after(file_sizes, stored.file, stored.offset)) if stored.server == end.server else 0
        settings = _read_variables(connection, "binlog_expire_logs_seconds", "expire_logs_days")
        expires = float(settings.get("binlog_expire_logs_seconds", 0))
        expires = expires or float(settings.get("expire_logs_days", 0)) * 86_400
        failover_risk = (
            "" if end.gtids else "gtid_mode is not ON, and a file and offset are not valid on another server."
        )
        return LogRetention(
            _explain_lost_position(connection, stored, end, file_sizes), behind, None, expires or None, failover_risk
        )

    def open(self, connection: Connection, slot: str, position: str) -> MysqlStream:
        """Open a stream. The server allows any number of concurrent readers."""
        engine = connection.engine
        database = fetch(connection, "SELECT DATABASE()")[0][0]
        decoder = Decoder(database, naming_of(engine).name("outbox_event"), _read_column_indexes(connection))
        with _explain_missing_privileges(connection):
            with as_pymysql_engine(engine).connect() as stream_connection:
                end, driver = read_end_position(stream_connection), stream_connection.connection.driver_connection
                stream_connection.rollback()
                stream_connection.detach()
                # The stream now owns the driver's connection, so SQLAlchemy must not close it.
                stream_connection.connection.dbapi_connection = None  # type: ignore[misc]
            read = Transactions(engine).read
            return MysqlStream(driver, end, Position.parse(position), decoder, lambda: read(_read_column_indexes))

    def end_offset(self, connection: Connection) -> int:
        end = read_end_position(connection)
        return to_offset(end.file, end.offset)

    def require_durable_commit(self, connection: Connection) -> None:
        """Do nothing, because MySQL has no replication slot that could advance past a commit lost in a crash."""

    def wait_for_commits(self, connection: Connection, events: Sequence[LoggedEvent]) -> None:
        """Wait until the events' transactions have ended, by requesting a lock on the events' rows.

        A transaction appears in the log before InnoDB commits it. An XA transaction appears when it is prepared.
        """
        # A single SELECT with IN (...) might scan the whole table, so each row has its own SELECT.
        lock_row = "(SELECT id FROM outbox_event WHERE id = {:d} LOCK IN SHARE MODE)"
        for ids in chunked([logged.id for logged in events], 100):
            if _try_locking_read(connection, " UNION ALL ".join(map(lock_row.format, ids))) is None:
                raise DatabaseBusyError(
                    "A transaction with events is in the log, but is neither committed nor rolled back.",
                    fix="If XA RECOVER lists it, commit it or roll it back. Otherwise it is waiting for a"
                    " semi-synchronous replica.",
                )

    def wait_for_writers(self, connection: Connection, timeout: float) -> None:
        """Wait for open transactions that have added events.

        This locks, page by page, all events that were added since relays began to read the log instead of polling. A
        lock on an uncommitted row is granted only when that row's transaction ends.
        """
        deadline = time.monotonic() + timeout
        after_id = fetch(connection, "SELECT first_id FROM outbox_cdc")[0][0]
        # The highest ID must include uncommitted events. This isolation level applies only to the next statement.
        connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
        highest_id = fetch(connection, "SELECT MAX(id) FROM outbox_event")[0][0] or 0
        while after_id < highest_id:
            page = f"SELECT id FROM outbox_event FORCE INDEX (PRIMARY) WHERE id > {after_id:d} ORDER BY id"
            rows = _try_locking_read(
                connection, f"SELECT MAX(id) FROM ({page} LIMIT {_PAGE_SIZE} LOCK IN SHARE MODE) p"
            )
            if rows is not None:
                after_id = rows[0][0] or highest_id
            elif time.monotonic() > deadline:
                raise MigrationLockedError(
                    f"A transaction that has added events is still open after {timeout:g} s.",
                    fix="Find it in information_schema.innodb_trx or XA RECOVER, end it, and run the command again.",
                )


def _explain_lost_position(connection: Connection, stored: Position, end: Position, file_sizes: dict[str, int]) -> str:
    """Return why the log cannot be read from the stored position, or an empty string if it can."""
    if stored.gtids and end.gtids and not is_mariadb(connection):
        missing = fetch(connection, "SELECT GTID_SUBTRACT(%s, %s)", (stored.gtids, end.gtids))[0][0]
        if missing:
            return (
                f"The server no longer has transactions that the relay has read ({missing}),"
                " because of a failover, a restore or a RESET."
            )
    if stored.server != end.server:
        if stored.gtids and end.gtids:
            return ""
        return f"The position belongs to server {stored.server}, but this is server {end.server} and GTIDs are off."
    if stored.file not in file_sizes:
        return (
            f"{stored.file} was purged before it was read, or the log was reset. The oldest file is {min(file_sizes)}."
        )
    if file_sizes[stored.file] < stored.offset:
        return f"{stored.file} ends before offset {stored.offset}, so the log was reset or truncated."
    return ""


def _try_locking_read(connection: Connection, sql: str) -> Sequence[tuple[int, ...]] | None:
    """Return the rows of a locking query, or None if it could not get a lock."""
    try:
        return fetch(connection, sql)
    except exc.DBAPIError as error:
        if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
            raise
        return None


def _read_column_indexes(connection: Connection) -> list[int]:
    """Return the position in the table of each column in COLUMNS.

    Only the original column order is accepted, because the log may contain rows from before a change to the table.
    """
    names = [row[0] for row in fetch(connection, "SHOW COLUMNS FROM outbox_event")]
    *leading, last = COLUMNS
    if names[: len(leading)] != leading or last not in names:
        raise LogMisconfiguredError(
            f"outbox_event has an unexpected layout: {', '.join(names)}.",
            fix="Move your own columns to the end: ALTER TABLE outbox_event MODIFY name type AFTER log_key_hash;",
        )
    return [names.index(name) for name in COLUMNS]


def _read_variables(connection: Connection, *names: str) -> dict[str, str]:
    """Return the values of those global variables that exist on this server."""
    literals = ", ".join(f"'{name}'" for name in names)
    return {row[0]: row[1] for row in fetch(connection, f"SHOW GLOBAL VARIABLES WHERE variable_name IN ({literals})")}


@contextmanager
def _explain_missing_privileges(connection: Connection) -> Iterator[None]:
    try:
        yield
    except (exc.DBAPIError, err.OperationalError) as error:
        if classify_error(error) is not ErrorKind.ACCESS_DENIED:
            raise
        user, _, host = fetch(connection, "SELECT CURRENT_USER()")[0][0].rpartition("@")
        grant = f"GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO '{user}'@'{host}';"
        raise LogMisconfiguredError.from_problems({f"{user} may not read the binary log": grant}) from error


def _check_database_is_logged(connection: Connection) -> None:
    """Raise LogMisconfiguredError if ``binlog-do-db`` or ``binlog-ignore-db`` excludes the outbox's database."""
    _, _, included, ignored = read_binlog_status(connection)
    ((database, ignores_case),) = fetch(connection, "SELECT DATABASE(), @@lower_case_table_names")

    def lists_database(names: str) -> bool:
        return f",{database.lower()}," in f",{names.lower()}," if ignores_case else f",{database}," in f",{names},"

    # The server ignores binlog-ignore-db when binlog-do-db is set.
    if included and not lists_database(included):
        option, remedy = f"binlog-do-db={included}", f"Add a separate line binlog-do-db={database} to"
    elif not included and lists_database(ignored):
        option, remedy = f"binlog-ignore-db={ignored}", f"Remove binlog-ignore-db={database} from"
    else:
        return
    raise LogMisconfiguredError(
        f"The server does not write changes to the database {database} to its binary log ({option}).",
        fix=f"{remedy} the server's options and restart it, or use polling.",
    )


def _check_write_is_logged(connection: Connection) -> None:
    """Reject ``binlog-do-db=a,b``, which MySQL interprets as the name of a single database.

    The server also reports ``a,b`` for two separate ``binlog-do-db`` options, so only a test write tells them apart.
    A concurrent write to another database can make the test pass wrongly. In that case, the periodic check in
    `pillarbox.cdc.verification` finds the missing events later. ``connection`` must be in autocommit mode.
    """
    file, size, included, _ = read_binlog_status(connection)
    if "," not in included:
        return
    if write_heartbeat(connection) and read_binlog_status(connection)[:2] == (file, size):
        raise LogMisconfiguredError(
            f"A write to the outbox did not reach the binary log (binlog-do-db={included}). "
            "The server reads a list with commas as the name of one database.",
            fix="Put a separate binlog-do-db line for each database in the server's options and restart it, "
            "or use polling.",
        )


def as_pymysql_engine(engine: Engine) -> Engine:
    """Return a PyMySQL engine that logs in like ``engine``. The log cannot be read through mysqlclient.

    Copying the URL is not enough, because it may not contain the password. That is the case with Django.
    """
    if engine.driver == "pymysql":
        return engine
    pymysql_engine = relay_engine(engine.url.set(drivername="mysql+pymysql"))

    @event.listens_for(pymysql_engine, "do_connect")
    def log_in(_dialect: object, record: ConnectionPoolEntry, _arguments: object, parameters: dict[str, Any]) -> None:
        credentials = resolve_credentials(engine, record)
        if isinstance(credentials, Mapping):
            parameters |= {name: credentials[name] for name in _LOGIN_ARGUMENTS if name in credentials}
            parameters |= {new: credentials[old] for old, new in _RENAMED_ARGUMENTS.items() if old in credentials}
            parameters |= {name: value for name, value in credentials.items() if name.startswith("ssl")}
        else:
            credentials.close()
            raise LogMisconfiguredError(
                "This engine creates its connections with a custom function that does not use PyMySQL.",
                fix="Give the relay a URL, or make that function use PyMySQL.",
            )
        # Interpret the TLS options in the way that mysqlclient does.
        parameters["ssl_mode"] = MYSQL_MODES[read_mysql_tls(parameters, engine.driver).mode]

    return pymysql_engine

"""The lock that lets only one process at a time create or migrate the tables.

PostgreSQL and MySQL use an advisory lock, and SQLite uses the database's write lock.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Final

from sqlalchemy import Connection, Engine, text
from sqlalchemy.exc import DBAPIError

from pillarbox.db.application.transaction_state import driver_of, is_autocommit
from pillarbox.db.connections.engines import BEGIN_OPTION
from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE, dialect_of
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.naming import Naming, naming_of, temporary_naming, with_table_prefix
from pillarbox.errors import ConfigError, MigrationLockedError

_ADVISORY_LOCK_NUMBER: Final = 0x70696C6C617262  # "pillarb" in ASCII
_POLL_INTERVAL: Final = 0.05

_TABLE_LOCK_TIMEOUT: Final = 0.8
"""How long one attempt to lock the tables may wait on PostgreSQL, and the pause between attempts, in seconds.

While an attempt waits, it blocks every new query on the tables. The value is below PostgreSQL's default
``deadlock_timeout`` of 1 second, so the attempt gives up before PostgreSQL aborts an application's transaction.
"""


class MigrationTarget:
    """The database, table prefix and schema to migrate.

    Attributes:
        database: An engine if the migration runs its own transaction, or a connection if it joins the caller's.
    """

    def __init__(self, database: Engine | Connection, table_prefix: str = "", schema: str = "") -> None:
        if isinstance(database, Connection) and not _can_join_transaction(database):
            database = database.engine
        self.database = with_table_prefix(database, table_prefix) if isinstance(database, Engine) else database
        self.naming = Naming(table_prefix) if table_prefix else naming_of(self.database)
        self.schema = schema
        if schema and dialect_of(self.database) is not POSTGRES:
            raise ConfigError(
                f"install() supports schema={schema!r} only on PostgreSQL.",
                fix="On MySQL and MariaDB a schema is a database, so pass its URL instead.",
            )


def _can_join_transaction(connection: Connection) -> bool:
    dialect = dialect_of(connection)
    return dialect.has_transactional_ddl and not (dialect is POSTGRES and is_autocommit(connection))


@contextmanager
def migration_lock(target: MigrationTarget, timeout: float, naming: Naming) -> Iterator[Connection]:
    """Acquire the migration lock for the table prefix in ``naming``, and yield a connection in a transaction.

    Raises:
        MigrationLockedError: Another process held the lock for ``timeout`` seconds (PB-009).
    """
    with ExitStack() as stack:
        if isinstance(target.database, Engine):
            connection, locks = stack.enter_context(target.database.connect()), _LOCK_IN_NEW_TRANSACTION
        else:
            connection, locks = target.database, _LOCK_IN_CALLERS_TRANSACTION
            stack.enter_context(temporary_naming(connection, target.naming))
        stack.enter_context(_without_schema_translation(connection))
        stack.enter_context(locks[dialect_of(connection)](connection, timeout, naming))
        stack.enter_context(_use_schema(connection, target.schema))
        yield connection


@contextmanager
def _without_schema_translation(connection: Connection) -> Iterator[None]:
    """Disable the connection's ``schema_translate_map``, because Pillarbox's other queries do not use it either."""
    translation = connection.get_execution_options().get("schema_translate_map")
    connection.execution_options(schema_translate_map=None)
    try:
        yield
    finally:
        connection.execution_options(schema_translate_map=translation)


def change_tables(connection: Connection, tables: Sequence[str], timeout: float, change: Callable[[], None]) -> None:
    """Run DDL on the tables. Wait for their locks in short attempts, because other sessions queue behind each attempt.

    PostgreSQL locks all tables first. On MySQL, each statement locks its own table, so ``change`` must be repeatable.

    Raises:
        MigrationLockedError: Other transactions used the tables for ``timeout`` seconds (PB-009).
    """

    def lock_all() -> None:
        with connection.begin_nested(), _local_setting(connection, "lock_timeout", f"{_TABLE_LOCK_TIMEOUT:g}s"):
            connection.execute(text(f"LOCK TABLE {', '.join(tables)} IN ACCESS EXCLUSIVE MODE"))

    if dialect_of(connection) is MYSQL:
        _retry_lock_conflicts(change, tables, timeout)
        return
    if dialect_of(connection) is POSTGRES and tables:
        _retry_lock_conflicts(lock_all, tables, timeout)
    change()


def _retry_lock_conflicts(attempt: Callable[[], None], tables: Sequence[str], timeout: float) -> None:
    deadline = time.monotonic() + timeout
    while True:
        try:
            return attempt()
        except DBAPIError as error:
            if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
                raise
            if time.monotonic() > deadline:
                raise _tables_in_use_error(f"the tables ({', '.join(tables)})", timeout) from error
        time.sleep(_TABLE_LOCK_TIMEOUT)


def _tables_in_use_error(tables: str, timeout: float) -> MigrationLockedError:
    return MigrationLockedError(
        f"Transactions that use {tables} have been open for more than {timeout:g} s.",
        fix="Run the command again when no long transaction is open.",
    )


def _migration_in_progress_error(timeout: float) -> MigrationLockedError:
    return MigrationLockedError(
        f"Another process has been creating or migrating the tables for more than {timeout:g} s."
    )


# PostgreSQL


@contextmanager
def _lock_postgres(connection: Connection, timeout: float, naming: Naming) -> Iterator[None]:
    # Under REPEATABLE READ, the snapshot would be too old to show the tables that the previous lock holder created.
    connection.execution_options(isolation_level="READ COMMITTED")
    with connection.begin():
        _poll_advisory_lock(connection, timeout, naming)
        yield


@contextmanager
def _lock_postgres_in_savepoint(connection: Connection, timeout: float, naming: Naming) -> Iterator[None]:
    with connection.begin_nested():  # A failed migration must not abort the caller's transaction.
        _poll_advisory_lock(connection, timeout, naming)
        yield


def _poll_advisory_lock(connection: Connection, timeout: float, naming: Naming) -> None:
    """Acquire the advisory lock by polling.

    A statement that blocked on the lock would keep its snapshot, and CREATE INDEX CONCURRENTLY in another session would
    have to wait for that snapshot.
    """
    deadline = time.monotonic() + timeout
    try_acquire = text(f"SELECT pg_try_advisory_xact_lock({naming.postgres_lock(_ADVISORY_LOCK_NUMBER)})")
    while not connection.execute(try_acquire).scalar_one():
        if time.monotonic() > deadline:
            raise _migration_in_progress_error(timeout)
        time.sleep(_POLL_INTERVAL)


def _use_schema(connection: Connection, schema: str) -> AbstractContextManager[None]:
    if not schema:
        return nullcontext()
    if connection.scalar(text("SELECT 1 FROM pg_namespace WHERE nspname = :schema"), {"schema": schema}) is None:
        raise ConfigError(f"There is no schema {schema!r}.", fix=f"Run `CREATE SCHEMA {schema}`, or correct the name.")
    return _local_setting(connection, "search_path", connection.dialect.identifier_preparer.quote_identifier(schema))


@contextmanager
def _local_setting(connection: Connection, name: str, value: str) -> Iterator[None]:
    """Change a setting only for this block, because the caller's transaction may continue afterwards.

    After an error, rolling back the savepoint restores the setting.
    """
    set_config = text("SELECT set_config(:name, :value, true)")
    previous = connection.exec_driver_sql(f"SHOW {name}").scalar_one()
    connection.execute(set_config, {"name": name, "value": value})
    yield
    connection.execute(set_config, {"name": name, "value": previous})


# MySQL


@contextmanager
def _lock_mysql(connection: Connection, timeout: float, naming: Naming) -> Iterator[None]:
    # This must be a session lock. DDL commits implicitly, which would release a lock held by the transaction.
    connection.execution_options(isolation_level="READ COMMITTED")
    lock_name, seconds = naming.mysql_lock("pillarbox."), max(1, round(timeout))
    with connection.begin():
        if connection.scalar(text(f"SELECT GET_LOCK({lock_name}, {seconds})")) != 1:
            raise _migration_in_progress_error(timeout)
        # By default, DDL waits up to a year for a table's lock, and blocks `add` meanwhile. 1 second is the minimum.
        # Also turn off sql_safe_updates, which rejects updates without a key in the WHERE clause.
        previous_lock_wait, previous_safe_updates = connection.exec_driver_sql(
            "SELECT @@lock_wait_timeout, @@sql_safe_updates"
        ).one()
        connection.exec_driver_sql("SET lock_wait_timeout = 1, sql_safe_updates = 0")
    try:
        with connection.begin():  # Migrations also write rows, which must commit before the lock is released.
            yield
    except DBAPIError as error:
        if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
            raise
        raise _tables_in_use_error("the tables", timeout) from error
    finally:
        with connection.begin():
            connection.exec_driver_sql(
                f"SET lock_wait_timeout = {previous_lock_wait}, sql_safe_updates = {previous_safe_updates}"
            )
            connection.execute(text(f"SELECT RELEASE_LOCK({lock_name})"))


# SQLite


@contextmanager
def _lock_sqlite(connection: Connection, timeout: float, naming: Naming) -> Iterator[None]:
    # The engine's "begin" listener would wait for the write lock with the wrong timeout. So begin without the lock
    # (DEFERRED), roll that transaction back, and begin again with this function's timeout.
    connection.execution_options(**{BEGIN_OPTION: "DEFERRED"})
    with connection.begin():
        if driver_of(connection).in_transaction(connection):
            connection.exec_driver_sql("ROLLBACK")
        with _begin_sqlite_if_needed(connection, timeout, naming):
            yield


@contextmanager
def _begin_sqlite_if_needed(connection: Connection, timeout: float, naming: Naming) -> Iterator[None]:
    """Begin explicitly, because Python's driver begins a transaction before INSERT but not before CREATE TABLE."""
    if not driver_of(connection).in_transaction(connection):
        previous_timeout = connection.exec_driver_sql("PRAGMA busy_timeout").scalar()
        connection.exec_driver_sql(f"PRAGMA busy_timeout = {int(timeout * 1000)}")
        try:
            connection.exec_driver_sql("BEGIN IMMEDIATE")
        except DBAPIError as error:
            if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
                raise
            raise _migration_in_progress_error(timeout) from error
        finally:
            connection.exec_driver_sql(f"PRAGMA busy_timeout = {previous_timeout}")
    yield


_LOCK_IN_NEW_TRANSACTION: Final = {POSTGRES: _lock_postgres, MYSQL: _lock_mysql, SQLITE: _lock_sqlite}
_LOCK_IN_CALLERS_TRANSACTION: Final = {POSTGRES: _lock_postgres_in_savepoint, SQLITE: _begin_sqlite_if_needed}

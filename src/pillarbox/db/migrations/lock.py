"""One process at a time creates or migrates tables, and everybody else waits for it as little as can be."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

from sqlalchemy import Connection, Engine, text
from sqlalchemy.exc import DBAPIError

from pillarbox.db.engines import BEGIN_OPTION
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.naming import Naming, naming_of, speaking, with_table_prefix
from pillarbox.db.transaction_state import driver_of, is_autocommit
from pillarbox.errors import ConfigError, MigrationLockedError

_LOCK: Final = 0x70696C6C617262  # "pillarb": the advisory lock's number, the same for every process of one outbox
_POLL: Final = 0.05
_PATIENCE: Final = 0.8
"""Seconds that table locks are waited for at a time. All who use the table wait behind that; and below PostgreSQL's
deadlock_timeout (1 s), no transaction of theirs is ended as a deadlock's victim."""


class Place:
    """Where the tables are, or are to be: a database, a prefix, a schema.

    ``is_ours``: the transaction is begun and ended here. Else it is the caller's, and stays open.
    """

    def __init__(self, database: Engine | Connection, table_prefix: str = "", schema: str = "") -> None:
        if isinstance(database, Connection) and _commits_ddl(database):
            database = database.engine
        self.is_ours = isinstance(database, Engine)
        self.database = with_table_prefix(database, table_prefix) if isinstance(database, Engine) else database
        self.naming = Naming(table_prefix) if table_prefix else naming_of(self.database)
        self.schema = schema
        if schema and self.database.dialect.name != "postgresql":
            raise ConfigError(
                f"install knows schemas on PostgreSQL only, not {schema!r}.",
                fix="On MySQL and MariaDB a schema is a database: install with its URL.",
            )


def _commits_ddl(connection: Connection) -> bool:
    """There is no transaction of the caller's for tables to be part of."""
    return connection.dialect.name in ("mysql", "mariadb") or (
        connection.dialect.name == "postgresql" and is_autocommit(connection)
    )


@contextmanager
def alone(place: Place, deadline: float, naming: Naming) -> Iterator[Connection]:
    """A connection in a transaction, beside which nobody else migrates the outbox with this ``naming``.

    Raises MigrationLockedError (PB-009) when others did so for ``deadline`` seconds.
    """
    if isinstance(place.database, Engine):
        with (
            place.database.connect() as connection,
            _without_schema_translation(connection),
            _OURS[connection.dialect.name](connection, deadline, naming),
            _in_schema(connection, place.schema),
        ):
            yield connection
        return
    connection = place.database
    with (
        speaking(connection, place.naming),
        _without_schema_translation(connection),
        _THEIRS[connection.dialect.name](connection, deadline, naming),
        _in_schema(connection, place.schema),
    ):
        yield connection


@contextmanager
def _without_schema_translation(connection: Connection) -> Iterator[None]:
    """Create the tables where writers and relays look for them: neither follows a ``schema_translate_map``."""
    translation = connection.get_execution_options().get("schema_translate_map")
    connection.execution_options(schema_translate_map=None)
    try:
        yield
    finally:
        connection.execution_options(schema_translate_map=translation)


def lock_tables(connection: Connection, tables: Sequence[str], deadline: float) -> None:
    """On PostgreSQL, lock the tables for ourselves, all or none, without letting others wait long behind our own wait.

    Raises MigrationLockedError (PB-009) when transactions use them for longer than ``deadline`` seconds. MySQL locks by itself.
    """
    if connection.dialect.name != "postgresql" or not tables:
        return
    end = time.monotonic() + deadline
    while True:
        try:
            with connection.begin_nested(), _setting(connection, "lock_timeout", f"{_PATIENCE:g}s"):
                connection.execute(text(f"LOCK TABLE {', '.join(tables)} IN ACCESS EXCLUSIVE MODE"))
            return
        except DBAPIError as error:
            if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
                raise
            if time.monotonic() > end:
                raise in_use(f"the tables ({', '.join(tables)})", deadline) from error
        time.sleep(_PATIENCE / 2)


def in_use(what: str, seconds: float) -> MigrationLockedError:
    """Others have had it for so long."""
    return MigrationLockedError(
        f"Transactions that use {what} have been open for more than {seconds:g} s.",
        fix="Run it again when no long transaction is open.",
    )


# PostgreSQL -----------------------------------------------------------------------------------------------------------


@contextmanager
def _on_postgresql(connection: Connection, deadline: float, naming: Naming) -> Iterator[None]:
    # READ COMMITTED: what the one before us created must be seen after the wait, not the snapshot from before it.
    connection.execution_options(isolation_level="READ COMMITTED")
    with connection.begin():
        connection.execute(text("SET LOCAL idle_in_transaction_session_timeout = 0"))  # while indexes are built beside
        _take_turn(connection, deadline, naming)
        yield


@contextmanager
def _within_postgresql(connection: Connection, deadline: float, naming: Naming) -> Iterator[None]:
    with connection.begin_nested():  # what fails here need not end the caller's transaction
        _take_turn(connection, deadline, naming)
        yield


def _take_turn(connection: Connection, deadline: float, naming: Naming) -> None:
    """Asked for again and again: a statement that waits has a snapshot, for which an index that is built concurrently
    waits, too."""
    end = time.monotonic() + deadline
    take = text(f"SELECT pg_try_advisory_xact_lock({naming.number(_LOCK)})")
    while not connection.execute(take).scalar_one():
        if time.monotonic() > end:
            raise _busy(deadline)
        time.sleep(_POLL)


def _in_schema(connection: Connection, schema: str) -> AbstractContextManager[None]:
    if not schema:
        return nullcontext()
    there = text("SELECT 1 FROM pg_namespace WHERE nspname = :schema")
    if connection.execute(there, {"schema": schema}).scalar() is None:
        raise ConfigError(f"There is no schema {schema!r}.", fix=f"CREATE SCHEMA {schema}, or correct the name.")
    return _setting(connection, "search_path", connection.dialect.identifier_preparer.quote_identifier(schema))


@contextmanager
def _setting(connection: Connection, name: str, value: str) -> Iterator[None]:
    """Until the end of the block: the transaction may be the caller's. After an error, the savepoint gives it back."""
    change = text("SELECT set_config(:name, :value, true)")
    before = connection.exec_driver_sql(f"SHOW {name}").scalar_one()
    connection.execute(change, {"name": name, "value": value})
    yield
    connection.execute(change, {"name": name, "value": before})


# MySQL and SQLite -----------------------------------------------------------------------------------------------------


@contextmanager
def _on_mysql(connection: Connection, deadline: float, naming: Naming) -> Iterator[None]:
    # The lock belongs to the session: DDL commits implicitly and would end any lock of the transaction.
    connection.execution_options(isolation_level="READ COMMITTED")
    name = naming.mysql_lock("pillarbox.")
    with connection.begin():
        wait = text(f"SELECT GET_LOCK({name}, {max(1, round(deadline))})")
        if connection.execute(wait).scalar() != 1:
            raise _busy(deadline)
        # The server's own patience with a transaction that uses a table is a year.
        before = connection.exec_driver_sql("SELECT @@lock_wait_timeout, @@sql_safe_updates").one()
        patience = min(before[0], max(1, round(deadline)))
        connection.exec_driver_sql(f"SET lock_wait_timeout = {patience}, sql_safe_updates = 0")
    try:
        with connection.begin():  # committed before the next one gets the lock: not everything here is DDL
            yield
    except DBAPIError as error:
        if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
            raise
        raise in_use("the tables", deadline) from error
    finally:
        with connection.begin():
            connection.exec_driver_sql(f"SET lock_wait_timeout = {before[0]}, sql_safe_updates = {before[1]}")
            connection.execute(text(f"SELECT RELEASE_LOCK({name})"))


@contextmanager
def _on_sqlite(connection: Connection, deadline: float, naming: Naming) -> Iterator[None]:
    # The write lock from the start. The engine's own listener may have begun, and must not wait there by its own time.
    connection.execution_options(**{BEGIN_OPTION: "DEFERRED"})
    with connection.begin():
        if driver_of(connection).in_transaction(connection):
            connection.exec_driver_sql("ROLLBACK")
        with _within_sqlite(connection, deadline, naming):
            yield


@contextmanager
def _within_sqlite(connection: Connection, deadline: float, _naming: Naming) -> Iterator[None]:
    """Python's driver begins before an INSERT, but not before a CREATE TABLE."""
    if not driver_of(connection).in_transaction(connection):
        waited = connection.exec_driver_sql("PRAGMA busy_timeout").scalar()
        connection.exec_driver_sql(f"PRAGMA busy_timeout = {int(deadline * 1000)}")
        try:
            connection.exec_driver_sql("BEGIN IMMEDIATE")
        except DBAPIError as error:
            if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
                raise
            raise _busy(deadline) from error
        finally:
            connection.exec_driver_sql(f"PRAGMA busy_timeout = {waited}")
    yield


def _busy(deadline: float) -> MigrationLockedError:
    return MigrationLockedError(
        f"Another process has been creating or migrating the tables for more than {deadline:g} s."
    )


_OURS: Final = {
    "postgresql": _on_postgresql,
    "mysql": _on_mysql,
    "mariadb": _on_mysql,
    "sqlite": _on_sqlite,
}
_THEIRS: Final = {"postgresql": _within_postgresql, "sqlite": _within_sqlite}

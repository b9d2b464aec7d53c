"""The connections on which effects are recorded.

The records must survive a rollback of the handler, so they need transactions of their own. They do not use the
application's pool: handlers that hold all of its connections would each wait for one more.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Callable, Hashable
from typing import Final, TypeVar

from sqlalchemy import Connection, Engine, event
from sqlalchemy.pool import ConnectionPoolEntry
from sqlalchemy.util.concurrency import await_only, in_greenlet

from pillarbox.db.application.borrowing import is_borrowing
from pillarbox.db.application.database_argument import ApplicationDatabase, call_if_function, database_of
from pillarbox.db.application.outer_transactions import OuterTransaction, find_outer_transaction
from pillarbox.db.connections.credentials import Database, url_of
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.pooler import leads_to_pooler
from pillarbox.db.connections.sharing import database_key
from pillarbox.db.connections.sqlite import is_in_memory
from pillarbox.db.connections.transactions import MAX_TRIES, Transactions
from pillarbox.db.dialects import POSTGRES, dialect_of
from pillarbox.db.urls import parse_url
from pillarbox.errors import ConfigError, DatabaseBusyError
from pillarbox.guards.handling.scope import separate_transaction
from pillarbox.support import test_mode

T = TypeVar("T")

POOL_SIZE: Final = 3
"""No connection is in use during an external call, so a few are enough for many handlers."""

_SQLITE_TRIES: Final = 2
"""Each try waits five seconds for the write lock, which the caller's own transaction would never release."""


class _Pool:
    """The connections of one process to one database. They are closed when no ``Effects`` object uses them."""

    def __init__(self, database: Database) -> None:
        engine = create_own_engine(database, pool_size=POOL_SIZE)
        self._transactions = self._prepare(engine)
        self._behind_pooler: Transactions | None = None  # Set until the server has shown whether it is needed.
        if dialect_of(engine) is POSTGRES:
            self._behind_pooler = self._prepare(create_own_engine(database, pool_size=1, overflow=POOL_SIZE - 1))

    def get_transactions(self) -> Transactions:
        """The first call connects. Behind a pooler in session mode, each idle connection would keep one of its pool."""
        behind_pooler = self._behind_pooler
        if behind_pooler and self._transactions.read(_disconnect_from_pooler):
            self._transactions = behind_pooler

        self._behind_pooler = None
        return self._transactions

    def _prepare(self, engine: Engine) -> Transactions:
        if test_mode.is_enabled():  # An idle connection would prevent the test from dropping its database.
            event.listen(engine, "checkin", _close_connection)

        weakref.finalize(self, _dispose_in_process, engine, os.getpid())
        return Transactions(engine, tries=MAX_TRIES if dialect_of(engine).has_server else _SQLITE_TRIES)


def _disconnect_from_pooler(connection: Connection) -> bool:
    """Return whether the connection leads to a pooler. If so, it is closed at the end of its transaction."""
    is_pooled = leads_to_pooler(connection)
    if is_pooled:
        connection.detach()
    return is_pooled


def _close_connection(_driver_connection: object, entry: ConnectionPoolEntry) -> None:
    entry.close()


def _dispose_in_process(engine: Engine, process_id: int) -> None:
    """Dispose of the engine. A forked process leaves the connections open, because they are its parent's sessions."""
    engine.dispose(close=os.getpid() == process_id)


_pools: Final = weakref.WeakValueDictionary[tuple[int, Hashable], _Pool]()


class EffectDatabase:
    """Runs transactions in the database that the argument names at that moment, which a test may have replaced."""

    def __init__(self, database: ApplicationDatabase) -> None:
        self._argument = database if callable(database) else database_of(database)
        self._pool: _Pool | None = None  # This reference keeps the pool open between transactions.

    def read(self, work: Callable[[Connection], T]) -> T:
        if in_greenlet():  # The caller is async, and its event loop must keep running.
            return await_only(asyncio.to_thread(self.read, work))
        return self._choose_transactions(self._resolve()).read(work)

    def write(self, work: Callable[[Connection], T]) -> T:
        if in_greenlet():
            return await_only(asyncio.to_thread(self.write, work))

        database = self._resolve()
        try:
            with separate_transaction():
                return self._choose_transactions(database).write(work)
        except DatabaseBusyError as error:
            if parse_url(url_of(database)).get_backend_name() != "sqlite":
                raise
            raise _single_writer_error() from error

    def _resolve(self) -> Database:
        return database_of(call_if_function(self._argument))

    def _choose_transactions(self, database: Database) -> Transactions | OuterTransaction:
        outer = find_outer_transaction(database)
        if outer is not None:
            return outer

        if isinstance(database, Engine) and is_borrowing(database):  # the connection of a Django test
            return Transactions(database)

        if isinstance(database, Engine) and is_in_memory(database.url):  # No other engine can see this database.
            _require_no_transaction(database)
            return Transactions(database.execution_options(schema_translate_map=None))

        key = (os.getpid(), database_key(database))
        pool = _pools.get(key)
        if pool is None:
            pool = _pools.setdefault(key, _Pool(database))
        self._pool = pool
        return pool.get_transactions()


def _require_no_transaction(engine: Engine) -> None:
    """Raise ConfigError if an in-memory database has an open transaction.

    Such a database has one connection, so committing a record would also commit the handler's writes.
    """
    with engine.connect() as connection:
        if getattr(connection.connection.driver_connection, "in_transaction", False):
            raise _single_writer_error()


def _single_writer_error() -> ConfigError:
    return ConfigError(
        "The effects database is locked, probably by the handler's transaction. SQLite allows only one writer.",
        fix="Give Effects a separate SQLite file (`pillarbox init --part inbox`), or use a handler without a"
        " transaction. In Django, add the file to DATABASES, migrate it, and pass its alias as `using`.",
    )

"""Keep a forked process from sharing a database connection, and therefore a transaction, with its parent.

The child replaces the connections that were in a pool, as in SQLAlchemy's recipe
(https://docs.sqlalchemy.org/en/20/core/pooling.html#using-connection-pools-with-multiprocessing-or-os-fork).
A connection that was checked out during the fork cannot be replaced, so `check_process` refuses it.

The listeners apply to every pool from the import on, because an application can fork before it adds its first event.
"""

from __future__ import annotations

import os
from typing import Final
from weakref import WeakSet

from sqlalchemy import Connection, Pool, event
from sqlalchemy.exc import DisconnectionError
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection

from pillarbox.db.connections.sqlite import is_in_memory
from pillarbox.db.dialects import SQLITE
from pillarbox.db.drivers.private_sqlalchemy import get_pool_entry
from pillarbox.errors import UsedAfterForkError

_PROCESS_KEY: Final = "pillarbox.process"  # in Connection.info
_IMPORTING_PROCESS: Final = os.getpid()  # It has opened the connections from before the import, which lack that key.
_SERVER_DRIVERS: Final = ("psycopg", "postgres", "pg8000", "mysql", "mariadb")  # Parts of their modules' names.

_pool_entries: Final = WeakSet[ConnectionPoolEntry]()
_inherited_connections: Final[list[object]] = []  # Garbage collection of one could end the parent's session.


def check_process(connection: Connection) -> None:
    """Raise UsedAfterForkError (PB-028) if another process opened this connection, and make the connection unusable."""
    opened_by = connection.info.get(_PROCESS_KEY, _IMPORTING_PROCESS)
    if opened_by == os.getpid() or is_in_memory(connection.engine.url):  # A child has its own copy of the memory.
        return
    if connection.dialect.name == SQLITE.name:  # Closing it would roll back the parent's transaction in the file.
        _forget_connection(get_pool_entry(connection))

    # Closing makes the server roll back, and gives the other processes an error. If the transaction stayed open, they
    # could commit the caller's writes. After a ROLLBACK, they would continue without their own earlier writes.
    connection.invalidate()
    raise UsedAfterForkError(f"The connection was opened by process {opened_by}, this is process {os.getpid()}.")


@event.listens_for(Pool, "connect")
def _record_process(_dbapi_connection: object, entry: ConnectionPoolEntry) -> None:
    entry.info[_PROCESS_KEY] = os.getpid()
    _pool_entries.add(entry)


@event.listens_for(Pool, "checkout")
def _replace_inherited(dbapi_connection: object, entry: ConnectionPoolEntry, proxy: PoolProxiedConnection) -> None:
    if entry.info.get(_PROCESS_KEY, _IMPORTING_PROCESS) != os.getpid() and _is_server_connection(dbapi_connection):
        _forget_connection(entry)
        proxy.dbapi_connection = None  # type: ignore[misc]
        raise DisconnectionError("Another process opened this connection.")  # The pool then connects again.


def _forget_idle_connections() -> None:
    """Take the parent's idle connections away from the pools of a forked process.

    This runs right after a fork, because ``pool_pre_ping`` and ``pool_recycle`` use a connection before its checkout.
    It does not replace the checkout listener. For example, uWSGI forks without calling Python's hooks.
    """
    for entry in _pool_entries:
        if not entry.in_use and _is_server_connection(entry.dbapi_connection):
            _forget_connection(entry)


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_forget_idle_connections)


def _forget_connection(entry: ConnectionPoolEntry) -> None:
    """Take a connection away from its pool without closing it."""
    _inherited_connections.append(entry.dbapi_connection)
    entry.dbapi_connection = None  # type: ignore[misc]


def _is_server_connection(dbapi_connection: object) -> bool:
    """Return whether a connection's class belongs to a PostgreSQL or MySQL driver."""
    # A pool does not reveal its dialect. Unlike type(), __class__ also works for a tracing library's proxy.
    modules = [cls.__module__.lower() for cls in dbapi_connection.__class__.__mro__]
    return any(driver in module for module in modules for driver in _SERVER_DRIVERS)

"""Support for PostgreSQL behind a transaction pooler, such as PgBouncer, RDS Proxy or Neon.

Behind such a pooler, each transaction may run in a different server session, which other clients use too. Pillarbox
therefore applies its settings to each transaction instead of the session, and does not prepare statements. The settings
come from the *startup options*: libpq's ``options`` parameter, such as ``-c lock_timeout=5s``.

A pooler is detected when ``pg_backend_pid()`` differs from the process ID that the driver received when it connected.
This test also matches a pooler in session mode, where the same precautions are unnecessary but harmless.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final
from uuid import uuid4

from sqlalchemy import Connection, Engine, event
from sqlalchemy.pool import ConnectionPoolEntry

from pillarbox.db.error_translation import connect_with_known_options

# Keys in Connection.info
_SETUP_SQL_KEY: Final = "pillarbox.settings"
_IS_POOLED_KEY: Final = "pillarbox.pooler"

_STARTUP_OPTION: Final = re.compile(r"(?:-c\s*|--)([\w.]+)=((?:\\.|\S)*)")
_SELECT_PID: Final = "SELECT pg_backend_pid()"

# asyncpg always prepares statements. These arguments disable its caches and give each statement a unique name,
# so that two clients in the same server session never use the same name.
_ASYNCPG_POOLER_ARGUMENTS: Final[Mapping[str, Any]] = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: f"pillarbox_{uuid4().hex}",
}


def support_poolers(engine: Engine, connect: Callable[..., Any] | None = None) -> None:
    """Make an engine detect a pooler on each new connection and adapt to it.

    Args:
        engine: A PostgreSQL engine.
        connect: Opens a connection. Defaults to the driver's ``connect``.
    """
    open_connection = partial(connect_with_known_options, engine.url, connect or engine.dialect.loaded_dbapi.connect)
    options_rejected = False

    @event.listens_for(engine, "do_connect")
    def do_connect(_dialect: object, record: ConnectionPoolEntry, args: Any, kwargs: Any) -> Any:
        nonlocal options_rejected
        options = kwargs.get("options", "")
        without_options = kwargs
        if options:
            without_options = {**kwargs, "options": _STARTUP_OPTION.sub("", options).strip()}

        try:
            if options_rejected:
                connection = open_connection(*args, **without_options)
            else:
                connection = open_connection(*args, **kwargs)
        except engine.dialect.loaded_dbapi.OperationalError as error:
            if options_rejected or not options or not _is_rejection_of_options(str(error)):
                raise

            connection = open_connection(*args, **without_options)
            options_rejected = True

        try:
            is_direct = not options_rejected and not is_pooled(connection)
        except BaseException:
            connection.close()
            raise

        record.info[_IS_POOLED_KEY] = not is_direct
        if is_direct:
            return connection

        apply_options_per_transaction(record, connection, options)
        if engine.dialect.driver != "asyncpg":
            return connection

        # asyncpg's statement caches are configured when it connects, so reconnect to disable them.
        connection.close()
        return open_connection(*args, **{**kwargs, **_ASYNCPG_POOLER_ARGUMENTS})

    @event.listens_for(engine, "begin")
    def apply_settings(connection: Connection) -> None:
        setup_sql = transaction_setup_sql(connection)
        if setup_sql and not connection.connection.dbapi_connection.autocommit:  # type: ignore[union-attr]
            connection.exec_driver_sql(setup_sql)


def apply_options_per_transaction(record: ConnectionPoolEntry, dbapi_connection: Any, options: str) -> None:
    """Apply startup options at the start of each transaction of a new connection, and disable prepared statements."""
    record.info[_SETUP_SQL_KEY] = _options_to_sql(options)
    driver_connection = getattr(dbapi_connection, "driver_connection", dbapi_connection)
    if hasattr(driver_connection, "prepare_threshold"):
        driver_connection.prepare_threshold = None


def transaction_setup_sql(connection: Connection) -> str:
    """Return the statement that must start each transaction, or an empty string if no statement is needed."""
    sql: str = connection.info.get(_SETUP_SQL_KEY, "")
    return sql


def disable_prepare_behind_pooler(connection: Connection) -> None:
    """Disable prepared statements on an application's connection to a pooler. Each connection is checked only once.

    psycopg prepares a statement after five executions and then runs it by name. In another server session, that name
    may belong to a different statement. If its parameter types match, that statement runs instead, without an error.
    """
    if connection.dialect.name != "postgresql" or connection.info.get(_IS_POOLED_KEY) is False:
        return

    driver_connection: Any = connection.connection.driver_connection
    if getattr(driver_connection, "prepare_threshold", None) is not None and leads_to_pooler(connection):
        driver_connection.prepare_threshold = None


def leads_to_pooler(connection: Connection) -> bool:
    """Return True if a PostgreSQL connection leads to a pooler, or if its driver cannot tell."""
    if _IS_POOLED_KEY not in connection.info:
        announced_pid = _get_announced_pid(connection.connection.driver_connection)
        actual_pid = connection.exec_driver_sql(_SELECT_PID).scalar_one()
        connection.info[_IS_POOLED_KEY] = actual_pid != announced_pid
    return bool(connection.info[_IS_POOLED_KEY])


def is_pooled(dbapi_connection: Any) -> bool:
    """Return True if a connection leads to a pooler. The connection must not be in a transaction."""
    was_autocommit = dbapi_connection.autocommit
    dbapi_connection.autocommit = True
    cursor = dbapi_connection.cursor()
    cursor.execute(_SELECT_PID)
    (actual_pid,) = cursor.fetchone()
    cursor.close()
    dbapi_connection.autocommit = was_autocommit

    driver_connection = getattr(dbapi_connection, "driver_connection", dbapi_connection)
    return bool(actual_pid != _get_announced_pid(driver_connection))


def _get_announced_pid(driver_connection: Any) -> int | None:
    """Return the server's process ID that the driver received when it connected, or None for an unknown driver."""
    if hasattr(driver_connection, "get_server_pid"):  # asyncpg
        return int(driver_connection.get_server_pid())
    if hasattr(driver_connection, "info"):
        return int(driver_connection.info.backend_pid)
    return None


def _is_rejection_of_options(message: str) -> bool:
    """Return True if the message means that PgBouncer, Neon or RDS Proxy rejected the startup options.

    >>> _is_rejection_of_options("FATAL: unsupported startup parameter: options")
    True
    >>> _is_rejection_of_options("ERROR: unsupported startup parameter in options: lock_timeout. Please use …")
    True
    >>> _is_rejection_of_options("Feature not supported: RDS Proxy currently doesn't support command-line options.")
    True
    >>> _is_rejection_of_options("FATAL: password authentication failed")
    False
    """
    return re.search("startup parameter|command-line options", message) is not None


def _options_to_sql(options: str) -> str:
    """Convert startup options to one statement whose settings last until the end of the transaction.

    >>> _options_to_sql(r"-c search_path=a\\ b --jit=off")
    "SELECT set_config('search_path', 'a b', true), set_config('jit', 'off', true)"
    """
    if not options:
        return ""

    settings = {}
    for name, value in _STARTUP_OPTION.findall(options):
        unescaped = re.sub(r"\\(.)", r"\1", value)
        settings[name] = unescaped.replace("'", "''")

    return "SELECT " + ", ".join(f"set_config('{name}', '{value}', true)" for name, value in settings.items())

"""PostgreSQL behind a pooler that gives each transaction another connection: PgBouncer, RDS Proxy, Neon.

Nothing may rest on the session there: the settings of a connection go into each transaction (SET would stay in a
session that other clients get next), and no statement is prepared. The server tells: its process is not the one that
the pooler has named. A pooler that keeps one connection for each client is told the same, which does no harm.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final
from uuid import uuid4

from sqlalchemy import Connection, Engine, event
from sqlalchemy.pool import ConnectionPoolEntry

_SETTINGS: Final = "pillarbox.settings"
_KNOWN: Final = "pillarbox.pooler"
_OPTION: Final = re.compile(r"(?:-c\s*|--)([\w.]+)=((?:\\.|\S)*)")

_ASYNCPG: Final[Mapping[str, Any]] = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: f"pillarbox_{uuid4().hex}",
}


def support_poolers(engine: Engine, connect: Callable[..., Any] | None = None) -> None:
    """Let the engine open its connections by ``connect`` (the driver's by default), through a pooler, too."""
    refused: list[bool] = []
    open_one = connect or engine.dialect.loaded_dbapi.connect

    @event.listens_for(engine, "do_connect")
    def do_connect(_dialect: object, record: ConnectionPoolEntry, arguments: Any, parameters: Any) -> Any:
        options = parameters.get("options", "")
        without = {**parameters, "options": _OPTION.sub("", options).strip()} if options else parameters
        try:
            made = open_one(*arguments, **(without if refused else parameters))
        except engine.dialect.loaded_dbapi.OperationalError as error:
            if refused or not options or not _refuses_options(str(error)):
                raise
            made = open_one(*arguments, **without)
            refused.append(True)
        record.info[_KNOWN] = True
        try:
            direct = not refused and not is_pooled(made)
        except BaseException:
            made.close()
            raise
        if direct:
            return made
        set_in_transactions(record, made, options)
        if engine.dialect.driver != "asyncpg":
            return made
        made.close()  # it prepares every statement: at least under names that no other client has
        return open_one(*arguments, **{**parameters, **_ASYNCPG})

    @event.listens_for(engine, "begin")
    def begin(connection: Connection) -> None:
        settings = transaction_setup_sql(connection)
        if settings and not connection.connection.dbapi_connection.autocommit:  # type: ignore[union-attr]
            connection.exec_driver_sql(settings)


def set_in_transactions(record: ConnectionPoolEntry, made: Any, options: str) -> None:
    """Let a new connection that has not got these options get them in each transaction, and prepare nothing."""
    record.info[_SETTINGS] = _for_a_transaction(options)
    driver = getattr(made, "driver_connection", made)
    if hasattr(driver, "prepare_threshold"):
        driver.prepare_threshold = None


def transaction_setup_sql(connection: Connection) -> str:
    """The statement that has to come first in each transaction; empty for a connection to the server itself."""
    found: str = connection.info.get(_SETTINGS, "")
    return found


def disable_prepare_behind_pooler(connection: Connection) -> None:
    """On a connection that the application's engine has opened, if there is a pooler; asks once for each.

    psycopg prepares what it has run five times, under names that mean another statement in another session: where the
    parameters fit, that one would run instead, and nobody would be told.
    """
    if connection.dialect.name != "postgresql" or _KNOWN in connection.info:
        return
    connection.info[_KNOWN] = True
    driver: Any = connection.connection.driver_connection
    if getattr(driver, "prepare_threshold", None) is not None:
        pid = connection.exec_driver_sql(_PROCESS).scalar_one()
        if pid != _named_process(driver):
            driver.prepare_threshold = None


def is_pooled(made: Any) -> bool:
    """Whether a new connection, as SQLAlchemy has it from the driver, leads to a pooler."""
    before, made.autocommit = made.autocommit, True
    cursor = made.cursor()
    cursor.execute(_PROCESS)
    (pid,) = cursor.fetchone()
    cursor.close()
    made.autocommit = before
    return bool(pid != _named_process(getattr(made, "driver_connection", made)))


_PROCESS: Final = "SELECT pg_backend_pid()"


def _named_process(driver: Any) -> int:
    """What the driver was told when it connected."""
    named: int = driver.get_server_pid() if hasattr(driver, "get_server_pid") else driver.info.backend_pid
    return named


def _refuses_options(text: str) -> bool:
    """Whether a connection was refused for its settings: in the words of PgBouncer, of Neon, and of RDS Proxy.

    >>> _refuses_options("FATAL: unsupported startup parameter: options")
    True
    >>> _refuses_options("ERROR: unsupported startup parameter in options: lock_timeout. Please use …")
    True
    >>> _refuses_options("FATAL: Feature not supported: RDS Proxy currently doesn't support command-line options.")
    True
    >>> _refuses_options("FATAL: password authentication failed")
    False
    """
    return re.search("startup parameter|command-line options", text) is not None


def _for_a_transaction(options: str) -> str:
    """``-c name=value …`` as one statement whose settings end with the transaction.

    >>> _for_a_transaction(r"-c search_path=a\\ b --jit=off")
    "SELECT set_config('search_path', 'a b', true), set_config('jit', 'off', true)"
    """
    if not options:
        return ""
    found = {name: re.sub(r"\\(.)", r"\1", value).replace("'", "''") for name, value in _OPTION.findall(options)}
    return "SELECT " + ", ".join(f"set_config('{name}', '{value}', true)" for name, value in found.items())

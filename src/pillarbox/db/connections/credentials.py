"""Open Pillarbox's own connections with the credentials of an application's engine.

A URL is not always enough. The password may be a short-lived token (RDS IAM, Azure AD) that a ``do_connect`` listener
supplies, certificates may be in ``connect_args``, and a ``creator`` function may open the connection. So the
application's engine is consulted again for each new connection.
"""

from __future__ import annotations

import inspect
import ssl
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from weakref import WeakSet

from sqlalchemy import URL, Engine, event
from sqlalchemy.exc import MissingGreenlet
from sqlalchemy.pool import ConnectionPoolEntry

from pillarbox.db.connections.pooler import apply_options_per_transaction
from pillarbox.db.drivers.private_pymysql import set_socket_timeouts
from pillarbox.db.drivers.private_sqlalchemy import call_creator, get_connect_arguments, get_connect_listeners
from pillarbox.errors import ConfigError

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine  # It is slow to import, and most processes do not need it.

Database: TypeAlias = "Engine | AsyncEngine | URL | str"
"""The types that an application can pass to specify a database."""

SYNC_EQUIVALENTS: Final = {
    "asyncpg": "postgresql+psycopg",
    "psycopg_async": "postgresql+psycopg",
    "aiomysql": "mysql+pymysql",
    "asyncmy": "mysql+pymysql",
    "aiosqlite": "sqlite",
}
_SSL_MODES: Final = {True: "verify-full", False: "disable"}
_engines_without_outside_pool: Final = WeakSet[Engine]()  # The check costs a connection, so it runs once.


def url_of(database: Database) -> URL | str:
    """Return the database's URL, including its password."""
    return database if isinstance(database, (str, URL)) else database.url


def for_sync_driver(url: URL) -> URL:
    """Convert the URL of an async driver to that of the equivalent synchronous driver.

    >>> from sqlalchemy import make_url
    >>> for_sync_driver(make_url("postgresql+asyncpg://db/shop?ssl=require"))
    postgresql+psycopg://db/shop?sslmode=require
    """
    driver = url.drivername.partition("+")[2]
    if driver not in SYNC_EQUIVALENTS:
        return url

    if driver == "asyncpg":
        address = {name: url.query[name] for name in ("host", "port") if name in url.query}
        url = url.set(query=address | _convert_asyncpg_tls_options(url.query))
    return url.set(drivername=SYNC_EQUIVALENTS[driver])


def copy_credentials(engine: Engine, application_engine: Engine | AsyncEngine, overrides: Mapping[str, Any]) -> None:
    """Make ``engine`` open each connection with the current connect arguments of the application's engine.

    Args:
        engine: Pillarbox's engine.
        application_engine: The engine to take the connect arguments from.
        overrides: Pillarbox's own connect arguments, which take precedence.

    Raises:
        ConfigError: The application's engine has an ``async_creator`` (PB-001).
    """
    source_engine: Engine = getattr(application_engine, "sync_engine", application_engine)  # type: ignore[arg-type]
    if source_engine.dialect.is_async and get_connect_arguments(source_engine) is None:
        raise ConfigError(
            "This AsyncEngine connects with an async_creator, which only async code can call.",
            fix="Create the engine from a URL instead. For Cloud SQL, use the address of the Cloud SQL Auth Proxy.",
        )

    @event.listens_for(engine, "do_connect")
    def do_connect(_dialect: object, record: ConnectionPoolEntry, _args: Any, kwargs: dict[str, Any]) -> Any:
        try:
            resolved = resolve_credentials(source_engine, record)
        except MissingGreenlet as error:
            raise ConfigError(
                "The AsyncEngine has a do_connect listener that awaits, which Pillarbox's own connections cannot run.",
                fix="Fetch the password with a synchronous call, or read one that a background task keeps up to date.",
            ) from error

        if not isinstance(resolved, Mapping):  # It is an open connection, not connect arguments.
            if source_engine not in _engines_without_outside_pool:
                _close_or_refuse(resolved)
                _engines_without_outside_pool.add(source_engine)
                resolved = resolve_credentials(source_engine, record)

            _configure_open_connection(resolved, engine.dialect.driver, record, overrides)
            return resolved

        inherited = resolved
        if source_engine.dialect.driver == "asyncpg":
            inherited = _convert_asyncpg_arguments(resolved)
        elif source_engine.dialect.is_async and resolved.get("cursor_factory"):
            raise ConfigError(
                "The AsyncEngine has an async cursor_factory, which Pillarbox's own connections cannot use.",
                fix='Remove it. To avoid prepared statements, pass connect_args={"prepare_threshold": None}.',
            )

        option_texts = (inherited.get("options"), kwargs.get("options"))
        options = " ".join(text for text in option_texts if text)
        for name, value in inherited.items():
            if name not in overrides:
                kwargs[name] = value
        if options:
            kwargs["options"] = options

        return None  # SQLAlchemy then opens the connection, with the updated kwargs.


def resolve_credentials(engine: Engine, record: ConnectionPoolEntry) -> Any:
    """Run the engine's ``do_connect`` listeners, and return the connect arguments that differ from those in its URL.

    If a listener or a ``creator`` opens the connection itself, return that driver connection instead.
    """
    arguments = get_connect_arguments(engine)
    if arguments is None:
        return call_creator(engine, record)

    args, kwargs = arguments
    for listener in get_connect_listeners(engine.dialect):
        connection = listener(engine.dialect, record, args, kwargs)
        if connection is not None:
            return connection

    return _omit_url_arguments(engine, kwargs)


def read_fixed_arguments(database: Database) -> dict[str, Any] | None:
    """Return the connect arguments that are not in the URL, or None if a listener or a ``creator`` can change them."""
    if isinstance(database, (str, URL)):
        return {}

    engine = database if isinstance(database, Engine) else database.sync_engine
    arguments = get_connect_arguments(engine)
    if arguments is None or get_connect_listeners(engine.dialect):
        return None

    _, kwargs = arguments
    return _omit_url_arguments(engine, kwargs)


def _omit_url_arguments(engine: Engine, kwargs: Mapping[str, Any]) -> dict[str, Any]:
    _, from_url = engine.dialect.create_connect_args(engine.url)
    return {name: value for name, value in kwargs.items() if name not in from_url or from_url[name] != value}


def _close_or_refuse(connection: Any) -> None:
    """Close a connection that is still unchanged. Raise ConfigError if that has only returned it to a pool."""
    connection.close()
    with suppress(Exception):  # A pool's proxy may raise anything once it has returned its connection.
        if connection.closed if hasattr(connection, "closed") else not connection.open:  # MySQL's drivers have `open`.
            return

    raise ConfigError(
        "The engine takes its connections from a pool outside SQLAlchemy, so close() does not end them. Your"
        " application would get Pillarbox's connections back, with autocommit and Pillarbox's timeouts.",
        fix="Use SQLAlchemy's own pool: create the engine from a URL, or let its creator open a new connection.",
    )


def _configure_open_connection(
    connection: Any, driver: str, record: ConnectionPoolEntry, connect_args: Mapping[str, Any]
) -> None:
    """Apply Pillarbox's connect arguments, as far as possible, to a connection that the application opened."""
    if "options" in connect_args:  # PostgreSQL
        apply_options_per_transaction(record, connection, connect_args["options"])
        if driver == "psycopg":
            from pillarbox.db.drivers import private_psycopg  # psycopg is an optional dependency.

            private_psycopg.add_timeout(connection, connect_args["tcp_user_timeout"] / 1_000 + 1)

        return

    set_socket_timeouts(connection, read=connect_args["read_timeout"], write=connect_args["write_timeout"])
    with connection.cursor() as cursor:
        cursor.execute(connect_args["init_command"])


def _convert_asyncpg_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    converted = {name: arguments[name] for name in ("host", "port", "user", "password") if name in arguments}
    if isinstance(converted.get("host"), list | tuple):
        raise ConfigError(
            "The AsyncEngine has a list of hosts, which Pillarbox's own connections cannot use.",
            fix="Put one host name that always leads to the primary in the engine's URL.",
        )

    if callable(converted.get("password")):
        converted["password"] = converted["password"]()
    if inspect.isawaitable(converted.get("password")):
        if inspect.iscoroutine(converted["password"]):
            converted["password"].close()  # Python would otherwise warn that it was never awaited.
        raise ConfigError(
            "The AsyncEngine gets its password from an async function, which Pillarbox's own connections cannot call.",
            fix="Define that function with `def` and return the password itself, or set it in a do_connect listener.",
        )

    if "database" in arguments:
        converted["dbname"] = arguments["database"]

    if settings := arguments.get("server_settings"):
        options = []
        for name, value in settings.items():
            escaped = str(value).replace(" ", "\\ ")
            options.append(f"-c {name}={escaped}")
        converted["options"] = " ".join(options)

    return converted | _convert_asyncpg_tls_options(arguments)


def _convert_asyncpg_tls_options(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Convert asyncpg's TLS options to libpq's. Keep unknown ones, so they cause an error and are not ignored."""
    if isinstance(arguments.get("ssl"), ssl.SSLContext):
        raise ConfigError(
            "The AsyncEngine has an SSLContext. Pillarbox's own connections use psycopg, which does not accept one.",
            fix='Pass ssl="verify-full" instead, and put the path of the CA file in the variable PGSSLROOTCERT.',
        )
    if "dsn" in arguments:
        raise ConfigError(
            "The AsyncEngine has a dsn, which Pillarbox's own connections cannot use.",
            fix="Remove the dsn, and put the address and the credentials in the engine's URL.",
        )

    prefixes = ("ssl", "tls", "channel_binding", "gssencmode")
    options = {name: value for name, value in arguments.items() if name.startswith(prefixes) and value is not None}
    mode = options.pop("ssl", None)
    if mode is not None:
        mode = _SSL_MODES.get(mode, mode)
        if options.setdefault("sslmode", mode) != mode:
            raise ConfigError("The database's options ssl and sslmode differ.", fix="Remove one of them.")

    if str(arguments.get("direct_tls")).lower() in ("true", "1"):
        options["sslnegotiation"] = "direct"

    return options

"""Create the engine of a consumer that was given a database URL.

Handlers run arbitrary queries. So this engine, unlike the relay's, has no statement timeout and does not restrict
query plans. The consumer adds the timeouts of ``network_timeouts``, as it does for an application's engine.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from sqlalchemy import URL, Engine, create_engine
from sqlalchemy.exc import ArgumentError
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from pillarbox.db.connections.credentials import SYNC_EQUIVALENTS, Database, url_of
from pillarbox.db.connections.drivers import with_default_driver
from pillarbox.db.connections.pooler import support_poolers
from pillarbox.db.connections.sqlite import sqlite_engine, use_explicit_begin
from pillarbox.db.connections.tls import enforce_tls
from pillarbox.db.error_translation import translate_error

E = TypeVar("E", Engine, AsyncEngine)

_ASYNC_MYSQL_ARGS: Final = {"charset": "utf8mb4"}
_MYSQL_ARGS: Final = {**_ASYNC_MYSQL_ARGS, "read_timeout": 300, "write_timeout": 60}
# By default, the driver uses the database's encoding, such as LATIN1, and fails on text that it cannot encode.
# With UTF-8, the driver can send any text, and the server rejects the characters that it cannot store.
_LIBPQ_ARGS: Final = {"client_encoding": "utf8"}
_CONNECT_ARGS: Final[Mapping[str, Mapping[str, Any]]] = {
    "pymysql": _MYSQL_ARGS,
    "mysqldb": _MYSQL_ARGS,
    "psycopg": _LIBPQ_ARGS,
    "psycopg2": _LIBPQ_ARGS,
    "psycopg_async": _LIBPQ_ARGS,
    "aiomysql": _ASYNC_MYSQL_ARGS,
    "asyncmy": _ASYNC_MYSQL_ARGS,
}


def consumer_engine(url: str) -> Engine:
    """Create an engine without connecting.

    A URL without a driver uses PyMySQL or psycopg.

    Raises:
        InvalidUrlError: The URL is invalid (PB-002).
        MissingDependencyError: The driver is not installed (PB-003).
    """
    return _create(url, partial(sqlite_engine, pool_size=4), create_engine)


def consumer_async_engine(url: str) -> AsyncEngine:
    """Create the async equivalent of ``consumer_engine``."""

    def create_sqlite(parsed_url: URL) -> AsyncEngine:
        engine = create_async_engine(parsed_url, connect_args={"timeout": 5.0})
        use_explicit_begin(engine.sync_engine)
        return engine

    return _create(url, create_sqlite, create_async_engine)


def _create(url: str, create_sqlite: Callable[[URL], E], create: Callable[..., E]) -> E:
    parsed = with_default_driver(url)
    try:
        if parsed.get_backend_name() == "sqlite":
            return create_sqlite(parsed)

        defaults = _CONNECT_ARGS.get(parsed.get_driver_name(), {})
        connect_args = {name: value for name, value in defaults.items() if name not in parsed.query}
        engine = create(parsed, connect_args=connect_args)
    except (ArgumentError, ImportError) as error:
        raise translate_error(error, url) from error

    sync_engine = engine if isinstance(engine, Engine) else engine.sync_engine
    enforce_tls(sync_engine)
    if parsed.get_backend_name() == "postgresql":
        support_poolers(sync_engine)

    return engine


def is_async_url(url: str) -> bool:
    """Return whether a URL specifies an async driver.

    >>> is_async_url("postgresql+asyncpg://db/stock"), is_async_url("postgresql://db/stock")
    (True, False)
    """
    scheme, _, _ = url.partition("://")
    _, _, driver = scheme.partition("+")
    return driver in SYNC_EQUIVALENTS


def is_async_database(database: Database) -> bool:
    return isinstance(database, AsyncEngine) or is_async_url(str(url_of(database)))

"""An engine for a consumer that was given a URL."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final, TypeVar

from sqlalchemy import URL, Engine, create_engine
from sqlalchemy.exc import ArgumentError
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from pillarbox.db.engines import sqlite_engine, use_explicit_begin
from pillarbox.db.errors import parse_url, translate_error
from pillarbox.db.pooler import support_poolers
from pillarbox.db.tls import enforce_tls

E = TypeVar("E", Engine, AsyncEngine)

# Handlers may take their time and need every plan, so unlike the relay's engine this one sets no statement time-outs
# and pins no plans. What it bounds is connecting, and silence on the wire.
_CONNECT_SECONDS: Final = 10
_MYSQL: Final = {"connect_timeout": _CONNECT_SECONDS, "read_timeout": 300, "write_timeout": 60, "charset": "utf8mb4"}
_POSTGRES: Final = {
    "connect_timeout": _CONNECT_SECONDS,
    "client_encoding": "utf8",  # what the database's encoding lacks is then an error of the statement, as others are
    "keepalives_idle": 30,
    "keepalives_interval": 10,
    "keepalives_count": 3,
    "tcp_user_timeout": 60_000,
}
_ARGUMENTS: Final[Mapping[str, Mapping[str, Any]]] = MappingProxyType(
    {
        "pymysql": _MYSQL,
        "mysqldb": _MYSQL,
        "psycopg": _POSTGRES,
        "psycopg2": _POSTGRES,
        "psycopg_async": _POSTGRES,
        "asyncpg": {"timeout": _CONNECT_SECONDS},
        "aiomysql": {"connect_timeout": _CONNECT_SECONDS, "charset": "utf8mb4"},
        "asyncmy": {"connect_timeout": _CONNECT_SECONDS, "charset": "utf8mb4"},
    }
)
_ASYNC_DRIVERS: Final = frozenset({"asyncpg", "psycopg_async", "aiomysql", "asyncmy", "aiosqlite"})
_DRIVERS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "mysql": "mysql+pymysql",
        "mariadb": "mariadb+pymysql",
        "postgresql": "postgresql+psycopg",
        "postgres": "postgresql+psycopg",
    }
)


def consumer_engine(url: str, *, connections: int = 1) -> Engine:
    """A small pool for one consumer: ``connections`` of its own, and one to spare for the handlers' use.

    A URL without driver means PyMySQL or psycopg. Connects to nothing yet. Raises InvalidUrlError (PB-002) and MissingDependencyError
    (PB-003).

    >>> consumer_engine("sqlite:///stock.db").dialect.name
    'sqlite'
    """

    def for_sqlite(parsed: URL) -> Engine:
        return sqlite_engine(parsed, pool_size=max(4, connections + 1))

    return _made(url, for_sqlite, create_engine, connections)


def consumer_async_engine(url: str, *, connections: int = 1) -> AsyncEngine:
    """The same for the URL of an async driver.

    >>> consumer_async_engine("sqlite+aiosqlite:///stock.db").dialect.driver
    'aiosqlite'
    """

    def for_sqlite(parsed: URL) -> AsyncEngine:
        engine = create_async_engine(parsed, connect_args={"timeout": 5.0})
        use_explicit_begin(engine.sync_engine)
        return engine

    return _made(url, for_sqlite, create_async_engine, connections)


def _made(url: str, for_sqlite: Callable[[URL], E], create: Callable[..., E], connections: int) -> E:
    parsed = parse_url(url)
    try:
        parsed = parsed.set(drivername=_DRIVERS.get(parsed.drivername, parsed.drivername))
        if parsed.get_backend_name() == "sqlite":
            return for_sqlite(parsed)
        arguments = _ARGUMENTS.get(parsed.get_driver_name(), {})
        own = {name: value for name, value in arguments.items() if name not in parsed.query}
        pool = {"pool_size": connections, "max_overflow": 1, "pool_timeout": 10, "pool_recycle": 280}
        engine = create(parsed, connect_args=own, **pool)
    except (ArgumentError, ImportError) as error:
        raise translate_error(error, url) from error
    sync_engine = engine if isinstance(engine, Engine) else engine.sync_engine
    enforce_tls(sync_engine)
    if parsed.get_backend_name() == "postgresql":
        support_poolers(sync_engine)
    return engine


def is_async_url(url: str) -> bool:
    """Whether a URL names an async driver.

    >>> is_async_url("postgresql+asyncpg://db/stock"), is_async_url("postgresql://db/stock")
    (True, False)
    """
    return url.partition("://")[0].partition("+")[2] in _ASYNC_DRIVERS

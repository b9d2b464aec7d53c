"""Create engines for SQLite, and make their transactions work like those of a server."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Final

from sqlalchemy import URL, Connection, Engine, event, exc
from sqlalchemy.pool import ConnectionPoolEntry

from pillarbox.db.connections.drivers import create_plain_engine, with_sync_driver
from pillarbox.db.connections.execution_options import BEGIN_OPTION
from pillarbox.db.urls import require_sqlite_file

_SQLITE_BUSY_OR_LOCKED: Final = (5, 6)


def sqlite_engine(url: str | URL, *, begin: str = "IMMEDIATE", busy_timeout: float = 5.0, pool_size: int = 4) -> Engine:
    """Create a SQLite engine with reliable transactions and write-ahead logging.

    By default, Python's ``sqlite3`` module begins a transaction only before the first write, which breaks savepoints
    and transactional DDL. This engine sends BEGIN when SQLAlchemy begins a transaction.

    Args:
        url: The database URL, such as ``sqlite:///shop.db``.
        begin: ``"IMMEDIATE"`` (the default), ``"DEFERRED"`` or ``"EXCLUSIVE"``. IMMEDIATE takes the write lock when the
            transaction begins. With DEFERRED, a transaction that reads and then writes fails with "database is locked"
            if another one wrote in between. A read-only connection can override the mode with
            ``execution_options(pillarbox_begin="DEFERRED")``.
        busy_timeout: How long to wait for the write lock, in seconds. Defaults to 5.
        pool_size: The maximum number of connections to a database file. Defaults to 4.

    Returns:
        A SQLAlchemy engine.

    Raises:
        InvalidUrlError: The URL cannot be used (PB-002).
        ValueError: ``begin`` is not one of the three modes.

    Example:
        >>> from pillarbox import Event, Outbox, install
        >>> engine = sqlite_engine("sqlite://")
        >>> _ = install(engine)
        >>> with engine.begin() as connection:
        ...     _ = Outbox().add(connection, Event({"total": 42}, type="order.created"), to="orders")
    """
    parsed = with_sync_driver(url)
    connect_args = {}
    if "timeout" not in parsed.query:
        connect_args["timeout"] = busy_timeout

    pool_options = {}
    if not is_in_memory(parsed):
        pool_options = {"pool_size": pool_size, "max_overflow": 0, "pool_timeout": 20}

    engine = create_plain_engine(parsed, connect_args=connect_args, **pool_options)
    use_explicit_begin(engine, begin=begin)
    return engine


def use_explicit_begin(engine: Engine, *, begin: str = "IMMEDIATE") -> None:
    """Make an existing SQLite engine behave like one from `sqlite_engine`.

    Call this before the engine opens its first connection.

    Args:
        engine: A SQLite engine. For aiosqlite, pass ``async_engine.sync_engine``.
        begin: ``"IMMEDIATE"`` (the default), ``"DEFERRED"`` or ``"EXCLUSIVE"``. See `sqlite_engine`.

    Raises:
        ValueError: ``begin`` is not one of the three modes.

    Example:
        >>> from sqlalchemy import create_engine
        >>> engine = create_engine("sqlite://")
        >>> use_explicit_begin(engine)
        >>> with engine.begin() as connection:
        ...     connection.connection.driver_connection.in_transaction
        True
    """
    if begin not in {"IMMEDIATE", "DEFERRED", "EXCLUSIVE"}:
        raise ValueError(f"begin must be IMMEDIATE, DEFERRED or EXCLUSIVE, got {begin!r}")

    @event.listens_for(engine, "connect")
    def configure(dbapi_connection: Any, _record: ConnectionPoolEntry) -> None:
        dbapi_connection.isolation_level = None  # Stop the driver from beginning transactions by itself.
        enable_wal(dbapi_connection)

    @event.listens_for(engine, "begin")
    def send_begin(connection: Connection) -> None:
        mode = connection.get_execution_options().get(BEGIN_OPTION, begin)
        connection.exec_driver_sql(f"BEGIN {mode}")


def follow_sqlite_file(engine: Engine) -> None:
    """Make a SQLite engine use the file that now has its path, and raise TablesMissingError (PB-006) if there is none.

    An open connection would keep reading a deleted file, and a new one would create an empty file.
    """
    path = engine.url.database
    if engine.dialect.name != "sqlite" or not path or path.startswith("file:"):
        return

    require_sqlite_file(engine.url)
    event.listen(engine, "do_connect", lambda *_arguments: require_sqlite_file(engine.url))

    @event.listens_for(engine, "checkout")
    def reconnect_if_replaced(_connection: object, record: ConnectionPoolEntry, _proxy: object) -> None:
        require_sqlite_file(engine.url)
        inode = Path(path).stat().st_ino
        if record.info.setdefault("pillarbox_inode", inode) != inode:
            raise exc.DisconnectionError("the SQLite file was replaced")


def is_in_memory(url: URL) -> bool:
    """Return whether the URL names an in-memory SQLite database."""
    if url.get_backend_name() != "sqlite":
        return False
    if not url.database or url.database == ":memory:":
        return True
    return url.query.get("mode") == "memory" or "mode=memory" in url.database


def enable_wal(dbapi_connection: Any) -> None:
    """Turn on write-ahead logging for a SQLite connection, waiting at most 5 seconds for the lock."""
    # This retries because SQLite ignores the busy timeout when two processes change the journal mode at once.
    deadline = time.monotonic() + 5
    cursor = dbapi_connection.cursor()
    try:
        while True:
            try:
                cursor.execute("PRAGMA journal_mode=WAL")
                return
            except Exception as error:
                is_busy = getattr(error, "sqlite_errorcode", 0) & 0xFF in _SQLITE_BUSY_OR_LOCKED
                if not is_busy or time.monotonic() > deadline:
                    raise

            time.sleep(0.02)
    finally:
        cursor.close()

"""Engines: the relay's own pool with deadlines on everything, and SQLite with transactions that are what they say.

Isolation is READ COMMITTED: REPEATABLE READ on MySQL takes gap locks, which block business inserts.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import Connection, Engine, create_engine, event, exc
from sqlalchemy.engine import URL
from sqlalchemy.pool import ConnectionPoolEntry

from pillarbox.db.credentials import Database, copy_credentials, for_sync_driver, url_of
from pillarbox.db.errors import mask_database_url, missing_driver, parse_url, translate_error
from pillarbox.db.naming import set_table_prefix
from pillarbox.db.pooler import support_poolers
from pillarbox.db.tls import enforce_tls
from pillarbox.errors import InvalidUrlError

__all__ = ["Timeouts", "relay_engine", "sqlite_engine", "translate_error", "use_explicit_begin"]

BEGIN_OPTION: Final = "pillarbox_begin"
"""Execution option of a connection to a :func:`sqlite_engine`: DEFERRED for one that only reads."""

MYSQL_IDLE_MARGIN: Final = 10
"""Seconds beyond the longest statement for which a session on MySQL may be silent: more than a third of the usual
lease, after which each relay speaks again."""

_DRIVERS: Final = {
    "mysql": "mysql+pymysql",
    "mariadb": "mariadb+pymysql",
    "postgresql": "postgresql+psycopg",
    "postgres": "postgresql+psycopg",
}
_SYNC_DRIVERS: Final = frozenset({"pymysql", "mysqldb", "psycopg", "psycopg2", "pysqlite", "sqlite"})

# A queue's statistics lie: a table analysed while it was empty looks empty with a million rows in it. Each of our
# statements has one right plan, an ordered index range or index look-ups by key, so the other ways are shut.
_POSTGRES_PLANS: Final = (
    "enable_seqscan=off",
    "enable_bitmapscan=off",
    "enable_hashjoin=off",
    "enable_mergejoin=off",
    "enable_sort=off",
    "jit=off",
)

_MERGED: Final = ("options", "prepare_threshold")
"""Arguments that are made from what the URL says, and win over its text."""


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Seconds. ``statement`` bounds each answer of the server, and its own patience with a client that is silent while
    it holds locks; keep it well below the lease."""

    connect: int = 5
    statement: int = 20
    lock: int = 5


def relay_engine(
    database: Database, *, pool_size: int = 4, timeouts: Timeouts | None = None, table_prefix: str = ""
) -> Engine:
    """An engine for the relay, the consumer's inbox and the commands: READ COMMITTED, UTC, a deadline on every call.

    It opens nothing yet. A URL without driver, or with an async one, means PyMySQL or psycopg. Of an engine it takes
    how that logs in, and neither its pool nor its settings. ``table_prefix`` is that of the one outbox that it serves.
    Raises InvalidUrlError (PB-002), MissingDependencyError (PB-003), InvalidTablePrefixError (PB-033).

    >>> relay_engine("sqlite:///outbox.db").dialect.name
    'sqlite'
    """
    engine = _relay_engine(database, pool_size, timeouts or Timeouts())
    set_table_prefix(engine, table_prefix)
    return engine


def _relay_engine(database: Database, pool_size: int, limits: Timeouts) -> Engine:
    parsed = _with_driver(url_of(database))
    if parsed.get_backend_name() == "sqlite":
        if not parsed.database or parsed.database == ":memory:" or parsed.query.get("mode") == "memory":
            raise InvalidUrlError(
                f"A relay cannot share the in-memory database {mask_database_url(parsed)}.",
                fix="Use a file: sqlite:///outbox.db.",
            )
        return sqlite_engine(parsed, busy_timeout=limits.lock, pool_size=pool_size)
    arguments = (
        _mysql_arguments(limits)
        if parsed.get_backend_name() in {"mysql", "mariadb"}
        else _postgres_arguments(parsed, limits)
    )
    own = {name: value for name, value in arguments.items() if name not in parsed.query or name in _MERGED}
    engine = _create(
        parsed,
        isolation_level="READ COMMITTED",
        hide_parameters=True,  # error texts end up in logs; what people wrote into events does not belong there
        pool_size=pool_size,
        max_overflow=0,
        pool_timeout=limits.statement,
        # Below the idle limits of common load balancers and NAT gateways, and of our own sessions.
        pool_recycle=280 if parsed.get_backend_name() == "postgresql" else limits.statement,
        connect_args=own,
    )
    if not isinstance(database, (str, URL)):
        copy_credentials(engine, database, own)  # before the listener that connects
    enforce_tls(engine)
    if parsed.get_backend_name() == "postgresql":
        support_poolers(engine, _with_limited_answers(limits.statement + 1) if engine.driver == "psycopg" else None)
    return engine


def sqlite_engine(url: str | URL, *, begin: str = "IMMEDIATE", busy_timeout: float = 5.0, pool_size: int = 4) -> Engine:
    """An engine for SQLite whose transactions begin when SQLAlchemy says so, SAVEPOINT and DDL included; WAL is on.

    ``begin`` IMMEDIATE takes the write lock at once and waits up to ``busy_timeout`` seconds for it: with DEFERRED, a
    transaction that reads first and writes later fails with "database is locked" once another one wrote meanwhile.
    A connection that only reads may say ``execution_options(pillarbox_begin="DEFERRED")``.

    >>> from sqlalchemy import text
    >>> with sqlite_engine("sqlite://").begin() as connection:
    ...     connection.execute(text("SELECT 1")).scalar_one()
    1
    """
    parsed = _with_driver(url)
    on_disk = bool(parsed.database) and parsed.database != ":memory:" and parsed.query.get("mode") != "memory"
    engine = _create(
        parsed,
        connect_args={} if "timeout" in parsed.query else {"timeout": busy_timeout},
        **({"pool_size": pool_size, "max_overflow": 0, "pool_timeout": 20} if on_disk else {}),
    )
    use_explicit_begin(engine, begin=begin)
    return engine


def use_explicit_begin(engine: Engine, *, begin: str = "IMMEDIATE") -> None:
    """Give an existing SQLite engine the same behaviour; for aiosqlite pass ``async_engine.sync_engine``."""
    if begin not in {"IMMEDIATE", "DEFERRED", "EXCLUSIVE"}:
        raise ValueError(f"begin must be IMMEDIATE, DEFERRED or EXCLUSIVE, got {begin!r}")

    @event.listens_for(engine, "connect")
    def set_up(dbapi_connection: Any, record: ConnectionPoolEntry) -> None:
        # The driver would begin on its own, before INSERT but not before SAVEPOINT or SELECT.
        dbapi_connection.isolation_level = None
        _switch_to_wal(dbapi_connection)

    @event.listens_for(engine, "begin")
    def start(connection: Connection) -> None:
        connection.exec_driver_sql(f"BEGIN {connection.get_execution_options().get(BEGIN_OPTION, begin)}")


def _with_driver(url: str | URL) -> URL:
    try:
        parsed = parse_url(url)
        parsed = for_sync_driver(parsed.set(drivername=_DRIVERS.get(parsed.drivername, parsed.drivername)))
        driver = parsed.get_driver_name()
    except (exc.ArgumentError, ImportError, ValueError) as error:  # a port that is no number is a ValueError
        raise translate_error(error, url) from error
    if driver not in _SYNC_DRIVERS:
        hint = _DRIVERS.get(parsed.get_backend_name(), "sqlite")
        raise InvalidUrlError(
            f"The driver {driver!r} of {mask_database_url(parsed)} is not one that relay and commands work with.",
            fix=f"Use {hint}://….",
        )
    return parsed


def _create(url: URL, **options: Any) -> Engine:
    try:
        return create_engine(url, **options)
    except exc.ArgumentError as error:
        raise translate_error(error, url) from error
    except ImportError as error:
        raise missing_driver(error.name or "", mask_database_url(url)) from error


def _mysql_arguments(limits: Timeouts) -> dict[str, Any]:
    # Versioned comments: MySQL alone knows max_execution_time (SELECT only), MariaDB alone max_statement_time.
    # A process that is frozen, or whose host vanished, keeps its row locks until the server ends its session: by
    # default after eight hours. MySQL has no limit for open transactions alone, so idle sessions end, too.
    session = (
        # Where sql_safe_updates protects people at a prompt, every UPDATE is refused in which the server sees no key.
        f"SET SESSION sql_safe_updates = 0, time_zone = '+00:00', innodb_lock_wait_timeout = {limits.lock},"
        f" lock_wait_timeout = {limits.lock}, wait_timeout = {limits.statement + MYSQL_IDLE_MARGIN}"
        f", sql_select_limit = {2**64 - 1}"  # its companion cuts answers short, without a word
        # Where the default is 0 the driver is told 1 until it has changed once, and so would never switch it on.
        ", autocommit = 1, autocommit = 0"
        f" /*!50708 , max_execution_time = {limits.statement * 1000} */"
        f" /*M!100101 , max_statement_time = {limits.statement} */"
    )
    return {
        "connect_timeout": limits.connect,
        "read_timeout": limits.statement + 1,
        "write_timeout": limits.statement + 1,
        "charset": "utf8mb4",
        "init_command": session,
    }


def _postgres_arguments(url: URL, limits: Timeouts) -> dict[str, Any]:
    settings = (
        "timezone=UTC",
        f"statement_timeout={limits.statement}s",
        f"lock_timeout={limits.lock}s",
        f"idle_in_transaction_session_timeout={limits.statement}s",
        *_POSTGRES_PLANS,
    )
    given = url.query.get("options", "")
    prepare = str(url.query.get("prepare_threshold", ""))
    return {
        # The driver compares it with a number. Its 0 would prepare at once; in a URL it is said to prepare nothing.
        **({"prepare_threshold": int(prepare) if prepare.isdigit() and int(prepare) else None} if prepare else {}),
        "connect_timeout": limits.connect,
        "client_encoding": "utf8",  # of a database in SQL_ASCII, psycopg would hand out bytes for every text
        "application_name": "pillarbox",
        "keepalives_idle": 10,
        "keepalives_interval": 5,
        "keepalives_count": 3,
        "tcp_user_timeout": limits.statement * 1000,
        # Start-up options, not SET, which would leak into other clients' sessions behind a pooler; see .pooler.
        "options": " ".join(
            [given if isinstance(given, str) else " ".join(given), *(f"-c {one}" for one in settings)]
        ).strip(),
    }


def _with_limited_answers(seconds: float) -> Callable[..., Any]:
    """A server that takes bytes but never answers (frozen, not dead) passes every keepalive: end the wait ourselves."""

    def connect(*arguments: Any, **parameters: Any) -> Any:
        from pillarbox.db import psycopg_connection

        return psycopg_connection.connect(seconds, *arguments, **parameters)

    return connect


def _switch_to_wal(dbapi_connection: Any) -> None:
    # Changing the mode ignores the busy time-out when another process is changing it, too.
    deadline = time.monotonic() + 5.0
    cursor = dbapi_connection.cursor()
    try:
        while True:
            try:
                cursor.execute("PRAGMA journal_mode=WAL")
                return
            except Exception as error:
                busy = getattr(error, "sqlite_errorcode", 0) & 0xFF in {5, 6}
                if not busy or time.monotonic() > deadline:
                    raise
            time.sleep(0.02)
    finally:
        cursor.close()

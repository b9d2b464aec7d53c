"""Create the SQLAlchemy engines that Pillarbox uses for its own connections.

Pillarbox's own connections use READ COMMITTED. Under REPEATABLE READ, MySQL takes gap locks that block the
application's inserts.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from math import ceil
from typing import Any, Final

from sqlalchemy import URL, Engine, event

from pillarbox.db.connections.credentials import Database, copy_credentials, url_of
from pillarbox.db.connections.drivers import create_plain_engine, with_sync_driver
from pillarbox.db.connections.pooler import support_poolers
from pillarbox.db.connections.sqlite import is_in_memory, sqlite_engine
from pillarbox.db.connections.tls import enforce_tls
from pillarbox.db.naming import set_table_prefix
from pillarbox.db.urls import mask_database_url
from pillarbox.errors import InvalidUrlError

MYSQL_IDLE_MARGIN: Final = 10
"""By default, the server ends a MySQL session that is idle for the statement timeout plus this number of seconds."""

_MIN_RELAY_IDLE_TIMEOUT: Final = 10

# Statistics are unreliable for a queue: a table that was analyzed while empty still looks empty with a million rows.
# Pillarbox's statements all need an ordered index range scan or index lookups, so the other plan types are disabled.
_POSTGRES_PLANNER_SETTINGS: Final = (
    "enable_seqscan=off",
    "enable_bitmapscan=off",
    "enable_hashjoin=off",
    "enable_mergejoin=off",
    "enable_sort=off",
    "jit=off",
)
_POSTGRES_RECYCLE_SECONDS: Final = 280  # Below the idle timeouts of common load balancers and NAT gateways.

_DERIVED_FROM_URL: Final = ("options", "prepare_threshold")
"""Connect arguments that Pillarbox derives from the URL. Other default arguments are dropped if the URL sets them."""


@dataclass(frozen=True, slots=True)
class Timeouts:
    """The timeouts of an engine, in seconds.

    Attributes:
        connect: The limit for opening a connection.
        statement: The limit for each statement.
        lock: The limit for waiting for a lock.
        idle: How long a session may be idle in a transaction before the server ends it and releases its locks. On
            MySQL, this also applies outside a transaction. Defaults to about the statement timeout.
    """

    connect: int = 5
    statement: int = 20
    lock: int = 5
    idle: int | None = None

    def for_lease(self, lease: float) -> Timeouts:
        """Return timeouts with which a frozen relay loses its row locks at about the time when its lease expires.

        A working relay is never idle that long, because it renews its leases three times per lease duration.
        """
        return replace(self, idle=max(ceil(lease), _MIN_RELAY_IDLE_TIMEOUT))


def create_own_engine(
    database: Database,
    *,
    pool_size: int = 4,
    overflow: int = 0,
    timeouts: Timeouts | None = None,
    table_prefix: str = "",
) -> Engine:
    """Create an engine for Pillarbox's own statements, such as those of a relay, a command or `Effects`.

    It uses READ COMMITTED and UTC, and every call has a timeout. No connection is opened yet.

    Args:
        database: A URL or an application's engine. Only the engine's credentials are used, not its pool or settings.
            If the URL has an async driver or does not name a driver, PyMySQL or psycopg is used.
        pool_size: The maximum number of connections that stay open.
        overflow: How many more connections a server gets while those are in use.
        timeouts: Defaults to ``Timeouts()``.
        table_prefix: The prefix of the outbox that this engine is used for.

    Raises:
        InvalidUrlError: The URL cannot be used (PB-002).
        MissingDependencyError: The driver is not installed (PB-003).
        InvalidTablePrefixError: The prefix is not valid (PB-033).

    Example:
        >>> create_own_engine("sqlite:///outbox.db").dialect.name
        'sqlite'
    """
    url = with_sync_driver(url_of(database))
    timeouts = timeouts or Timeouts()
    if url.get_backend_name() != "sqlite":
        engine = _create_server_engine(database, url, timeouts, pool_size=pool_size, overflow=overflow)
    elif is_in_memory(url):
        raise InvalidUrlError(
            f"A relay cannot share the in-memory database {mask_database_url(url)}.",
            fix="Use a file, such as sqlite:///outbox.db.",
        )
    elif str(url.database).startswith("file:") and "uri" not in url.query:
        raise InvalidUrlError(
            f"Pillarbox's own connections cannot open the SQLite name {url.database!r}, because it is a URI.",
            fix="In Django, set NAME to the file's path. In a URL, use the path too, or add uri=true.",
        )
    else:
        engine = sqlite_engine(url, busy_timeout=timeouts.lock, pool_size=pool_size)

    set_table_prefix(engine, table_prefix)
    # SQLAlchemy caches queries for the last 128 dialects, which keeps their engines in memory. The metrics use a new
    # engine for each refresh, so its compiled statements would add up to tens of megabytes.
    event.listen(engine, "engine_disposed", Engine.clear_compiled_cache)
    return engine


def _create_server_engine(database: Database, url: URL, timeouts: Timeouts, *, pool_size: int, overflow: int) -> Engine:
    is_postgres = url.get_backend_name() == "postgresql"
    if is_postgres:
        defaults = _postgres_connect_args(url, timeouts)
        recycle_seconds = _POSTGRES_RECYCLE_SECONDS
    else:
        defaults = _mysql_connect_args(timeouts)
        # The pool must replace a connection before the server's wait_timeout closes it.
        recycle_seconds = _mysql_idle_timeout(timeouts) * 2 // 3

    connect_args = {
        name: value for name, value in defaults.items() if name not in url.query or name in _DERIVED_FROM_URL
    }
    engine = create_plain_engine(
        url,
        isolation_level="READ COMMITTED",
        hide_parameters=True,  # Error messages are logged, and must not contain the contents of events.
        pool_size=pool_size,
        max_overflow=overflow,
        pool_timeout=timeouts.statement,
        pool_recycle=recycle_seconds,
        connect_args=connect_args,
    )

    # The order matters. The listener that support_poolers() adds opens the connection, so it must be the last one.
    if not isinstance(database, (str, URL)):
        copy_credentials(engine, database, connect_args)

    enforce_tls(engine)
    if is_postgres:
        connect = None
        if engine.driver == "psycopg":
            connect = _make_psycopg_connector(timeouts.statement + 1)
        support_poolers(engine, connect)

    return engine


def _mysql_idle_timeout(timeouts: Timeouts) -> int:
    return timeouts.idle or timeouts.statement + MYSQL_IDLE_MARGIN


def _mysql_connect_args(timeouts: Timeouts) -> dict[str, Any]:
    init_command = (
        # Turn off two safeguards for interactive users. sql_safe_updates rejects updates without a key in the WHERE
        # clause, and sql_select_limit silently truncates results.
        f"SET SESSION sql_safe_updates = 0, sql_select_limit = {2**64 - 1}, time_zone = '+00:00'"
        f", innodb_lock_wait_timeout = {timeouts.lock}, lock_wait_timeout = {timeouts.lock}"
        # A frozen or unreachable client keeps its row locks until the server ends its session, by default after eight
        # hours. MySQL has no timeout just for open transactions, so this also ends idle sessions.
        f", wait_timeout = {_mysql_idle_timeout(timeouts)}"
        f", net_read_timeout = {_mysql_idle_timeout(timeouts)}"  # For a client that freezes while it sends a statement.
        # If the server's default is autocommit = 0, it wrongly tells the driver that autocommit is on until the setting
        # has changed once. So turn autocommit on and off again.
        ", autocommit = 1, autocommit = 0"
        # Only MySQL runs the first SQL comment, and only MariaDB runs the second. MySQL's limit covers only SELECT.
        f" /*!50708 , max_execution_time = {timeouts.statement * 1000} */"
        f" /*M!100101 , max_statement_time = {timeouts.statement} */"
    )
    return {
        "connect_timeout": timeouts.connect,
        "read_timeout": timeouts.statement + 1,
        "write_timeout": timeouts.statement + 1,
        "charset": "utf8mb4",
        "init_command": init_command,
    }


def _postgres_connect_args(url: URL, timeouts: Timeouts) -> dict[str, Any]:
    settings = (
        "timezone=UTC",
        r"default_transaction_isolation=read\ committed",  # for statements in autocommit mode
        f"statement_timeout={timeouts.statement}s",
        f"lock_timeout={timeouts.lock}s",
        f"idle_in_transaction_session_timeout={timeouts.idle or timeouts.statement}s",
        *_POSTGRES_PLANNER_SETTINGS,
    )
    options = list(url.normalized_query.get("options", ()))
    options += [f"-c {setting}" for setting in settings]

    connect_args: dict[str, Any] = {
        "connect_timeout": timeouts.connect,
        "client_encoding": "utf8",  # Without this, psycopg returns text from a SQL_ASCII database as bytes.
        "application_name": "pillarbox",
        "keepalives_idle": 10,
        "keepalives_interval": 5,
        "keepalives_count": 3,
        "tcp_user_timeout": timeouts.statement * 1000,
        # Startup options are used because a connection pooler would leak the effect of SET to its other clients.
        "options": " ".join(options).strip(),
    }
    if threshold := str(url.query.get("prepare_threshold", "")):
        # psycopg needs a number. It takes 0 to mean "always prepare", but in a URL, people write 0 to mean "never".
        if threshold.isdigit() and int(threshold) > 0:
            connect_args["prepare_threshold"] = int(threshold)
        else:
            connect_args["prepare_threshold"] = None

    return connect_args


def _make_psycopg_connector(response_timeout: float) -> Callable[..., Any]:
    """Return a function that opens connections with a client-side timeout.

    TCP keepalives are not enough, because the host of a frozen server still answers them.
    """

    def connect(*args: Any, **kwargs: Any) -> Any:
        from pillarbox.db.drivers import private_psycopg  # psycopg is an optional dependency.

        return private_psycopg.connect(response_timeout, *args, **kwargs)

    return connect

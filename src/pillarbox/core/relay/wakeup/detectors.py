"""The two ways to detect new events without notifications. Both check the highest row ID.

A detector uses the driver's connection directly, in autocommit mode, because SQLAlchemy would double the CPU time of an
idle relay. A detector may miss an event or report one that does not exist. Only the relay's reads decide what is sent.
"""

from __future__ import annotations

import math
import time
from typing import Any, Final, Protocol

from sqlalchemy import Connection

from pillarbox.brokers.greenlets import detect_monkey_patching
from pillarbox.db.connections.pooler import transaction_setup_sql
from pillarbox.db.naming import Naming, naming_of

MAX_WAIT: Final = 0.2
"""The longest wait for a statement, in seconds.

On MySQL, the waiting statement holds a metadata lock. An online ALTER TABLE has to wait for that lock twice.
"""

# The seconds between two checks of the highest row ID.
_CLIENT_INTERVAL: Final = 0.02
_IDLE_SERVER_INTERVAL: Final = 0.06
_MAX_INTERVAL: Final = 0.1

_MAX_CHECKS: Final = 40
"""The checks in one statement. After a new row has appeared, the remaining ones still run, but without sleeping."""

_SELECT_MAX_ID: Final = "SELECT COALESCE(MAX(id), 0) FROM pillarbox_event"


class Detector(Protocol):
    """Waits for new events on one connection. Its methods raise the driver's errors."""

    sees_uncommitted: bool
    """True if the detector reports an event as soon as it is inserted, which is before its commit."""

    def wait(self, slowdown: float) -> bool:
        """Return True if there may be a new event, or False after about ``MAX_WAIT`` seconds.

        ``slowdown`` is a factor for the interval between checks.
        """


def create_detector(connection: Connection) -> Detector:
    """Choose the best detector for a connection in autocommit mode. The connection must not be reused afterwards."""
    driver_connection: Any = connection.connection.dbapi_connection
    naming = naming_of(connection)
    # mysqlclient waits in C code. Under gevent or eventlet, a waiting statement would block the whole process.
    blocks_process = connection.dialect.driver == "mysqldb" and detect_monkey_patching()
    if connection.dialect.name in ("mysql", "mariadb") and not blocks_process:
        return ServerSideIdCheck(driver_connection.cursor(), naming)
    setup_sql = transaction_setup_sql(connection)  # Only set behind a pooler.
    # Statements that are sent together run in one transaction, so the pooler's settings apply to the query.
    sql = f"{setup_sql}; {naming(_SELECT_MAX_ID)}" if setup_sql else naming(_SELECT_MAX_ID)
    return ClientSideIdCheck(driver_connection.cursor(), sql)


class ClientSideIdCheck:
    """Queries the highest row ID repeatedly. Between the queries, a pooler can use its server connection for others."""

    sees_uncommitted = False

    def __init__(self, cursor: Any, sql: str) -> None:
        self._cursor = cursor
        self._sql = sql
        self._max_id = self._read_max_id()

    def wait(self, slowdown: float) -> bool:
        time.sleep(min(_CLIENT_INTERVAL * slowdown, _MAX_INTERVAL))
        previous_id, self._max_id = self._max_id, self._read_max_id()
        return self._max_id != previous_id

    def _read_max_id(self) -> int:
        self._cursor.execute(self._sql)
        if hasattr(self._cursor, "pgresult"):  # psycopg starts at the first result, and psycopg2 has only the last.
            self._cursor.nextset()
        return int(self._cursor.fetchall()[0][0])


class ServerSideIdCheck:
    """Runs a MySQL or MariaDB statement that checks for a higher row ID, sleeps, and checks again.

    At any other isolation level than READ UNCOMMITTED, every check would see the snapshot from the statement's start.
    The statement locks no rows, and has no snapshot that could delay InnoDB's purge.
    """

    sees_uncommitted = True

    def __init__(self, cursor: Any, naming: Naming) -> None:
        self._cursor = cursor
        self._naming = naming
        self._found_at = -math.inf
        cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
        cursor.execute(naming(_SELECT_MAX_ID))
        self._max_id = int(cursor.fetchall()[0][0])

    def wait(self, slowdown: float) -> bool:
        interval = min(_server_interval(time.monotonic() - self._found_at) * slowdown, _MAX_INTERVAL)
        self._cursor.execute(self._naming(_wait_sql(self._max_id, interval)))
        ((_, new_id),) = self._cursor.fetchall()
        if new_id is not None:
            self._max_id, self._found_at = new_id, time.monotonic()
        elif interval >= _IDLE_SERVER_INTERVAL:
            time.sleep(interval)  # The statement ended with a check, and the next one begins with a check.
        return new_id is not None


def _server_interval(seconds_since_event: float) -> float:
    """Return the seconds between checks inside the server. The longer an outbox is idle, the less CPU time it uses.

    >>> [_server_interval(seconds) for seconds in (0.0, 2.0, 10.0, 3600.0)]
    [0.001, 0.003, 0.01, 0.06]
    """
    if seconds_since_event < 0.03:
        return 0.001
    return min(max(0.003, seconds_since_event / 1_000), _IDLE_SERVER_INTERVAL)


def _wait_sql(max_id: int, interval: float) -> str:
    """Return a query whose second column is the highest row ID above ``max_id``, or NULL if none has appeared in time.

    BENCHMARK evaluates an expression repeatedly, which is the only loop that needs neither a stored procedure nor a
    temporary table. RAND keeps the server from caching the subquery's result. Sleeps take longer on a busy server, so
    the statement also checks the clock.
    """
    is_new = f"id > {max_id:d} AND RAND() >= 0"
    new_id = f"(SELECT id FROM pillarbox_event FORCE INDEX (PRIMARY) WHERE {is_new} ORDER BY id DESC LIMIT 1)"
    is_over = f"SYSDATE(6) > NOW(6) + INTERVAL {round((MAX_WAIT - interval) * 1e6)} MICROSECOND"
    checks = min(_MAX_CHECKS, int(MAX_WAIT / interval))
    return f"SELECT BENCHMARK({checks}, {new_id} IS NOT NULL OR {is_over} OR SLEEP({interval:f})), {new_id}"

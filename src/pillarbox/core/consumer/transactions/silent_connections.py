"""Notice that a handler's connection has gone silent, as behind a proxy that keeps it open after a failover.

A handler's statement has no deadline, because it may be slow. Only the server can tell the two cases apart: it is still
running a slow statement. The check names no session, because a pooler or a proxy hides which one a connection uses.
"""

from __future__ import annotations

import time
from math import inf
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.consumer.reporting.error_reporting import describe_database_error, is_bug
from pillarbox.core.consumer.transactions.connection_pool import ConnectionPool
from pillarbox.core.consumer.transactions.own_statements import ParkingConnection
from pillarbox.db.dialects import POSTGRES, dialect_of
from pillarbox.db.raw_sql import execute, fetch
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

SILENT_AFTER_SECONDS: Final = 20.0
"""How long a statement may wait for its answer before the server is asked about it."""

_PROBLEM: Final = (
    "a handler's database connection does not answer, and the server is not running its statement;"
    " if this lasts, restart the process"
)


class SilenceDetector:
    """Watches the connections of a handler pool.

    Attributes:
        problem: Describes a silent connection, or is empty. Consumers are not ready while it is set.
    """

    def __init__(self, pool: ConnectionPool) -> None:
        self.problem = ""
        self._pool = pool
        self._asked_at = -inf

    def check(self, parking: ParkingConnection) -> None:
        """Update `problem`. This sends no statement unless a connection has waited for long."""
        now = time.monotonic()
        if self._pool.find_longest_wait() < SILENT_AFTER_SECONDS:
            self.problem = ""
            return
        if now - self._asked_at < SILENT_AFTER_SECONDS / 4:
            return

        self._asked_at = now
        try:
            is_slow = parking.write(has_slow_statement)
        except Exception as error:  # A custom connection hook may raise anything.
            if is_bug(error):
                raise

            _log.debug("cannot list the server's statements: %s", describe_database_error(error))
            is_slow = False

        is_silent = not is_slow and self._pool.find_longest_wait() >= SILENT_AFTER_SECONDS  # It may have just ended.
        if is_silent and not self.problem:
            _log.error(_PROBLEM)
        self.problem = _PROBLEM if is_silent else ""


def has_slow_statement(connection: Connection) -> bool:
    """Return whether this user has such a statement. Call this in a transaction. It needs no privilege."""
    seconds = SILENT_AFTER_SECONDS / 2
    if dialect_of(connection) is POSTGRES:
        execute(connection, "SET LOCAL ROLE NONE")  # Another role cannot see what the user's sessions are doing.
        # An executemany() is one statement for the client, and many quick ones for the server.
        long_ago = f"clock_timestamp() - interval '{seconds} seconds'"
        sql = f"""
            SELECT 1 FROM pg_stat_activity
            WHERE usename = session_user AND datname = current_database() AND backend_type = 'client backend'
                AND xact_start < {long_ago} AND (state = 'active' OR state_change > {long_ago})
                AND pid <> pg_backend_pid()
        """
    else:
        sql = f"""
            SELECT 1 FROM information_schema.processlist
            WHERE user = SUBSTRING_INDEX(USER(), '@', 1) AND command IN ('Query', 'Execute')
                AND time >= {int(seconds)} AND id <> CONNECTION_ID()
        """
    return bool(fetch(connection, sql))

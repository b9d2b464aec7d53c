"""Keep handlers that use `Effects` from taking all of a pooler's connections.

Such a handler holds one connection, and waits for a second one. A client cannot read the size of the pool, so the
limits here suit PgBouncer's default of 20. A consumer with an explicit ``workers`` setting does not use them.
"""

from __future__ import annotations

import time
from math import inf
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.consumer.reporting.error_reporting import describe_database_error, is_bug
from pillarbox.core.consumer.scheduling.worker_limits import SharedLimit
from pillarbox.core.consumer.transactions.parking_connection import ParkingConnection
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.connections.pooler import leads_to_pooler
from pillarbox.effects.database import has_effects
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

MAX_PER_PROCESS: Final = 3
"""In session mode, idle connections count too. Two processes with their relays then still leave some of the pool."""

MAX_IN_ALL_PROCESSES: Final = 15


class PoolerLimit:
    """Sets the `SharedLimit.ceiling` of a PostgreSQL database's handlers."""

    def __init__(self, limit: SharedLimit) -> None:
        self._limit = limit
        self._check_at = -inf
        if has_effects() and not limit.has_checked_for_pooler:
            limit.ceiling = 1  # This lasts until the server has answered.

    def update(self, parking: ParkingConnection) -> bool:
        """Follow the number of processes, which their heartbeats show. Return whether the database was asked."""
        now = time.monotonic()
        if now < self._check_at or not has_effects():
            return False

        try:
            ceiling = parking.read(_choose_ceiling)
        except Exception as error:  # A custom connection hook may raise anything.
            if is_bug(error):
                raise

            _log.debug("cannot count the processes that share the pooler: %s", describe_database_error(error))
            self._check_at = now + heartbeats.INTERVAL_SECONDS
            return False

        if ceiling not in (None, self._limit.ceiling):
            _log.info("handlers that use Effects behind a pooler have %d workers, unless `workers` is set", ceiling)

        self._limit.ceiling = ceiling
        self._limit.has_checked_for_pooler = True
        self._check_at = inf if ceiling is None else now + heartbeats.INTERVAL_SECONDS
        return True


def _choose_ceiling(connection: Connection) -> int | None:
    if not leads_to_pooler(connection):
        return None

    processes = heartbeats.read_running_processes(connection)
    sharing = sum(any(report.any_atomic for report in reports) for reports in processes)
    return min(max(MAX_IN_ALL_PROCESSES // max(sharing, 1), 1), MAX_PER_PROCESS)

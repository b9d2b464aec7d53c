"""Track outages of a consumer's database. The workers and the parking worker report their failures and successes."""

from __future__ import annotations

import random
from collections.abc import Callable
from math import inf

from pillarbox.core.consumer.error_text import format_reason
from pillarbox.core.consumer.internal_errors import is_bug
from pillarbox.db.dialects import Dialect
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.outages import OutageTracker
from pillarbox.support.config import retry
from pillarbox.support.text.logs import get_logger


class DatabaseOutage:
    """Logs an outage once for all workers, and calculates the backoff. Any thread may use it.

    Attributes:
        last_failure_at: The monotonic time of the latest failure, even if that outage has ended.
        last_unavailable_at: The same, but without lock conflicts. They show that the database is busy, not that it is
            unavailable, and a handler may hold the lock itself.
    """

    def __init__(self, consumer: str, monotonic: Callable[[], float]) -> None:
        self._tracker = OutageTracker(
            get_logger("pillarbox.consumer"), f"consumer {consumer}", "the database", monotonic
        )
        self._monotonic = monotonic
        self._failures = 0
        self._started_at = self.last_failure_at = self.last_unavailable_at = -inf

    @property
    def reason(self) -> str:
        """The latest error, or an empty string if there is no outage."""
        return self._tracker.reason

    @property
    def seconds(self) -> float:
        """The time from the first to the latest failure of the current outage, or 0."""
        return self.last_failure_at - self._started_at if self._failures else 0.0

    def record_failure(self, error: BaseException) -> float:
        """Record a failure, and return the seconds to wait before the next try."""
        self.last_failure_at = self._monotonic()
        if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
            self.last_unavailable_at = self.last_failure_at
        if not self._failures:
            self._started_at = self.last_failure_at
        self._failures += 1
        self._tracker.record_failure(describe_database_error(error), 0.0)
        return retry.OUTAGE_RETRY.delay(self._failures, random.random())

    def record_success(self) -> None:
        self._failures = 0
        self._tracker.record_success()


def is_outage(error: BaseException, dialect: Dialect) -> bool:
    """Return whether a failed write would also fail for any other event."""
    kind = classify_error(error)
    if kind is ErrorKind.LOCK_CONFLICT:
        return not dialect.has_row_locks
    return kind is not ErrorKind.UNKNOWN and not is_bug(error)


def describe_database_error(error: BaseException) -> str:
    """Format an error without the statement and the parameters that SQLAlchemy appends.

    The parameters may come from the payload. The heartbeat and ``/ready`` are visible to people who may not see it.
    """
    return format_reason(error).partition(" [SQL: ")[0]

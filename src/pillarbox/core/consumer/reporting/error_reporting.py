"""Format a consumer's errors so that they are safe to log and to store, and track its outages and internal errors.

A bug is logged as an internal error, never as an outage. Neither uses an attempt, and running handlers continue.
"""

from __future__ import annotations

import random
import threading
import time
import traceback
from collections.abc import Callable
from math import inf
from types import TracebackType
from typing import Final

from sqlalchemy import exc

from pillarbox.db.dialects import Dialect
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.outages import OutageTracker
from pillarbox.errors import DatabaseError
from pillarbox.events.codec import error_text
from pillarbox.support.config import retry
from pillarbox.support.process.health import HealthCause, find_health_cause
from pillarbox.support.text.logs import LogRateLimiter, get_logger
from pillarbox.support.text.masking import mask_text

MAX_REASON_LENGTH: Final = 2_000
MAX_TRACEBACK_LENGTH: Final = 10_000
"""The maximum number of characters in a stored error, and in its traceback."""

_CALLING_PACKAGES: Final = ("pillarbox", "sqlalchemy", "django", "asgiref", "asyncio", "concurrent", "contextlib")

_log = get_logger("pillarbox.consumer")

INTERNAL_ERROR_RETRY_SECONDS: Final = 1.0
"""The delay before the work that an internal error has interrupted is tried again."""

_PROGRAMMING_ERRORS: Final = (ArithmeticError, AssertionError, AttributeError, LookupError, NameError, TypeError)


def format_reason(error: BaseException) -> str:
    """Format an error as one line that is safe to log and to store."""
    text = type(error).__name__
    if str(error):
        text += f": {error_text(error)}"

    line = _make_storable(" ".join(mask_text(text).split()))
    if len(line) > MAX_REASON_LENGTH:
        return line[: MAX_REASON_LENGTH - 1] + "…"
    return line


def format_traceback(error: BaseException) -> str:
    """Format an error's traceback from the handler's frame on, without the credentials of any URL in it."""
    lines = traceback.format_exception(type(error), error, skip_to_handler(error.__traceback__))
    parts = (mask_text(part, MAX_REASON_LENGTH) for part in lines[-200:])
    return _make_storable("\n".join(part.rstrip("\n") for part in parts))[-MAX_TRACEBACK_LENGTH:]


def skip_to_handler(first: TracebackType | None) -> TracebackType | None:
    """Skip the frames that call the handler. Keep them all if the error did not pass through the application."""
    entry = first
    while entry:
        module = str(entry.tb_frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if package not in _CALLING_PACKAGES:
            return entry
        entry = entry.tb_next

    return first


def _make_storable(text: str) -> str:
    return text.replace("\0", "\\0").encode("utf-8", "backslashreplace").decode("utf-8")


# Internal errors


def is_bug(error: BaseException) -> bool:
    """Return whether an error outside a handler points to a mistake in the code, rather than to a server.

    >>> is_bug(KeyError(7)), is_bug(ConnectionRefusedError())
    (True, False)
    """
    if type(error).__module__ != "builtins" or isinstance(error, OSError | UnicodeError | MemoryError | ImportError):
        return False

    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
    is_raised_here = bool(modules) and modules[-1].startswith("pillarbox.")
    return isinstance(error, Exception) and (is_raised_here or isinstance(error, _PROGRAMMING_ERRORS))


def is_from_server(error: BaseException) -> bool:
    """Return whether the database, the network or a full pool is known to have caused an error.

    >>> is_from_server(ConnectionRefusedError()), is_from_server(exc.InvalidRequestError())
    (True, False)
    """
    if isinstance(error, DatabaseError | exc.DBAPIError | exc.TimeoutError | OSError):
        return True
    return classify_error(error) is not ErrorKind.UNKNOWN and not is_bug(error)


class InternalErrors:
    """Logs a consumer's internal errors, each kind at most once per minute. Any thread may use it."""

    def __init__(self, consumer: str) -> None:
        self._consumer = consumer
        self._lock = threading.Lock()
        self._limiter = LogRateLimiter()
        self._latest = ""
        self._latest_at = 0.0

    @property
    def problem(self) -> str:
        """The latest error while it keeps occurring, for health checks. Otherwise an empty string."""
        is_recent = time.monotonic() - self._latest_at < 5 * INTERNAL_ERROR_RETRY_SECONDS
        return self._latest if is_recent else ""

    def record(self, error: BaseException) -> float:
        """Log an error, and return the seconds to wait before the next try."""
        with self._lock:
            # Assign both together, because `problem` reads them without the lock.
            self._latest, self._latest_at = f"internal error: {format_reason(error)}", time.monotonic()
            if self._limiter.allow(type(error).__name__, self._latest_at) is not None:
                template = "consumer %s: %s; it will try again. If the traceback ends in Pillarbox, please report it"
                _log.error(template, self._consumer, self._latest, exc_info=error)
        return INTERNAL_ERROR_RETRY_SECONDS


# Outages of the database


_CAUSES_BY_KIND: Final[dict[ErrorKind, HealthCause]] = {
    ErrorKind.ACCESS_DENIED: "access-denied",
    ErrorKind.UNAVAILABLE: "database-unavailable",
    ErrorKind.READ_ONLY: "database-unavailable",
    ErrorKind.LOCK_CONFLICT: "database-unavailable",
    ErrorKind.NO_DATABASE: "tables-missing",
    ErrorKind.NO_TABLE: "tables-missing",
    ErrorKind.NO_COLUMN: "tables-outdated",
}


class DatabaseOutage:
    """Logs an outage once for all workers, and calculates the backoff. Any thread may use it.

    Attributes:
        cause: The cause of the current outage, if it is known.
        last_failure_at: The monotonic time of the latest failure, even if that outage has ended.
        last_unavailable_at: The same, but without lock conflicts. They show that the database is busy, not that it is
            unavailable, and a handler may hold the lock itself.
    """

    def __init__(self, consumer: str, monotonic: Callable[[], float]) -> None:
        self._tracker = OutageTracker(_log, f"consumer {consumer}", "the database", monotonic)
        self._monotonic = monotonic
        self.cause: HealthCause | None = None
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
        kind = classify_error(error)
        self.cause = find_health_cause(error) or _CAUSES_BY_KIND.get(kind)
        if kind is not ErrorKind.LOCK_CONFLICT:
            self.last_unavailable_at = self.last_failure_at

        if not self._failures:
            self._started_at = self.last_failure_at
        self._failures += 1

        self._tracker.record_failure(describe_database_error(error), 0.0)
        return retry.OUTAGE_RETRY.delay(self._failures, random.random())

    def record_success(self) -> None:
        self._failures = 0
        self.cause = None
        self._tracker.record_success()


def is_outage(error: BaseException, dialect: Dialect) -> bool:
    """Return whether a failed write would also fail for any other event."""
    kind = classify_error(error)
    if kind is ErrorKind.LOCK_CONFLICT:
        return not dialect.has_row_locks
    return kind is not ErrorKind.UNKNOWN and not is_bug(error)


def describe_database_error(error: BaseException) -> str:
    """Format an error without the statement, its parameters and the row that SQLAlchemy and PostgreSQL append.

    These can contain the whole payload, which does not belong in a log or a heartbeat.
    """
    text = format_reason(error)
    for marker in (" [SQL: ", " DETAIL: ", " CONTEXT: "):
        text = text.partition(marker)[0]
    return text

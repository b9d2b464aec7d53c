"""A bug is logged as an internal error, never as an outage. It uses no attempt, and running handlers continue."""

from __future__ import annotations

import threading
import time
import traceback
from typing import Final

from pillarbox.core.consumer.error_text import format_reason
from pillarbox.support.text.logs import LogRateLimiter, get_logger

_log = get_logger("pillarbox.consumer")

RETRY_SECONDS: Final = 1.0
"""The delay before the work that an internal error has interrupted is tried again."""

_PROGRAMMING_ERRORS: Final = (ArithmeticError, AssertionError, AttributeError, LookupError, NameError, TypeError)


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


class InternalErrors:
    """Logs a consumer's internal errors, each kind at most once per minute. Any thread may use it."""

    def __init__(self, consumer: str) -> None:
        self._consumer = consumer
        self._lock = threading.Lock()
        self._limiter = LogRateLimiter()
        self._latest, self._latest_at = "", 0.0

    @property
    def problem(self) -> str:
        """The latest error while it keeps occurring, for health checks. Otherwise an empty string."""
        return self._latest if time.monotonic() - self._latest_at < 5 * RETRY_SECONDS else ""

    def record(self, error: BaseException) -> float:
        """Log an error, and return the seconds to wait before the next try."""
        with self._lock:
            self._latest, self._latest_at = f"internal error: {format_reason(error)}", time.monotonic()
            if self._limiter.allow(type(error).__name__, self._latest_at) is not None:
                template = "consumer %s: %s; it will try again. If the traceback ends in Pillarbox, please report it"
                _log.error(template, self._consumer, self._latest, exc_info=error)
        return RETRY_SECONDS

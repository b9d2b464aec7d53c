"""Backoff and logging for processes that wait for an unavailable database or broker."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Final

from pillarbox.errors import AccessDeniedError, BrokerError, DatabaseError, PillarboxError
from pillarbox.support.process.health import HealthCause, find_health_cause
from pillarbox.support.text.masking import mask_text

REMINDER_INTERVAL: Final = 60.0
"""The time between log messages during a long outage, in seconds."""

MAX_RETRY_DELAY: Final = 15.0
"""The longest delay between attempts, in seconds. The end of an outage is noticed within this time."""


def is_transient(error: BaseException) -> bool:
    """Return whether the error can end without a restart of this process. Unknown errors count as transient."""
    is_outage = isinstance(error, DatabaseError | BrokerError)
    return is_outage or not isinstance(error, PillarboxError | ImportError)


class OutageTracker:
    """Computes retry delays during an outage, and logs its start, occasional reminders and its end.

    It is thread-safe. Threads that share a tracker log each outage only once.

    Args:
        log: The logger to write to.
        waiter: The component that is waiting, such as "the relay".
        dependency: The service that is unavailable, such as "the database".
        monotonic: A monotonic clock, in seconds.

    Attributes:
        reason: The message of the latest error, or an empty string if there is no outage.
        cause: The finding of `pillarbox status` for that error, such as "access-denied". None for an ordinary outage.
        health_cause: The `Health.cause` for that error. None if the error was only a message.

    Example:
        >>> times = iter([0.0, 80.0, 81.0])
        >>> outage = OutageTracker(logging.getLogger("shop"), "the relay", "the database", lambda: next(times))
        >>> outage.record_failure(OSError("refused"), 1.0), outage.record_failure(OSError("refused"), 1.0)
        (1.0, 10.0)
        >>> outage.record_success()
    """

    def __init__(self, log: logging.Logger, waiter: str, dependency: str, monotonic: Callable[[], float]) -> None:
        self._log = log
        self._waiter = waiter
        self._dependency = dependency
        self._monotonic = monotonic
        self._lock = threading.Lock()
        self._started_at: float | None = None
        self._attempts = 0
        self._logged_error_type: type | None = None
        self._next_reminder_at = 0.0
        self._outage_was_logged = False
        self.reason = ""
        self.cause: str | None = None
        self.health_cause: HealthCause | None = None

    @property
    def seconds(self) -> float:
        """How long the current outage has lasted, or 0 if there is none."""
        started_at = self._started_at
        return 0.0 if started_at is None else self._monotonic() - started_at

    def record_failure(self, error: BaseException | str, min_delay: float, cause: str | None = None) -> float:
        """Record a failed attempt, and return the delay before the next one in seconds.

        The delay grows with the length of the outage. It grows faster if access is denied, because some servers lock
        out users after too many failed logins. ``cause`` is for an error that is only a message.
        """
        now = self._monotonic()
        with self._lock:
            is_first = self._started_at is None
            if self._started_at is None:
                self._started_at = now
                self._attempts = 0

            self._attempts += 1
            self.health_cause = find_health_cause(error)
            self.reason = mask_text(str(error)) or type(error).__name__
            self.cause = "access-denied" if isinstance(error, AccessDeniedError) else cause
            duration = now - self._started_at

            # Log at once if the type of error changes during an outage. Otherwise log at most once per
            # REMINDER_INTERVAL, so that a series of short outages does not flood the log.
            has_type_changed = not is_first and type(error) is not self._logged_error_type
            if now >= self._next_reminder_at or has_type_changed:
                self._logged_error_type = type(error)
                self._outage_was_logged = True
                self._next_reminder_at = now + REMINDER_INTERVAL

                so_far = "" if is_first else f" for {duration:.0f} s, {self._attempts} attempts"
                unexpected = None
                if isinstance(error, Exception) and not isinstance(error, PillarboxError):
                    unexpected = error
                template = "%s waits for %s%s: %s"
                self._log.warning(template, self._waiter, self._dependency, so_far, self.reason, exc_info=unexpected)

        delay = duration if isinstance(error, AccessDeniedError) else duration / 8
        return min(max(min_delay, delay), MAX_RETRY_DELAY)

    def record_success(self) -> None:
        """End the current outage. If there is none, this is cheap, because it returns without taking the lock."""
        if self._started_at is None:
            return

        with self._lock:
            if self._started_at is not None and self._outage_was_logged:
                duration = self._monotonic() - self._started_at
                self._log.info("%s: %s is back after %.0f s", self._waiter, self._dependency, duration)
                self._outage_was_logged = False

        self.reset()

    def reset(self) -> None:
        """Forget the current outage, without logging its end."""
        with self._lock:
            self._started_at = None
            self._outage_was_logged = False
            self.health_cause = None
            self.reason, self.cause = "", None  # One statement, because other threads read both without the lock.

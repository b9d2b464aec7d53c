"""Waiting for a server that is away: how long between attempts, and when to say something about it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Final

from pillarbox.errors import AccessDeniedError, BrokerUnavailableError, DatabaseUnavailableError, PillarboxError
from pillarbox.masking import mask_url

REMINDERS: Final = 300.0
"""Seconds between reminders of a long outage."""

MAX_RETRY_DELAY: Final = 15.0
"""Seconds between two attempts, at most: so late is noticed that a long outage is over."""


def is_transient(error: BaseException) -> bool:
    """False for wrong usage, which no waiting can cure. What nobody expected may pass, too."""
    may = isinstance(error, DatabaseUnavailableError | BrokerUnavailableError)
    return may or not isinstance(error, PillarboxError | ImportError)


class OutageTracker:
    """An outage is said when it begins, now and then while it lasts, and when it is over, however many wait for it.

    ``what`` is missing, ``who`` waits. Any thread may call; times are ``monotonic`` seconds.

    >>> waiting = OutageTracker(logging.getLogger("shop"), "relay", "the database", iter([0.0, 1.0, 80.0, 81.0]).__next__)
    >>> waiting.record_failure(OSError("refused"), 1.0), waiting.record_failure(OSError("refused"), 1.0), waiting.record_failure(OSError(), 1.0)
    (1.0, 1.0, 10.0)
    >>> waiting.record_success()
    """

    def __init__(self, log: logging.Logger, who: str, what: str, monotonic: Callable[[], float]) -> None:
        self._log = log
        self._who = who
        self._what = what
        self._monotonic = monotonic
        self._lock = threading.Lock()
        self._since: float | None = None
        self._tries = 0
        self._kind: type | None = None
        self._say_at = 0.0  # nothing is repeated before
        self._told = False
        self.reason = ""
        """What it waits for, in the words of the last error; empty when it waits for nothing."""

    def record_failure(self, error: BaseException | str, shortest: float) -> float:
        """Note a failed attempt. Returns seconds until the next one, which grow with the outage.

        A refused login is tried ever more rarely from the start: servers lock users out who try too often.
        """
        now = self._monotonic()
        with self._lock:
            begins = self._since is None
            if self._since is None:
                self._since, self._tries = now, 0
            self._tries += 1
            self.reason = mask_url(str(error)) or type(error).__name__
            lasted = now - self._since
            # Another kind of error is news. An outage that comes and goes is not, until the next reminder.
            if now >= self._say_at or (type(error) is not self._kind and not begins):
                self._kind, self._told = type(error), True
                self._say_at = now + REMINDERS
                more = "" if begins else f" for {lasted:.0f} s, {self._tries} attempts"
                trace = error if isinstance(error, Exception) and not isinstance(error, PillarboxError) else None
                self._log.warning("%s waits for %s%s: %s", self._who, self._what, more, self.reason, exc_info=trace)
        return min(max(shortest, lasted if isinstance(error, AccessDeniedError) else lasted / 8), MAX_RETRY_DELAY)

    def record_success(self) -> None:
        """It works. Costs nothing when there was no outage."""
        if self._since is None:
            return
        with self._lock:
            if self._since is not None and self._told:
                lasted = self._monotonic() - self._since
                self._log.info("%s: %s is back after %.0f s", self._who, self._what, lasted)
            self._since, self._told, self.reason = None, False, ""

"""The clock interface, with the system clock and a fake clock for tests."""

from __future__ import annotations

import threading
import time
from datetime import UTC, datetime, timedelta
from typing import Final, Protocol

_FAKE_START: Final = datetime(2026, 1, 1, tzinfo=UTC)


class Clock(Protocol):
    """Provides wall-clock time for timestamps and monotonic time for deadlines."""

    def now(self) -> datetime:
        """Return the current time in UTC (timezone-aware)."""

    def monotonic(self) -> float:
        """Return a time in seconds that never decreases."""


class SystemClock:
    def now(self) -> datetime:
        return datetime.now(UTC)

    def monotonic(self) -> float:
        return time.monotonic()


class FakeClock:
    """A thread-safe clock that changes only when a test moves it. Pass it wherever Pillarbox accepts ``clock``.

    Args:
        now: The initial wall-clock time (timezone-aware). Defaults to 2026-01-01 00:00 UTC.

    Raises:
        ValueError: ``now`` has no time zone.

    Example:
        >>> clock = FakeClock()
        >>> clock.advance(90)
        >>> clock.now().isoformat(), clock.monotonic()
        ('2026-01-01T00:01:30+00:00', 90.0)
    """

    def __init__(self, now: datetime = _FAKE_START) -> None:
        if now.utcoffset() is None:
            raise ValueError(f"FakeClock needs a datetime with a time zone, got {now!r}")
        self._lock = threading.Lock()
        self._now = now.astimezone(UTC)
        self._monotonic = 0.0

    def now(self) -> datetime:
        """Read the wall-clock time.

        Returns:
            A timezone-aware time in UTC.
        """
        with self._lock:
            return self._now

    def monotonic(self) -> float:
        """Read the monotonic time.

        Returns:
            The total number of seconds that the clock was advanced.
        """
        with self._lock:
            return self._monotonic

    def advance(self, seconds: float) -> None:
        """Move both the wall-clock time and the monotonic time forward.

        Args:
            seconds: How far to move, in seconds.

        Raises:
            ValueError: ``seconds`` is negative.
        """
        if seconds < 0:
            raise ValueError("Monotonic time cannot go back. Use set_wall_time() to move only the wall-clock time.")
        with self._lock:
            self._now += timedelta(seconds=seconds)
            self._monotonic += seconds

    def set_wall_time(self, now: datetime) -> None:
        """Set only the wall-clock time, as an administrator or NTP would.

        Args:
            now: The new time (timezone-aware). It may be earlier than the current one.
        """
        with self._lock:
            self._now = now.astimezone(UTC)

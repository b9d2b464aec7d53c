"""The clock interface, and the system clock."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import Protocol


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

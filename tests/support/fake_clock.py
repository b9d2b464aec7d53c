"""A clock that changes only when a test advances it."""

import threading
from datetime import UTC, datetime, timedelta


class FakeClock:
    """Implements `pillarbox.support.process.clock.Clock`. Several threads can advance it."""

    def __init__(self, now: datetime = datetime(2026, 1, 1, tzinfo=UTC)) -> None:
        self._lock = threading.Lock()
        self._now = now
        self._monotonic = 0.0

    def now(self) -> datetime:
        return self._now

    def monotonic(self) -> float:
        return self._monotonic

    def advance(self, seconds: float) -> None:
        assert seconds >= 0
        with self._lock:
            self._now += timedelta(seconds=seconds)
            self._monotonic += seconds

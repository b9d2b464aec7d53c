"""Add workers for handlers in a transaction while they mostly wait, and remove the workers that are not used.

If all workers are busy and the process still leaves much of one core unused, its handlers are waiting, for example for
the network. Otherwise more workers would only compete for the interpreter lock.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from math import ceil, inf
from typing import Final, NamedTuple

MAX_GROWN_WORKERS: Final = 15

MAX_STEP: Final = 5
"""The most workers to add at once. Several processes may count on the same spare connections of the server."""

MEASURE_SECONDS: Final = 0.2
"""How long the CPU time is measured before each step."""

BUSY_CPU_SHARE: Final = 0.75
"""A process that uses this much of one core gets no more workers."""

SHRINK_SECONDS: Final = 10.0
"""Workers that were not needed for this long are removed."""

SERVER_RETRY_SECONDS: Final = 5.0
"""After the server had no spare connection, it is not asked again for this long."""


class _Sample(NamedTuple):
    at: float
    cpu_seconds: float


class WorkerGrowth:
    """Chooses the size of a limit that the consumers of one database share. It is thread-safe.

    Attributes:
        size: The current limit, from ``usual_size`` to `MAX_GROWN_WORKERS`.
    """

    def __init__(self, usual_size: int) -> None:
        self.size = self._usual_size = usual_size
        self._lock = threading.Lock()
        self._full_at = -inf  # when all workers were last busy
        self._busy = self._most_busy = 0
        self._sample: _Sample | None = None
        self._measure_at = -inf
        self._shrink_at = inf

    @property
    def extra_workers(self) -> int:
        return self.size - self._usual_size

    def record_busy(self, busy: int, now: float) -> None:
        """Note the number of running handlers after each change. The caller serializes these calls."""
        if not self._is_full(now):
            self._sample = None  # A pause between two backlogs must not count as waiting.
        if max(busy, self._busy) >= self.size:
            self._full_at = now
        self._busy = busy
        self._most_busy = max(self._most_busy, busy)

    def is_due(self, now: float) -> bool:
        """Return whether `update` should run now, instead of within the next second."""
        return now >= self._measure_at and self.size < MAX_GROWN_WORKERS and self._is_full(now)

    def update(self, now: float, cpu_seconds: float, count_spare_connections: Callable[[], int]) -> None:
        """Change `size` if necessary. ``cpu_seconds`` is the CPU time of the process since any fixed moment."""
        if not self._lock.acquire(blocking=False):  # Another consumer is asking the server.
            return

        try:
            if self.is_due(now):
                self._measure_and_grow(_Sample(now, cpu_seconds), count_spare_connections)
            if now >= self._shrink_at:
                self._resize(min(self.size, max(self._usual_size, self._most_busy)), now)
        finally:
            self._lock.release()

    def _is_full(self, now: float) -> bool:
        """A worker is free for a moment between two events, which does not count."""
        return self._busy >= self.size or now - self._full_at < MEASURE_SECONDS / 4

    def _measure_and_grow(self, sample: _Sample, count_spare_connections: Callable[[], int]) -> None:
        previous, self._sample = self._sample, sample
        self._measure_at = sample.at + MEASURE_SECONDS
        if previous is None:
            return

        cpu_share = (sample.cpu_seconds - previous.cpu_seconds) / (sample.at - previous.at)
        if cpu_share >= BUSY_CPU_SHARE:
            return

        if spare := count_spare_connections():
            for_one_core = ceil(self.size / max(cpu_share, 0.01))
            self._resize(min(for_one_core, self.size + min(spare, MAX_STEP), MAX_GROWN_WORKERS), sample.at)
        else:
            self._sample = None
            self._measure_at = sample.at + SERVER_RETRY_SECONDS

    def _resize(self, size: int, now: float) -> None:
        self.size = size
        self._most_busy = self._busy
        self._shrink_at = now + SHRINK_SECONDS if size > self._usual_size else inf

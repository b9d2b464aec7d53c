"""Limits the CPU time of Pillarbox's background work in a process that also serves requests.

Only one thread can run Python code at a time. A request gives up the interpreter lock for each network call, and then
waits up to 5 ms for a busy thread to return it. A few queries can therefore make a request ten times as slow.
Background threads avoid that by working in short steps, and pausing between them.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_BURST_SECONDS: Final = 0.2
"""Unused budget is saved for this long, so that occasional events cause no pause."""

MAX_PAUSE: Final = 0.25
"""The longest pause in seconds. It ensures progress under gevent, where a thread's CPU time includes the requests."""


class CpuBudget:
    """A token bucket for CPU time. Threads share it without a lock, because a lost update only shortens one pause.

    Args:
        share: The fraction of one core that the work may use, or None for no limit.
    """

    def __init__(self, share: float | None) -> None:
        self._share = share
        self._charged_seconds = 0.0
        self._resume_at = 0.0

    def charge(self, cpu_seconds: float) -> None:
        if self._share is not None and cpu_seconds > 0:
            now = time.monotonic()
            resume_at = max(self._resume_at, now - _BURST_SECONDS) + cpu_seconds / self._share
            self._resume_at = min(resume_at, now + MAX_PAUSE)
            self._charged_seconds += cpu_seconds

    @contextmanager
    def charging(self) -> Iterator[None]:
        """Charge the CPU time that the calling thread uses in a ``with`` block."""
        before = time.thread_time()
        try:
            yield
        finally:
            self.charge(time.thread_time() - before)

    def uncharged_seconds(self) -> float:
        """Return the CPU time of the whole process, minus all charges."""
        if self._share is None:
            return 0.0
        return time.process_time() - self._charged_seconds

    def pause_seconds(self) -> float:
        """Return how long the work has to pause to stay within its share."""
        return max(0.0, self._resume_at - time.monotonic())

    def pause(self) -> None:
        if seconds := self.pause_seconds():
            time.sleep(seconds)


UNLIMITED: Final = CpuBudget(None)

# The interpreter lock belongs to the process, so all its relays share one budget, and so do all its consumers.
EMBEDDED_RELAYS: Final = CpuBudget(0.25)
EMBEDDED_CONSUMERS: Final = CpuBudget(0.25)

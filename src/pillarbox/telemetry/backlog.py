"""How many events wait, for the metrics: counted only when asked, and so rarely that no database feels it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from pillarbox.clock import Clock, SystemClock
from pillarbox.db.outages import MAX_RETRY_DELAY, OutageTracker
from pillarbox.errors import PillarboxError
from pillarbox.logs import get_logger
from pillarbox.ops.facts import Backlog, Finding

log = get_logger("pillarbox.telemetry")

PACE: Final = 5.0
"""Seconds between two looks, at least."""

SHARE: Final = 20
"""A look that took t seconds is not repeated before SHARE * t: at most a twentieth of one connection's time."""


class BacklogReading(NamedTuple):
    """The last look: its figures (None: there was none yet that worked), their age, its length, and the failures."""

    backlog: Backlog | None
    age: float
    took: float
    errors: int
    findings: Sequence[Finding] = ()


class BacklogCache:
    """``latest()`` answers at once with what is known, and has a new look taken when that is old.

    Before the first look it waits up to ``patience`` seconds. A failed look leaves the figures, whose age then grows.
    """

    def __init__(
        self, look: Callable[[], Backlog], *, pace: float = PACE, patience: float = 2.0, clock: Clock | None = None
    ) -> None:
        self._look = look
        self._pace = pace
        self._patience = patience
        self._clock = clock or SystemClock()
        self._lock = threading.Lock()
        self._busy = False
        self._done = threading.Event()
        self._backlog: Backlog | None = None
        self._looked_at = self._clock.monotonic()
        self._next_at = self._looked_at
        self._took = 0.0
        self._errors = 0
        self._findings: Sequence[Finding] = ()
        self._waiting = OutageTracker(log, "the look at the backlog", "the database", self._clock.monotonic)

    def latest(self, *, wait: bool = True) -> BacklogReading:
        """What is known now. Starts a look when it is time for one; at most one is under way."""
        self._start_if_due()
        if wait:
            self._done.wait(self._patience)
        return BacklogReading(
            self._backlog, self._clock.monotonic() - self._looked_at, self._took, self._errors, self._findings
        )

    def _start_if_due(self) -> None:
        with self._lock:
            if self._busy or self._clock.monotonic() < self._next_at:
                return
            self._busy = True
        threading.Thread(target=self._take, name="pillarbox-backlog", daemon=True).start()

    def _take(self) -> None:
        began, errors = self._clock.monotonic(), self._errors
        try:
            found = self._look()
        except PillarboxError as error:
            self._errors += 1
            self._waiting.record_failure(error, 0.0)
        else:
            self._findings = found.findings
            if found.findings and not found.states:  # they say why there are no figures
                self._errors += 1
                self._waiting.record_failure(" ".join(found.findings[0].evidence), 0.0)
            else:
                self._backlog, self._looked_at = found, self._clock.monotonic()
                self._waiting.record_success()
        finally:
            self._took = self._clock.monotonic() - began
            interval = SHARE * self._took
            if self._errors > errors:  # a timeout is no measure of work, and the alert must end with the outage
                interval = min(interval, self._took + MAX_RETRY_DELAY)
            self._next_at = began + max(self._pace, interval)
            self._done.set()
            with self._lock:
                self._busy = False

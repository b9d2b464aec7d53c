"""The state that a relay keeps when it restarts its loop."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from typing import Final

from pillarbox.core.relay.broker_outage import BrokerOutage
from pillarbox.core.relay.health import NOT_LIVE_AFTER, LivenessTracker, RelayStats
from pillarbox.db.outages import OutageTracker
from pillarbox.errors import UsedAfterForkError
from pillarbox.support.config.relay import RelaySettings
from pillarbox.support.process.clock import Clock
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.relay")

FAST_STOP_TIMEOUT: Final = 0.4
"""Seconds that the application waits for the relay to stop while the broker or the database is unavailable."""


class RunState:
    """The counters, outages and stop request of a `Relay`. Each `RelayLoop` that it creates uses the same object.

    Attributes:
        until_empty: The argument of `Relay.run`.
        broker_timeout: The argument of `Relay.run`.
    """

    def __init__(self, settings: RelaySettings, clock: Clock) -> None:
        self.clock = clock
        self.stats = RelayStats()
        self.liveness = LivenessTracker(max(settings.lease, NOT_LIVE_AFTER), clock)
        self.database_outage = OutageTracker(log, "the relay", "the database", clock.monotonic)
        self.broker_outage = BrokerOutage(settings, self.stats, clock.monotonic)
        self.stopping = False
        self.until_empty = False
        self.broker_timeout: float | None = None
        self._pid = os.getpid()
        # Released to end one sleep. Setting a `threading.Event` in a signal handler could deadlock.
        self._wakeup = threading.Lock()
        self._wakeup.acquire()

    def sleep(self, seconds: float) -> None:
        """Sleep until the time has passed or `wake` is called. Return immediately if the relay is stopping."""
        self.liveness.expect_sleep(seconds)
        if not self.stopping:
            self._wakeup.acquire(timeout=max(0.0, seconds))

    def wake(self) -> None:
        """End the current or the next sleep. Safe to call from signal handlers and other threads."""
        with suppress(RuntimeError):  # Already released.
            self._wakeup.release()

    def check_not_forked(self) -> None:
        if os.getpid() != self._pid:
            raise UsedAfterForkError(
                f"This relay was created in process {self._pid}, but is being used in process {os.getpid()}.",
                fix="Create and start the relay in the worker, after the fork. Each worker then runs its own relay.",
            )

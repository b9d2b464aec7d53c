"""Tracks an outage of the whole broker. `outages` tracks those of single destinations.

A probe is a publish that tests whether the outage has ended. Times are passed in, as seconds of a monotonic clock.

A publish is *interrupted* if the broker seems to fail while it receives an event: the connection breaks, for example,
or the publisher raises an exception. Either an outage has begun, or one of the batch's events is the cause. The relay
therefore *isolates* its batches for a while: it sends one batch at a time, and retries one key at a time. It repeats
the interrupted events first, starting with a single one. If a single event is interrupted, its key is held as in an
outage of its destination, and the next probe uses another key.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from pillarbox.core.relay.health import RelayStats
from pillarbox.core.relay.retries import Decision
from pillarbox.db.outages import OutageTracker
from pillarbox.support.config.relay import RelaySettings
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.relay")

_RAMP_UP_FACTOR: Final = 8
"""After an outage, the batch size grows by this factor with each batch: 1, 8, 64 and so on."""

_ISOLATION_SECONDS: Final = 5.0

_KEYS_PER_PROBE_INTERVAL: Final = 20
"""While every publish is interrupted, the relay tries at most this many keys in ``settings.probe_interval``."""


class BrokerOutage:
    """A circuit breaker for the broker.

    During an outage, the relay publishes one event as a probe every ``settings.probe_interval`` seconds. All other
    events wait. After the outage, the batch size grows gradually.

    Attributes:
        is_active: True from the first failure of an outage until the broker answers.
    """

    def __init__(self, settings: RelaySettings, stats: RelayStats, monotonic: Callable[[], float]) -> None:
        self.is_active = False
        self._probe_interval = settings.probe_interval
        self._stats = stats
        self._tracker = OutageTracker(
            log, "the relay", "the broker (the outage does not count as an attempt)", monotonic
        )
        self._started_at = self._probe_at = 0.0
        self._isolate_until = float("-inf")
        self._batch_limit = self._max_batch_size = settings.batch_size

    @property
    def reason(self) -> str:
        """The message of the latest failure, or an empty string if there is no outage."""
        return self._tracker.reason

    @property
    def cause(self) -> str | None:
        """The cause of the latest failure, such as "access-denied". None for an ordinary outage."""
        return self._tracker.cause

    def duration(self, now: float) -> float:
        """Return how long the current outage has lasted, or 0 if there is none."""
        return now - self._started_at if self.is_active else 0.0

    def seconds_until_probe(self, now: float) -> float:
        """Return the time until the next probe, or 0 if the relay may publish now."""
        return max(0.0, self._probe_at - now) if self.is_active else 0.0

    def allows_batch(self, now: float, batches_in_flight: int) -> bool:
        """Return True if there is no outage, or if it is time for a probe."""
        if self.is_active:
            return now >= self._probe_at and not batches_in_flight
        return not (batches_in_flight and self.is_isolating(now))

    def is_isolating(self, now: float) -> bool:
        return now < self._isolate_until

    def limit_batch_size(self, batch_size: int) -> int:
        """Return how many events the next batch may have, at most ``batch_size``."""
        return 1 if self.is_active else min(self._batch_limit, batch_size)

    def record_failure(self, error: Exception | str, now: float, cause: str | None = None) -> None:
        """Start or prolong an outage."""
        if not self.is_active:
            self.is_active, self._started_at = True, now
            self._stats.outages += 1
        self._probe_at = now + self._probe_interval
        self._tracker.record_failure(error, 0.0, cause)

    def record_interruption(self, now: float) -> None:
        """Isolate the next batches, and probe sooner than in other outages."""
        self._probe_at = now + self._probe_interval / _KEYS_PER_PROBE_INTERVAL
        self._isolate_until = self._probe_at + _ISOLATION_SECONDS

    def record_batch(self, decision: Decision, now: float) -> None:
        """Start, prolong or end an outage, depending on the outcomes of a batch."""
        if (failure := decision.broker_outage) is not None:
            self._batch_limit = 1
            self.record_failure(failure.reason, now, failure.cause)
        elif decision.broker_answered or decision.destination_outages:
            self.is_active = False
            self._batch_limit = min(self._max_batch_size, self._batch_limit * _RAMP_UP_FACTOR)
            self._tracker.record_success()

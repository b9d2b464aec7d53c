"""Tracking outages of the broker and of single destinations.

An outage never counts towards an event's retry limit. `failure_history` finds the failures that only look like one.
A probe is a publish that tests whether the outage has ended.
All times are passed in, as seconds of a monotonic clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from pillarbox.config.relay import RelaySettings
from pillarbox.db.outages import OutageTracker
from pillarbox.events.message import Message
from pillarbox.logs import get_logger
from pillarbox.relay.health import RelayStats

if TYPE_CHECKING:
    from pillarbox.relay.retries import Decision

log = get_logger("pillarbox.relay")

MIN_PROBE_DELAY: Final = 1.0
MAX_PROBE_DELAY: Final = 15.0
"""The longest delay, in seconds, before an unavailable destination is tried again."""

MAX_CONSECUTIVE_REJECTIONS: Final = 20
"""If a destination rejects more events than this in a row, it is treated as unavailable."""

_MAX_PROBES_PER_SECOND: Final = 200
"""If many keys are blocked, probe delays grow to limit probes to about this rate and not slow other destinations."""

_MAX_TRACKED_SCOPES: Final = 10_000

_RAMP_UP_FACTOR: Final = 8
"""After an outage, the batch size grows by this factor with each batch: 1, 8, 64 and so on."""

_MAX_PROBES_WITHOUT_BROKER: Final = 32
"""Probes take turns among the partitions. If this many in a row do not use the broker, no event is waiting for it.

That happens if another relay has taken over those events. Webhooks must then not be limited to one per batch.
"""


class BrokerOutage:
    """A circuit breaker for the broker.

    During an outage, the relay publishes one event as a probe every ``settings.probe_interval`` seconds. All other
    events wait, including webhooks. A probe that is a webhook says nothing about the broker, so it does not end the
    outage. After the outage, the batch size grows gradually.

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
        self._batch_limit = self._max_batch_size = settings.batch_size("log")
        # True if only the broker's answer to an event can end the outage. If the relay merely failed to connect, any
        # batch ends it, because `BrokerGuard` lets no batch start until it has connected.
        self._awaits_answer = False
        self._probes_without_broker = 0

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
        return not self.is_active or (now >= self._probe_at and not batches_in_flight)

    def limit_batch_size(self, batch_size: int) -> int:
        """Return how many events the next batch may have, at most ``batch_size``."""
        if not self.is_active:
            return min(self._batch_limit, batch_size)
        return 1 if self._probes_without_broker < _MAX_PROBES_WITHOUT_BROKER else batch_size

    def record_failure(
        self, error: Exception | str, now: float, *, awaits_answer: bool, cause: str | None = None
    ) -> None:
        """Start or prolong an outage. With ``awaits_answer``, only a batch that uses the broker can end it."""
        if not self.is_active:
            self.is_active, self._started_at = True, now
            self._stats.outages += 1
        self._probe_at = now + self._probe_interval
        self._awaits_answer |= awaits_answer
        self._tracker.record_failure(error, 0.0, cause)

    def record_batch(self, decision: Decision, now: float, *, used_broker: bool) -> None:
        """Start, prolong or end an outage, depending on the outcomes of a batch."""
        if (failure := decision.broker_outage) is not None:
            self._batch_limit, self._probes_without_broker = 1, 0
            self.record_failure(failure.reason, now, awaits_answer=used_broker, cause=failure.cause)
        elif self._awaits_answer and not used_broker:
            self._probes_without_broker += 1
        elif decision.broker_answered or decision.destination_outages:
            self.is_active = self._awaits_answer = False
            self._batch_limit = min(self._max_batch_size, self._batch_limit * _RAMP_UP_FACTOR)
            self._tracker.record_success()


def route_scope(message: Message) -> str:
    """Return the name under which an outage of one routing key of a destination is tracked."""
    return f"{message.destination} ({message.routing_key or message.event_type})"


def partial_scope(destination: str) -> str:
    """Return the name under which an outage of only some keys is tracked, such as one partition of a Kafka topic."""
    return f"{destination} (some keys)"


class DestinationOutages:
    """Tracks destinations that are unavailable although the broker answers.

    Examples are a topic that is missing, has no leader, or denies writes. If the events for such a topic stayed in the
    queue, they would be at the front of every batch. They are therefore moved to `outbox_parked`. Their next attempt
    is delayed by about as long as the outage has already lasted, so they are tried less often as it continues.

    A scope is a string that names what is unavailable: a destination, or a result of `route_scope` or `partial_scope`.

    Attributes:
        rejections: For each destination, the number of permanent rejections since it last accepted an event.
        held_keys: The number of holds in the relay's partitions. Each blocks a key or a destination after a failure.
    """

    def __init__(self) -> None:
        self.held_keys = 0
        self.rejections: Counter[str] = Counter()
        self._started_at: dict[str, float] = {}
        self._last_failure_at: dict[str, float] = {}

    def __bool__(self) -> bool:
        return bool(self._started_at or self.rejections)

    def probe_delay(self, scope: str, now: float, random_fraction: float) -> float:
        """Return the seconds until an event is tried again. ``random_fraction`` shortens the delay by up to 50%."""
        duration = now - self._started_at.get(scope, now)
        max_delay = max(MAX_PROBE_DELAY, self.held_keys / _MAX_PROBES_PER_SECOND)
        return min(max(duration, MIN_PROBE_DELAY), max_delay) * (0.5 + random_fraction / 2)

    def record_failure(self, scope: str, now: float) -> bool:
        """Record a failure. Return True if it starts a new outage."""
        is_new = scope not in self._started_at
        if len(self._started_at) >= _MAX_TRACKED_SCOPES:  # An application may use a new routing key for every event.
            self._started_at.clear()
            self._last_failure_at.clear()
        self._started_at.setdefault(scope, now)
        self._last_failure_at[scope] = now
        return is_new

    def record_confirmed(self, messages: Iterable[Message], now: float) -> set[str]:
        """Record that the broker confirmed these messages, and return the scopes whose outage has ended.

        An outage also ends if its scope has not failed for ``2 * MAX_PROBE_DELAY`` seconds.
        """
        scopes = {scope for message in messages for scope in (message.destination, route_scope(message))}
        for scope in scopes & self.rejections.keys():
            del self.rejections[scope]
        ended = scopes & self._started_at.keys()
        ended |= {scope for scope, failed_at in self._last_failure_at.items() if now - failed_at > 2 * MAX_PROBE_DELAY}
        for scope in ended:
            del self._started_at[scope]
            del self._last_failure_at[scope]
        return ended

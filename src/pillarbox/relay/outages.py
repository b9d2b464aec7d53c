"""Tracking outages of the broker (with a circuit breaker) and of single destinations.

An outage never counts towards an event's retry limit. `failure_history` finds the failures that only look like one.
A probe is a publish that tests whether the outage has ended.
All times are passed in, as seconds of a monotonic clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal

from pillarbox.events.message import Message

MIN_PROBE_DELAY: Final = 1.0
MAX_PROBE_DELAY: Final = 15.0
"""The longest delay, in seconds, before an unavailable destination is tried again."""

MAX_CONSECUTIVE_REJECTIONS: Final = 20
"""If a destination rejects more events than this in a row, it is treated as unavailable."""

_MAX_PROBES_PER_SECOND: Final = 200
"""If many keys are blocked, probe delays grow to limit probes to about this rate and not slow other destinations."""

_MAX_TRACKED_SCOPES: Final = 10_000


@dataclass(slots=True)
class CircuitBreaker:
    """A circuit breaker for the broker. While it is open, one event is tried as a probe every ``interval`` seconds."""

    interval: float = 1.0
    _last_failure_at: float | None = None
    _outage_started_at: float | None = None

    @property
    def is_open(self) -> bool:
        """True from the first failure of an outage until a probe succeeds."""
        return self._last_failure_at is not None

    def permit(self, now: float) -> Literal["full", "probe", "wait"]:
        """Return whether the relay may publish a full batch, a single probe, or nothing."""
        if self._last_failure_at is None:
            return "full"
        return "probe" if now - self._last_failure_at >= self.interval else "wait"

    def seconds_until_probe(self, now: float) -> float:
        """Return the time until the next probe, or 0 if the relay may publish now."""
        return 0.0 if self._last_failure_at is None else max(0.0, self._last_failure_at + self.interval - now)

    def outage_duration(self, now: float) -> float:
        """Return how long the current outage has lasted, or 0 if there is none."""
        return 0.0 if self._outage_started_at is None else now - self._outage_started_at

    def record_failure(self, now: float) -> bool:
        """Record that the broker is unreachable. Return True if this opened the breaker."""
        was_closed = self._last_failure_at is None
        self._last_failure_at = now
        if was_closed:
            self._outage_started_at = now
        return was_closed

    def record_success(self) -> bool:
        """Record that the broker has answered. Return True if this closed the breaker."""
        was_open = self._last_failure_at is not None
        self._last_failure_at = self._outage_started_at = None
        return was_open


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

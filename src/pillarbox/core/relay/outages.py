"""Tracking outages of single destinations. `broker_outage` tracks those of the whole broker.

An outage never counts towards an event's retry limit. `failure_history` finds the failures that only look like one.
A probe is a publish that tests whether the outage has ended.

Many failing events look the same as an outage, and only trying an event shows whether it fails too. Therefore:

* The relay holds a whole destination only if the publisher knows that no event is the cause.
* Otherwise every key is tried without waiting for other keys, and only a key that fails is held.
* The held keys are retried slowly (`extra_probe_delay`) until the destination accepts an event (`recovery_seconds`).

All times are passed in, as seconds of a monotonic clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from pillarbox.events.message import Message

MIN_PROBE_DELAY: Final = 1.0
MAX_PROBE_DELAY: Final = 15.0
"""The longest delay, in seconds, before an unavailable destination is tried again."""

MAX_CONSECUTIVE_REJECTIONS: Final = 20
"""If a destination rejects more events than this in a row, it is treated as unavailable."""

MAX_HELD_KEYS: Final = 100_000
"""If this many keys of a destination are held and it accepts nothing, the relay holds it entirely, to limit memory."""

_KEYS_WITHOUT_EXTRA_DELAY: Final = 16

_MAX_PROBES_PER_SECOND: Final = 200
"""If many keys are blocked, probe delays grow to limit probes to about this rate and not slow other destinations."""

_MAX_TRACKED_SCOPES: Final = 10_000


class Scope(NamedTuple):
    """What is unavailable: a destination, or only the ``part`` of it that `route_scope` or `partial_scope` names."""

    destination: str
    part: str = ""

    def __str__(self) -> str:
        return f"{self.destination} ({self.part})" if self.part else self.destination


def route_scope(message: Message) -> Scope:
    """Return the scope for an outage of one routing key of a destination."""
    return Scope(message.destination, message.routing_key or message.event_type)


def partial_scope(destination: str) -> Scope:
    """Return the scope for an outage of only some keys, such as one partition of a Kafka topic."""
    return Scope(destination, "some keys")


def extra_probe_delay(held_keys: int, random_fraction: float) -> float:
    """Return the seconds to add to a key's delay, so that all held keys together are tried about twice per second."""
    return max(0.0, held_keys / _KEYS_WITHOUT_EXTRA_DELAY - 1) * MAX_PROBE_DELAY * random_fraction


def recovery_seconds(held_keys: int) -> float:
    """Return the time over which to spread the retries of a destination that has just accepted an event."""
    return max(MIN_PROBE_DELAY, held_keys / _MAX_PROBES_PER_SECOND)


class DestinationOutages:
    """Tracks destinations that are unavailable although the broker answers.

    Examples are a topic that is missing, has no leader, or denies writes. If the events for such a topic stayed in the
    queue, they would be at the front of every batch. They are therefore moved to `pillarbox_parked`. Their next attempt
    is delayed by about as long as the outage has already lasted, so they are tried less often as it continues.

    Attributes:
        rejections: For each destination, the number of permanent rejections since it last accepted an event.
        held_keys: The number of holds in the relay's partitions. Each blocks a key or a destination after a failure.
    """

    def __init__(self) -> None:
        self.held_keys = 0
        self.rejections: Counter[str] = Counter()
        self._started_at: dict[Scope, float] = {}
        self._last_failure_at: dict[Scope, float] = {}

    def __bool__(self) -> bool:
        return bool(self._last_failure_at or self.rejections)

    def probe_delay(self, scope: Scope, now: float, random_fraction: float) -> float:
        """Return the seconds until an event is tried again. ``random_fraction`` shortens the delay by up to 50%."""
        duration = now - self._started_at.get(scope, now)
        max_delay = max(MAX_PROBE_DELAY, self.held_keys / _MAX_PROBES_PER_SECOND)
        return min(max(duration, MIN_PROBE_DELAY), max_delay) * (0.5 + random_fraction / 2)

    def record_failure(self, scope: Scope, now: float) -> bool:
        """Record a failure. Return True if it starts a new outage."""
        is_new = scope not in self._started_at
        if len(self._last_failure_at) >= _MAX_TRACKED_SCOPES:  # Each event may have a new routing key.
            self._started_at.clear()
            self._last_failure_at.clear()
        self._started_at.setdefault(scope, now)
        self._last_failure_at[scope] = now
        return is_new

    def record_confirmed(self, messages: Iterable[Message]) -> set[Scope]:
        """Record that the broker confirmed these messages, and return the scopes whose outage has ended."""
        if not (self._started_at or self.rejections):
            return set()
        routes = set(map(route_scope, messages))
        for route in routes:
            del self.rejections[route.destination]
        ended = (routes | {Scope(route.destination) for route in routes}) & self._started_at.keys()
        for scope in ended:
            del self._started_at[scope]
        return ended

    def take_recovered(self, now: float) -> set[str]:
        """Forget the scopes without a recent failure. Return their destinations, unless these still fail entirely."""
        scopes = [scope for scope, failed_at in self._last_failure_at.items() if now - failed_at > 2 * MAX_PROBE_DELAY]
        for scope in scopes:
            self._started_at.pop(scope, None)
            del self._last_failure_at[scope]
        return {scope.destination for scope in scopes if Scope(scope.destination) not in self._last_failure_at}

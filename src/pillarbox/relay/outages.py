"""Tracking outages of single destinations. `broker_outage` tracks those of the whole broker.

An outage never counts towards an event's retry limit. `failure_history` finds the failures that only look like one.
A probe is a publish that tests whether the outage has ended.
All times are passed in, as seconds of a monotonic clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

from pillarbox.events.message import Message

MIN_PROBE_DELAY: Final = 1.0
MAX_PROBE_DELAY: Final = 15.0
"""The longest delay, in seconds, before an unavailable destination is tried again."""

MAX_CONSECUTIVE_REJECTIONS: Final = 20
"""If a destination rejects more events than this in a row, it is treated as unavailable."""

_MAX_PROBES_PER_SECOND: Final = 200
"""If many keys are blocked, probe delays grow to limit probes to about this rate and not slow other destinations."""

_MAX_TRACKED_SCOPES: Final = 10_000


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

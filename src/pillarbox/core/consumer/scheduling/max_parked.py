"""The limits on parked events. Failures can reach them, and the consumer then stops fetching. Busy keys cannot."""

from __future__ import annotations

from typing import Final

from pillarbox.core.consumer.settings import FailurePolicy
from pillarbox.core.inbox.parking import Usage
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

MAX_BACKLOG_FRACTION: Final = 0.25
"""Once this fraction of either limit is used, a busy key's events stay in the buffer and in the broker."""

_WARNING_FRACTION: Final = 0.5


class ParkedCapacity:
    """Tracks the use of ``max_parked`` and ``max_parked_bytes``. Only the parking worker changes it.

    Attributes:
        problem: Why the consumer has stopped fetching, or an empty string.
        max_backlog: The most events to park for busy keys.
    """

    def __init__(self, consumer: str, policy: FailurePolicy) -> None:
        self.usage = Usage()
        self.problem = ""
        self.max_backlog = int(policy.max_parked * MAX_BACKLOG_FRACTION)
        self._consumer = consumer
        self._policy = policy
        self._fraction = 0.0

    @property
    def accepts_backlog(self) -> bool:
        return self._fraction < MAX_BACKLOG_FRACTION

    def add(self, events: int, size: int) -> None:
        """Count newly parked events, until the next `update` counts them in the database."""
        self.update(Usage(self.usage.events + events, self.usage.size + size))

    def update(self, usage: Usage) -> None:
        policy, previous = self._policy, self._fraction
        self.usage = usage
        self._fraction = max(usage.events / policy.max_parked, usage.size / policy.max_parked_bytes)
        self.problem = f"fetching has stopped, because {self._describe_usage()}" if self._fraction >= 1 else ""
        if previous < 1 <= self._fraction:
            advice = 'if they are malformed messages that you do not need, set on_malformed="drop" and discard them'
            _log.error("consumer %s: %s; %s", self._consumer, self.problem, advice)
        elif previous < _WARNING_FRACTION <= self._fraction:
            _log.warning("consumer %s: %s; fetching stops at the limit", self._consumer, self._describe_usage())

    def _describe_usage(self) -> str:
        (events, size), most_events, most_bytes = self.usage, self._policy.max_parked, self._policy.max_parked_bytes
        return f"{events:,} of {most_events:,} events and {size:,} of {most_bytes:,} bytes are parked"

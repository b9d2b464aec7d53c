"""A consumer's own retry topics and queues: names, what a message carries while it waits, and those read too early.

What comes from there is stripped of these headers again: a handler sees the message as it was at first.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from typing import Final, NamedTuple

from pillarbox.brokers.consuming import Incoming
from pillarbox.events.codec import format_utc
from pillarbox.retry import RetryPolicy

OUTAGE_RETRY: Final = RetryPolicy(base=0.5, cap=10.0, max_attempts=2**31)
"""Pauses while a database or broker is away; never exhausted, because no event is at fault."""

ATTEMPTS: Final = "retryAttempts"
DUE: Final = "retryDue"
REASON: Final = "retryReason"
POSITION: Final = "retryPosition"
"""Where the original stood, for a dead letter that may follow."""

HEADERS: Final = frozenset({ATTEMPTS, DUE, REASON, POSITION})


class Waited(NamedTuple):
    """What the retry headers say. ``due`` is seconds since 1970 by the clock of whoever put it there."""

    attempts: int
    due: float
    position: str


def retry_name(source: str, consumer: str) -> str:
    """The topic or queue from which ``consumer``, and nobody else, gets messages of ``source`` again."""
    return f"{source}.{consumer}.retry"


def retry_headers(
    position: str, seconds: float, reason: str, attempts: int, now: datetime | None = None
) -> list[tuple[str, str]]:
    """Headers to add to a message that comes again in ``seconds``; ``position`` is where the original stood."""
    due = datetime.fromtimestamp((now or datetime.now(UTC)).timestamp() + max(0.0, seconds), UTC)
    return [(ATTEMPTS, str(attempts)), (DUE, format_utc(due)), (REASON, reason), (POSITION, position)]


def read_retry_headers(headers: Mapping[str, str]) -> Waited:
    """Read them back. What is missing or no number (somebody else wrote to the topic) counts as 0: it goes at once.

    >>> read_retry_headers({"retryAttempts": "2", "retryDue": "1970-01-01T00:00:10Z"})
    Waited(attempts=2, due=10.0, position='')
    """
    attempts, due = headers.get(ATTEMPTS, ""), 0.0
    with suppress(ValueError, OverflowError):
        due = datetime.fromisoformat(headers.get(DUE, "")).timestamp()
    known = attempts.isascii() and attempts.isdecimal() and len(attempts) < 10
    return Waited(int(attempts) if known else 0, due, headers.get(POSITION, ""))


def without_retry_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """The headers that the message had before it was put back."""
    return {name: value for name, value in headers.items() if name not in HEADERS}


class DelayedMessages:
    """Messages that were read before they are due (seconds since 1970, like ``now``), handed out in that order.

    Bounded: who fills it stops reading when it is full. They are read ahead so that one that waits for long does not
    hold up those behind it.

    >>> delayed = DelayedMessages()
    >>> delayed.add(Incoming("orders", {}, b"later", None, 1, False), due=20.0)
    >>> delayed.add(Incoming("orders", {}, b"sooner", None, 2, False), due=10.0)
    >>> [one.body for one in delayed.take(now=12.0, limit=5)]
    [b'sooner']
    """

    def __init__(self, *, most: int = 1_000, most_bytes: int = 16 * 1024 * 1024) -> None:
        self._most = most
        self._most_bytes = most_bytes
        self._heap: list[tuple[float, int, Incoming]] = []
        self._order = count()
        self.size = 0

    @property
    def full(self) -> bool:
        """True when nothing more should be read ahead."""
        return len(self._heap) >= self._most or self.size >= self._most_bytes

    def add(self, incoming: Incoming, due: float = 0.0) -> None:
        """Keep it until ``due``."""
        heapq.heappush(self._heap, (due, next(self._order), incoming))
        self.size += len(incoming.body)

    def take(self, now: float, limit: int) -> list[Incoming]:
        """Up to ``limit`` of those that are due."""
        found: list[Incoming] = []
        while self._heap and len(found) < limit and self._heap[0][0] <= now:
            _, _, incoming = heapq.heappop(self._heap)
            self.size -= len(incoming.body)
            found.append(incoming)
        return found

    def next_in(self, now: float, at_most: float) -> float:
        """Seconds until the next one is due, from 0 to ``at_most``."""
        return min(max(self._heap[0][0] - now, 0.0), at_most) if self._heap else at_most

    def forget_lost(self, holds: Callable[[Incoming], bool]) -> None:
        """Drop those that the broker took back."""
        self._heap = [entry for entry in self._heap if holds(entry[2])]
        heapq.heapify(self._heap)
        self.size = sum(len(incoming.body) for _, _, incoming in self._heap)

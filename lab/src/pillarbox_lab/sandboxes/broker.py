"""What the sandbox on every broker offers: one destination for a cell, and all that the broker tells of it."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from pillarbox.events.destination import Destination
from pillarbox.testing.proxy import Address
from pillarbox_lab.model import NotVisible, Record


class BrokerSandbox(Protocol):
    """One broker, and in it the destination of one cell."""

    @property
    def name(self) -> str:
        """kafka, rabbitmq, embedded."""
        ...

    @property
    def address(self) -> Address | None:
        """Of the node that a proxy can stand before. None: :meth:`through` says why there can be none."""
        ...

    @property
    def url(self) -> str: ...

    @property
    def destination(self) -> Destination: ...

    def source(self, consumer: str) -> str:
        """What this consumer reads: the topic, or a queue of its own bound to the exchange. Made when asked for."""
        ...

    def source_options(self, member: str = "") -> Mapping[str, Any]:
        """Options of the consumer's source, so that a killed consumer's share goes on elsewhere within seconds.

        On Kafka, who comes back as the same ``member`` has its share at once.
        """
        ...

    def through(self, port: int) -> str | NotVisible:
        """The broker's URL through a proxy on 127.0.0.1, or why there is none (Kafka brokers advertise themselves)."""
        ...

    def records(self) -> tuple[Record, ...]:
        """Everything that the destination holds, in order; nothing is taken out."""
        ...

    def state(self) -> Mapping[str, Any]:
        """Replicas, minimum and current in-sync replicas by partition; or type, length and members of the queues."""
        ...

    def committed(self, consumer: str) -> Mapping[str, Any]:
        """The group's committed offsets and the ends, or the queue's ready and unacknowledged messages."""
        ...

    def settings(self) -> Mapping[str, Any]:
        """Its version, and what matters of how the destination is made."""
        ...

    def clock_offset(self) -> float | NotVisible:
        """The broker's clock minus this process's, in seconds."""
        ...


ASKED: Final = 9


def offset(ask: Callable[[], float], *, times: int = ASKED, now: Callable[[], float] = time.time) -> float:
    """The server's clock minus ours, in seconds: of ``times`` answers the one that came back soonest counts.

    Its error is half that answer's round trip at most, plus the resolution of what ``ask`` returns.

    >>> ticks = iter([10.0, 10.2, 20.0, 20.02])
    >>> round(offset(lambda: 25.01, times=2, now=lambda: next(ticks)), 3)
    5.0
    """
    best = (float("inf"), 0.0)
    for _ in range(times):
        before = now()
        theirs = ask()
        after = now()
        best = min(best, (after - before, theirs - (before + after) / 2))
    return best[1]

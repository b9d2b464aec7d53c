"""The interface of a broker *sandbox*: a temporary topic or exchange that the lab creates for one test.

A method that cannot provide its value returns `NotVisible`, which contains the reason.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from pillarbox.events.destination import Destination
from pillarbox_lab.model import NotVisible, Record
from pillarbox_lab.ports import Address


class BrokerSandbox(Protocol):
    """A temporary topic or exchange, with methods to inspect it."""

    @property
    def name(self) -> str:
        """The kind of broker: ``kafka``, ``rabbitmq``, ``rocketmq`` or ``database``."""
        ...

    @property
    def address(self) -> Address | None:
        """The address to which a proxy forwards, or None if no proxy can be used (`url_through_proxy` says why)."""
        ...

    @property
    def url(self) -> str: ...

    @property
    def destination(self) -> Destination: ...

    def source(self, consumer: str) -> str:
        """Return the topic or queue that a consumer reads from, creating the queue if necessary."""
        ...

    def source_options(self, member: str = "") -> Mapping[str, Any]:
        """Return consumer options that let another process take over from a killed consumer within seconds.

        On Kafka, ``member`` identifies the process. If it restarts under that name, it regains its partitions at once.
        """
        ...

    def url_through_proxy(self, port: int) -> str | NotVisible:
        """Return the broker's URL through a proxy on this local port, or the reason why a proxy cannot be used."""
        ...

    def records(self) -> tuple[Record, ...]:
        """Return all messages in the destination, in order, without consuming them."""
        ...

    def state(self) -> Mapping[str, Any]:
        """Return the replication state of the partitions, or the type, length and replicas of the queues."""
        ...

    def consumer_position(self, consumer: str) -> Mapping[str, Any]:
        """Return the group's committed and end offsets, or the queue's ready and unacknowledged message counts."""
        ...

    def settings(self) -> Mapping[str, Any]:
        """Return the broker's version and the relevant settings of the destination."""
        ...

    def clock_offset(self) -> float | NotVisible:
        """Return the broker's clock minus the local clock, in seconds."""
        ...


def measure_clock_offset(
    read_clock: Callable[[], float], *, samples: int = 9, now: Callable[[], float] = time.time
) -> float:
    """Return a server's clock minus the local clock, in seconds, using the sample with the shortest round trip.

    The error is at most half of that round trip, plus the resolution of ``read_clock``.

    >>> ticks = iter([10.0, 10.2, 20.0, 20.02])
    >>> round(measure_clock_offset(lambda: 25.01, samples=2, now=lambda: next(ticks)), 3)
    5.0
    """
    shortest_round_trip = float("inf")
    offset = 0.0
    for _ in range(samples):
        before = now()
        server_time = read_clock()
        after = now()
        sample = (after - before, server_time - (before + after) / 2)
        shortest_round_trip, offset = min((shortest_round_trip, offset), sample)

    return offset

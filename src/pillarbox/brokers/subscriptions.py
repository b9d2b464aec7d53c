"""The interface through which `pillarbox status` asks a broker who reads its messages, and how many are waiting."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Destination

TEMPORARY_PREFIX: Final = "temporary:"
"""Begins the name of a consumer that needs no events once it has stopped. Other services see only a consumer's name."""


class Subscription(NamedTuple):
    """The state of one consumer on one topic or queue, as the broker reports it.

    Attributes:
        consumer: The name of the consumer or group. Empty for a queue, if the broker does not know who reads it.
        source: The topic or queue.
        members: The number of connected processes, or None if the broker cannot tell.
        waiting: The number of messages that have not been acknowledged, including those that a process has fetched.
        oldest_age: How many seconds the oldest of them has waited at least, or None if the broker cannot tell.
        destinations: The names of the requested destinations whose messages arrive here.
        hosts: The addresses of the connected processes, if known.
        discards: The ways in which the queue can discard unread messages, or None if that was not checked.
        position: A value that changes when the consumer reads, and not when messages expire. Empty if there is none.
        in_flight: Without ``members``, the number of waiting messages that a process has fetched.
        retention: Without a ``position``, the seconds after which unread messages expire. By default, they never do.
        is_other_client: Whether the group certainly does not belong to a Pillarbox consumer.

    Example:
        Subscription("stock", "orders", members=2, waiting=130, oldest_age=0.4, destinations=["orders"])
    """

    consumer: str
    source: str
    members: int | None
    waiting: int
    oldest_age: float | None = None
    destinations: Sequence[str] = ()
    hosts: Sequence[str] = ()
    discards: Sequence[str] | None = None
    position: str = ""
    in_flight: int = 0
    retention: float = math.inf
    is_other_client: bool = False


class SubscriptionReport(NamedTuple):
    """The result of a `BrokerAdapter`'s ``subscriptions`` function.

    Attributes:
        subscriptions: The subscriptions to the requested destinations, and those of the requested consumers.
        searched: The names of the destinations that exist, and whose subscriptions are certainly all listed.
        problem: Why a part of the answer is missing, such as a missing privilege. Empty if nothing is missing.

    Example:
        SubscriptionReport([Subscription("", "stock", 1, 0)], problem="listing the queues is not allowed")
    """

    subscriptions: Sequence[Subscription] = ()
    searched: Sequence[str] = ()
    problem: str = ""


Destinations = Sequence[Destination]
KnownConsumers = Sequence[tuple[str, str]]
"""Pairs of a consumer's name and one of its topics or queues."""


def seconds_until(deadline: float) -> float:
    """Return the time until a monotonic deadline. Raise BrokerUnavailableError (PB-005) if it has passed."""
    seconds = deadline - time.monotonic()
    if seconds <= 0:
        raise BrokerUnavailableError("The broker did not list its consumers in time.")
    return seconds

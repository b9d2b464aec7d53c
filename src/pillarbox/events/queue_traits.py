"""The properties of a queue that affect the guarantees. Sources find them, and heartbeats store them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec


class QueueTraits(msgspec.Struct, frozen=True):
    """What a source has found out about a queue. A source may have a dict ``traits`` with one for each queue.

    Attributes:
        single_active: Whether the broker delivers to only one of the subscribed processes.
        leased: Whether only the process that has the lease is subscribed.
        unordered_reason: Why the events of one key can be handled out of order, or an empty string.
        discards: The ways in which the queue can discard unread messages.
    """

    single_active: bool = False
    leased: bool = False
    unordered_reason: str = ""
    discards: Sequence[str] = ()


COMPETING: Final = "the consumer has competing=True, so its processes divide each key's events"

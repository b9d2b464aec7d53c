"""A batch of messages with their outcomes, and what keeps its order: the messages of one ordering key."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from typing import Final

from pillarbox.brokers.publishing import Confirmed, Outcome, Unavailable, Unknown, Withheld
from pillarbox.events.message import Message

OrderingKey = tuple[str, str]
"""Destination and key."""

OUT_OF_TIME: Final = Withheld("not sent: all before it was confirmed, but the time for this call was over")
"""Nobody's fault, neither the message's nor the destination's: it goes with the next call."""

_SILENCE: Final = Unknown("no answer came for it in time", destination_healthy=False)


class MessageBatch:
    """The messages of one call of publish, and their outcomes as they come.

    >>> MessageBatch([]).results()
    []
    """

    __slots__ = ("messages", "outcomes", "unordered")

    def __init__(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> None:
        self.messages = messages
        self.unordered: Collection[int] = frozenset(unordered) if unordered else ()
        self.outcomes: list[Outcome | None] = [None] * len(messages)

    def ordering_key(self, index: int) -> OrderingKey | None:
        """None for a message that waits for no other, and that no other waits for."""
        message = self.messages[index]
        return None if message.key is None or index in self.unordered else (message.destination, message.key)

    def unanswered(self) -> list[int]:
        """The messages without an outcome."""
        return [index for index, outcome in enumerate(self.outcomes) if outcome is None]

    def results(self) -> list[Outcome]:
        """One outcome per message. What nobody answered for may have been sent."""
        return [_SILENCE if outcome is None else outcome for outcome in self.outcomes]


class AwaitedBatch(MessageBatch):
    """Written by a connection's thread, and awaited by another. The first outcome of a message stands."""

    __slots__ = ("answers", "done", "left")

    def __init__(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> None:
        super().__init__(messages, unordered)
        self.answers = 0  # that the broker gave so far, confirmations and refusals
        self.left = len(messages)  # without an outcome
        self.done = threading.Event()

    def settle(self, index: int, outcome: Outcome) -> bool:
        """Give the message this outcome; False when it has one already. ``done`` is for the caller to set."""
        if self.outcomes[index] is not None:
            return False
        self.outcomes[index] = outcome
        self.left -= 1
        return True


class BlockedKeys(dict[OrderingKey | None, Withheld]):
    """Ordering keys with a message that was not confirmed, and the outcome of those behind it."""

    __slots__ = ()

    def block(self, key: OrderingKey | None, message: Message) -> None:
        """``message`` was not confirmed. The first one of a key is the one that is named."""
        if key is not None and key not in self:
            self[key] = withheld(message)


def withheld(message: Message) -> Withheld:
    """What the later messages of its key are, when ``message`` was not confirmed."""
    return Withheld(f"not sent: it waits for event {message.event_id} of its key, which is not confirmed")


# JOINED The partition of a key, as Kafka's Java client and librdkafka's ``murmur2_random`` compute it.
# JOINED
# JOINED A key therefore lands on the same partition number in the embedded log and in a Kafka topic of as many
# partitions. JOINED The algorithm is MurmurHash2 by Austin Appleby (public domain) with the seed of Kafka's
# ``Utils.murmur2``.
_SEED = 0x9747B28C
_M = 0x5BD1E995
_MASK = 0xFFFFFFFF


def murmur2(data: bytes) -> int:
    """The 32-bit hash of ``data``, unsigned."""
    length = len(data)
    h = _SEED ^ length
    whole = length & ~3
    for at in range(0, whole, 4):
        k = int.from_bytes(data[at : at + 4], "little") * _M & _MASK
        k = (k ^ (k >> 24)) * _M & _MASK
        h = (h * _M & _MASK) ^ k
    if whole < length:
        h = (h ^ int.from_bytes(data[whole:], "little")) * _M & _MASK
    h = (h ^ (h >> 13)) * _M & _MASK
    return h ^ (h >> 15)


@lru_cache(maxsize=16_384)
def partition_of_key(key: str, partitions: int) -> int:
    """The partition, from 0, that ``key`` belongs to."""
    return (murmur2(key.encode("utf-8")) & 0x7FFFFFFF) % partitions


# JOINED Publishing through a client that sends one message at a time, and raises when it cannot.


def publish_one_by_one(
    messages: Sequence[Message],
    unordered: Collection[int],
    send: Callable[[Message], Outcome],
    seconds: float,
) -> list[Outcome]:
    """``Publisher.publish`` by ``send``, which is not called after ``seconds``. What it raises is an outage."""
    batch, blocked, end = MessageBatch(messages, unordered), BlockedKeys(), time.monotonic() + seconds
    outcomes: list[Outcome] = []
    for index, message in enumerate(messages):
        key = batch.ordering_key(index)
        try:
            outcome = blocked.get(key) or (send(message) if time.monotonic() < end else OUT_OF_TIME)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own
            why = f"{type(error).__name__}: {error}"
            return [
                *outcomes,
                Unknown(why, destination_healthy=False),
                *[Unavailable(why)] * len(messages[index + 1 :]),
            ]
        if not isinstance(outcome, Confirmed):
            blocked.block(key, message)
        outcomes.append(outcome)
    return outcomes

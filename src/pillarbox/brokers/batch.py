"""A batch of messages with their outcomes, and what keeps its order: the messages of one ordering key."""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from typing import Final

from pillarbox.brokers.outcomes import Outcome, Unknown, Withheld
from pillarbox.events.message import Message

DestinationKey = tuple[str, str]
"""Destination and key."""

NO_TIME: Final = Withheld("not sent: all before it was confirmed, but the time for this call was over")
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

    def ordering_key(self, index: int) -> DestinationKey | None:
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


class BlockedKeys(dict[DestinationKey | None, Withheld]):
    """Ordering keys with a message that was not confirmed, and the outcome of those behind it."""

    __slots__ = ()

    def block(self, key: DestinationKey | None, message: Message) -> None:
        """``message`` was not confirmed. The first one of a key is the one that is named."""
        if key is not None and key not in self:
            self[key] = withheld(message)


def withheld(message: Message) -> Withheld:
    """What the later messages of its key are, when ``message`` was not confirmed."""
    return Withheld(f"not sent: it waits for event {message.event_id} of its key, which is not confirmed")

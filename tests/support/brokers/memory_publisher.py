"""A fake publisher, for testing relays without a broker."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Collection, Sequence

from pillarbox.brokers.ordering import BlockedKeys, MessageBatch
from pillarbox.brokers.publishing import (
    Confirmed,
    Outcome,
    Publisher,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
    Withheld,
)
from pillarbox.events.message import Message

Answer = Callable[[Message], Outcome | None]
"""Returns the outcome for a message, or None to confirm it."""


class MemoryPublisher(Publisher):
    """A thread-safe publisher that stores messages in a list.

    Args:
        answer: Called with each message. Returns the message's outcome, or None to confirm it. A message with the
            outcome ``Unknown`` is still stored, as if the broker's response had been lost. By default, every message is
            confirmed.

    Attributes:
        arrived: The stored messages, in order.
        down: Set it to True to simulate an outage, in which messages are ``Unavailable``.
        calls: The number of calls to ``publish``.

    Example:
        >>> from pillarbox.brokers import Rejected
        >>> def reject_refunds(message):
        ...     return Rejected("not allowed", certain=True) if message.destination == "refunds" else None
        >>> publisher = MemoryPublisher(reject_refunds)
    """

    capabilities = PublisherCapabilities(scheme="memory", positions=True, headers=True)

    def __init__(self, answer: Answer | None = None) -> None:
        self.answer = answer
        self.arrived: list[Message] = []
        self.down = False
        self.calls = 0
        self._offsets: Counter[str] = Counter()
        self._lock = threading.Lock()

    def open(self) -> None:
        """Do nothing, because there is no connection."""

    def close(self) -> None:
        """Do nothing. ``arrived`` remains readable."""

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Store the messages. After an unconfirmed message, later ones with its key are skipped as ``Withheld``.

        Args:
            messages: The messages to publish. ``answer`` is not called for those that are withheld.
            unordered: The indexes of messages that are exempt from ordering. Defaults to no indexes.

        Returns:
            One outcome per message, in the same order.
        """
        batch = MessageBatch(messages, unordered)
        blocked = BlockedKeys()
        with self._lock:
            self.calls += 1
            for index, message in enumerate(messages):
                key = batch.ordering_key(index)
                outcome = blocked.get(key) or self._publish_one(message)
                batch.outcomes[index] = outcome
                if not isinstance(outcome, Confirmed):
                    blocked.block(key, message)

        return batch.results()

    def _publish_one(self, message: Message) -> Outcome:
        if self.down:
            return Unavailable("the memory broker is down")
        if not message.destination:
            return Rejected("the destination's name is empty", scope="event", certain=True)

        outcome = self.answer(message) if self.answer else None
        if isinstance(outcome, (Rejected, Unavailable, Withheld)):
            return outcome

        self.arrived.append(message)
        offset = self._offsets[message.destination]
        self._offsets[message.destination] += 1

        if isinstance(outcome, (Unknown, Confirmed)):
            return outcome
        return Confirmed(partition=0, offset=offset)

"""The publisher's twin in memory: for tests of relays and of users' code, without a broker."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Collection, Sequence

from pillarbox.brokers.ordering import BlockedKeys, MessageBatch
from pillarbox.brokers.publishing import (
    Confirmed,
    Outcome,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
    Withheld,
)
from pillarbox.events.message import Message

Answer = Callable[[Message], Outcome | None]
"""Says what happens to a message; None: it is confirmed."""


class MemoryPublisher:
    """Keeps what it is given, in order, in ``arrived``. Safe between threads.

    ``answer`` decides each message's outcome; what it answers with Unknown has arrived all the same, as on a broker
    whose answer was lost. While ``down`` is True every message is Unavailable. ``calls`` counts
    the calls of publish.

    >>> publisher = MemoryPublisher()
    >>> publisher.publish([])
    []
    """

    capabilities = PublisherCapabilities(scheme="memory", positions=True, headers=True)

    def __init__(self, answer: Answer | None = None) -> None:
        self.answer = answer
        self.arrived: list[Message] = []
        self.down = False
        self.calls = 0
        self._offsets: Counter[str] = Counter()
        self._lock = threading.Lock()

    @classmethod
    def from_url(cls, url: str, *, deadline: float) -> MemoryPublisher:
        """``memory:`` has nothing to configure; what arrives is gone with the process."""
        return cls()

    def open(self) -> None:
        """Nothing to connect."""

    def close(self) -> None:
        """Nothing to disconnect; ``arrived`` stays readable."""

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """One outcome per message; behind one of a key that is not confirmed, nothing arrives and nobody is asked."""
        batch, blocked = MessageBatch(messages, unordered), BlockedKeys()
        with self._lock:
            self.calls += 1
            for index, message in enumerate(messages):
                key = batch.ordering_key(index)
                outcome = batch.outcomes[index] = blocked.get(key) or self._one(message)
                if not isinstance(outcome, Confirmed):
                    blocked.block(key, message)
        return batch.results()

    def _one(self, message: Message) -> Outcome:
        if self.down:
            return Unavailable("the memory broker is down")
        if not message.destination:
            return Rejected("the destination's name is empty", permanent=True)
        outcome = self.answer(message) if self.answer else None
        if isinstance(outcome, (Rejected, Unavailable, Withheld)):
            return outcome
        self.arrived.append(message)
        offset = self._offsets[message.destination]
        self._offsets[message.destination] += 1
        return outcome if isinstance(outcome, (Unknown, Confirmed)) else Confirmed(0, offset)

"""What is to be sent, in which order, over all calls that are under way. Everything here runs on one thread.

JetStream refuses single messages and takes the next ones, so a message goes only when the one before it of its ordering
key is acknowledged; the keys are pipelined among each other. The next call may begin while the one before waits: its
messages stand behind those of the same key.
"""

from __future__ import annotations

from asyncio import TimerHandle
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from pillarbox.brokers.ordering import OUT_OF_TIME, AwaitedBatch, BlockedKeys, OrderingKey, withheld
from pillarbox.brokers.publishing import Confirmed, Outcome
from pillarbox.events.message import Message


class NatsBatch(AwaitedBatch):
    """One call. ``under_way``: its messages that are sent and not answered; ``blocked``: the keys that it holds up."""

    __slots__ = ("blocked", "timers", "under_way")

    def __init__(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> None:
        super().__init__(messages, unordered)
        self.under_way: set[int] = set()
        self.blocked = BlockedKeys()
        self.timers: list[TimerHandle] = []

    def end(self) -> None:
        """Its timers would keep all payloads in memory until the deadline."""
        for timer in self.timers:
            timer.cancel()
        self.done.set()


class QueuedMessage(NamedTuple):
    """A message of a batch."""

    batch: NatsBatch
    at: int

    @property
    def message(self) -> Message:
        """The message itself."""
        return self.batch.messages[self.at]

    @property
    def key(self) -> OrderingKey | None:
        """Its ordering key."""
        return self.batch.ordering_key(self.at)


class SendQueue:
    """Batches end in the order in which they began. ``ready`` holds what may be sent at once."""

    def __init__(self) -> None:
        self.batches: deque[NatsBatch] = deque()
        self.ready: deque[QueuedMessage] = deque()
        self._behind: dict[
            OrderingKey, deque[QueuedMessage]
        ] = {}  # a key is here while one of its messages is on its way

    def begin(self, batch: NatsBatch) -> None:
        """Take the messages of a batch into the queue."""
        self.batches.append(batch)
        for index, message in enumerate(batch.messages):
            one, key = QueuedMessage(batch, index), batch.ordering_key(index)
            if key is None:
                self.ready.append(one)
            elif (blocked := self._blocked(key)) is not None:
                batch.settle(index, blocked)
                batch.blocked.block(key, message)
            elif key in self._behind:
                self._behind[key].append(one)
            else:
                self._behind[key] = deque()
                self.ready.append(one)
        self._end()

    def next_one(self) -> QueuedMessage | None:
        """The next message to send, which is under way from now on."""
        while self.ready:
            one = self.ready.popleft()
            if one.batch.outcomes[one.at] is None:
                one.batch.under_way.add(one.at)
                return one
        return None

    def confirm(self, one: QueuedMessage, outcome: Confirmed) -> None:
        """It is in the broker; the next one of its key may go."""
        if not self._settle(one, outcome):
            return
        key = one.key
        if key is not None and key in self._behind:
            if self._behind[key]:
                self.ready.append(self._behind[key].popleft())
            else:
                del self._behind[key]
        self._end()

    def fail(self, one: QueuedMessage, outcome: Outcome) -> None:
        """It is not in the broker, for all that is known; what stands behind it is withheld."""
        if not self._settle(one, outcome):
            return
        key = one.key
        if key is not None:
            one.batch.blocked.block(key, one.message)
            self._withhold(self._behind.pop(key, ()), one.message, withheld(one.message))
        self._end()

    def fail_rest(self, batch: NatsBatch, outcome: Outcome) -> None:
        """Give every message of the batch that has none this outcome, or withhold it behind one that gets it."""
        for index in batch.unanswered():
            if batch.outcomes[index] is None:  # it may stand behind one that was just failed
                self._drop(QueuedMessage(batch, index), outcome)
        self._end()

    def send_no_more(self, batch: NatsBatch) -> None:
        """What was not sent goes with the next call; what is under way is still waited for."""
        for index in batch.unanswered():
            if index not in batch.under_way and batch.outcomes[index] is None:
                self._drop(QueuedMessage(batch, index), OUT_OF_TIME)
        self._end()

    def _drop(self, one: QueuedMessage, outcome: Outcome) -> None:
        """It has not been sent, and will not be. What is under way before it stays."""
        behind = self._behind.get(one.key) if one.key is not None else None
        if behind is None or one not in behind:
            self.fail(one, outcome)
            return
        tail: list[QueuedMessage] = []
        while not tail or tail[-1] != one:
            tail.append(behind.pop())
        self._withhold(reversed(tail), one.message, outcome)

    def _withhold(self, those: Iterable[QueuedMessage], because_of: Message, outcome: Outcome) -> None:
        for one in those:
            self._settle(one, outcome)
            one.batch.blocked.block(one.key, because_of)

    def _blocked(self, key: OrderingKey) -> Outcome | None:
        """Batches that have not ended hold back what they left unconfirmed: their caller does not know of it yet."""
        return next((batch.blocked[key] for batch in self.batches if key in batch.blocked), None)

    def _settle(self, one: QueuedMessage, outcome: Outcome) -> bool:
        one.batch.under_way.discard(one.at)
        return one.batch.settle(one.at, outcome)

    def _end(self) -> None:
        while self.batches and not self.batches[0].left:
            self.batches.popleft().end()

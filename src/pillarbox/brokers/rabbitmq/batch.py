"""One call of publish on RabbitMQ: who may be sent when, and which delivery tag belongs to which message."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from pillarbox.brokers.ordering import AwaitedBatch, OrderingKey, withheld
from pillarbox.brokers.publishing import Confirmed, Outcome
from pillarbox.events.message import Message


class RabbitBatch(AwaitedBatch):
    """A message is sent only when the one before it of its ordering key is confirmed; until then it is not ``ready``.

    One that fails takes all behind it along: they are withheld.
    """

    __slots__ = ("behind",)

    def __init__(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> None:
        super().__init__(messages, unordered)
        self.behind: dict[int, int] = {}  # one of a key -> the next one, until the first is confirmed

    def ready(self) -> dict[str, list[int]]:
        """The indexes of the messages that may go at once, for each exchange, in order."""
        found: dict[str, list[int]] = {}
        last: dict[OrderingKey, int] = {}
        for index, message in enumerate(self.messages):
            key = self.ordering_key(index)
            if key is not None:
                before = last.get(key)
                last[key] = index
                if before is not None:
                    self.behind[before] = index
                    continue
            found.setdefault(message.destination, []).append(index)
        return found

    def confirm(self, indexes: Iterable[int], outcome: Confirmed) -> list[int]:
        """These are confirmed, if they have no other outcome yet; returns the messages that may go now."""
        outcomes, behind = self.outcomes, self.behind
        freed = []
        for index in indexes:
            if outcomes[index] is None:
                outcomes[index] = outcome
                self.left -= 1
                if behind and index in behind:
                    freed.append(behind.pop(index))
        self._finish()
        return freed

    def fail(self, indexes: Iterable[int], outcome: Outcome) -> None:
        """Give these messages this outcome, and withhold what stands behind them; those that have one keep theirs."""
        for index in indexes:
            if self.settle(index, outcome) and index in self.behind:
                waits, following = withheld(self.messages[index]), self.behind.pop(index, None)
                while following is not None:
                    self.settle(following, waits)
                    following = self.behind.pop(following, None)
        self._finish()

    def fail_rest(self, outcome: Outcome) -> None:
        """Give every message that has no outcome yet this one, or withhold it."""
        self.fail(range(len(self.messages)), outcome)

    def send_no_more(self, outcome: Outcome) -> None:
        """What was to be sent after a confirm gets this outcome; what is under way is still waited for."""
        for index in self.behind.values():
            self.settle(index, outcome)
        self.behind.clear()
        self._finish()

    def _finish(self) -> None:
        if self.left == 0:
            self.done.set()


class DeliveryTags(dict[int, int]):
    """Which message each delivery tag of a confirm channel belongs to, as long as it is in flight.

    Tags count from 1 in the order of sending, per channel. Confirms may come singly, in bulk, and out of order.

    >>> tags = DeliveryTags()
    >>> [tags.sent(index) for index in (7, 8, 9)]
    [1, 2, 3]
    >>> tags.answered(2, multiple=True), tags.answered(2, multiple=False), list(tags.values())
    ([7, 8], [], [9])
    """

    __slots__ = ("_last",)

    def __init__(self) -> None:
        self._last = 0

    def sent(self, index: int) -> int:
        """The message was written to the channel; returns its tag."""
        self._last += 1
        self[self._last] = index
        return self._last

    def answered(self, tag: int, *, multiple: bool) -> list[int]:
        """The messages that this confirm answers: up to ``tag``, or just that one. Known ones are not repeated."""
        if not multiple:
            return [self.pop(tag)] if tag in self else []
        if not self or tag > self._last:
            return []
        # AMQP: tag 0 with multiple means all.
        return [self.pop(one) for one in range(next(iter(self)), (tag or self._last) + 1) if one in self]

"""Collects RabbitMQ's answers for a group of Celery tasks. Kombu itself can only wait for one task at a time."""

from __future__ import annotations

from typing import Any, NamedTuple

from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected
from pillarbox.brokers.tasks.errors import FULL_QUEUE, cause_of_reply


class PublishedTask(NamedTuple):
    """The parts of a task by which a return can be recognized. A return has no delivery tag."""

    exchange: str
    routing_key: str
    id: object

    def may_be(self, returned: PublishedTask) -> bool:
        """Return False only if the returned task is another one. Callers choose IDs, so two tasks can have the same."""
        has_same_route = (self.exchange, self.routing_key) == (returned.exchange, returned.routing_key)
        may_have_same_id = self.id == returned.id or not isinstance(self.id, str)  # Another type may not be kept.
        return has_same_route and may_have_same_id


class Confirmations:
    """Turns on publisher confirms for a py-amqp channel, and matches the answers with the tasks.

    RabbitMQ numbers a channel's messages from 1, and may answer them in any order, or several at once. It *returns* a
    message that reaches no queue, and then still acknowledges it.

    After an exception, the connection must not be used again: py-amqp reopens a closed channel without confirms.
    """

    def __init__(self, channel: Any) -> None:
        self._connection = channel.connection
        self._last_tag = 0
        self._unanswered: dict[int, PublishedTask] = {}  # by delivery tag
        self._outcomes: dict[int, Outcome] = {}

        channel.events["basic_ack"].add(self._on_ack)
        channel.events["basic_nack"].add(self._on_nack)
        channel.events["basic_return"].add(self._on_return)
        channel.confirm_select()

    def expect(self, task: PublishedTask) -> None:
        """Record the task that is published next. This must be called once for each message on the channel."""
        self._last_tag += 1
        self._unanswered[self._last_tag] = task

    def wait(self, timeout: float) -> list[Outcome]:
        """Return the outcomes of the tasks that were published since the previous call, in the same order."""
        while self._unanswered:
            self._connection.drain_events(timeout=timeout)

        outcomes = [self._outcomes[tag] for tag in sorted(self._outcomes)]
        self._outcomes.clear()
        return outcomes

    def _on_ack(self, tag: int, includes_earlier: bool) -> None:
        self._record_answer(tag, Confirmed(), includes_earlier=includes_earlier)

    def _on_nack(self, tag: int, includes_earlier: bool) -> None:
        self._record_answer(tag, Rejected(FULL_QUEUE, scope="route"), includes_earlier=includes_earlier)

    def _record_answer(self, last_tag: int, outcome: Outcome, *, includes_earlier: bool) -> None:
        tags = [tag for tag in self._unanswered if tag <= last_tag] if includes_earlier else [last_tag]
        for tag in tags:
            del self._unanswered[tag]
            self._outcomes.setdefault(tag, outcome)  # A task that was returned stays rejected.

    def _on_return(self, error: Exception, exchange: str, routing_key: str, message: Any) -> None:
        """Reject each task that may be the returned one."""
        returned = PublishedTask(exchange, routing_key, id=(message.headers or {}).get("id"))
        tags = [tag for tag, task in self._unanswered.items() if task.may_be(returned)]

        rejected = Rejected(f"{type(error).__name__}: {error}", scope="route", cause=cause_of_reply(error))
        for tag in tags or self._unanswered:  # If no task matches, it may be any of them.
            self._outcomes[tag] = rejected

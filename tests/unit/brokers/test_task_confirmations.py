"""Each of RabbitMQ's answers is matched with the right Celery task.

These tests script the answers, because a real broker cannot be made to send them in a chosen order.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from types import SimpleNamespace

import pytest

from pillarbox.brokers import Confirmed, Rejected
from pillarbox.brokers.tasks.confirmations import Confirmations, PublishedTask

Answer = tuple[str, tuple[object, ...]]
"""The name of one of py-amqp's events, and its arguments."""

A, B, C = (PublishedTask("tasks", "bill", id=name) for name in "abc")


class ScriptedChannel:
    """A channel of py-amqp and its connection, which receives one answer each time that it waits."""

    def __init__(self) -> None:
        self.connection = self
        self.events = defaultdict[str, set[Callable[..., None]]](set)
        self._answers = deque[Answer]()
        self._confirmations = Confirmations(self)

    def confirm_select(self) -> None: ...

    def drain_events(self, timeout: float) -> None:
        if not self._answers:
            raise TimeoutError

        name, arguments = self._answers.popleft()
        for callback in self.events[name]:
            callback(*arguments)

    def publish(self, tasks: Sequence[PublishedTask], answers: Sequence[Answer]) -> list[type]:
        """Return the type of each task's outcome."""
        for task in tasks:
            self._confirmations.expect(task)

        self._answers += answers
        return [type(outcome) for outcome in self._confirmations.wait(timeout=1)]


def ack(tag: int, *, multiple: bool = False) -> Answer:
    return "basic_ack", (tag, multiple)


def nack(tag: int, *, multiple: bool = False) -> Answer:
    return "basic_nack", (tag, multiple)


def returned(task: PublishedTask) -> Answer:
    message = SimpleNamespace(headers={"id": task.id})
    return "basic_return", (Exception("NO_ROUTE"), task.exchange, task.routing_key, message)


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([ack(2, multiple=True), nack(3)], [Confirmed, Confirmed, Rejected]),
        ([nack(2, multiple=True), ack(3)], [Rejected, Rejected, Confirmed]),
        ([ack(3), ack(2), nack(1)], [Rejected, Confirmed, Confirmed]),
        ([nack(3), ack(2, multiple=True)], [Confirmed, Confirmed, Rejected]),
        ([nack(2), ack(3, multiple=True)], [Confirmed, Rejected, Confirmed]),
        ([returned(C), ack(3), ack(1), ack(2)], [Confirmed, Confirmed, Rejected]),
        ([returned(A), returned(C), ack(3, multiple=True)], [Rejected, Confirmed, Rejected]),
        ([ack(1), returned(B), ack(3), ack(2)], [Confirmed, Rejected, Confirmed]),
    ],
)
def test_each_task_gets_its_own_answer_in_any_order(answers: list[Answer], expected: list[type]) -> None:
    assert ScriptedChannel().publish([A, B, C], answers) == expected


def test_a_later_group_gets_only_its_own_answers() -> None:
    channel = ScriptedChannel()

    assert channel.publish([A, B], [returned(A), ack(2, multiple=True)]) == [Rejected, Confirmed]
    assert channel.publish([A, B], [returned(B), ack(4, multiple=True)]) == [Confirmed, Rejected]


@pytest.mark.parametrize("answers", [[], [ack(3)], [ack(2, multiple=True)], [returned(A), ack(2)]])
def test_a_group_has_no_outcomes_while_an_answer_is_missing(answers: list[Answer]) -> None:
    with pytest.raises(TimeoutError):
        ScriptedChannel().publish([A, B, C], answers)


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        pytest.param(A, Rejected, id="same-id"),
        pytest.param(A._replace(id=b"a"), Rejected, id="id-that-is-not-text"),
        pytest.param(B, Confirmed, id="other-id"),
        pytest.param(A._replace(routing_key="mail"), Confirmed, id="other-routing-key"),
        pytest.param(A._replace(exchange="mail"), Confirmed, id="other-exchange"),
    ],
)
def test_a_return_rejects_each_task_that_it_may_belong_to(other: PublishedTask, expected: type) -> None:
    outcomes = ScriptedChannel().publish([other, A, other], [returned(A), ack(3, multiple=True)])

    assert outcomes == [expected, Rejected, expected]


def test_a_return_that_matches_no_task_rejects_all_unanswered_tasks() -> None:
    answers = [ack(1), returned(A._replace(id="changed")), ack(3, multiple=True)]

    assert ScriptedChannel().publish([A, B, C], answers) == [Confirmed, Rejected, Rejected]

"""A worker that is about to commit may reserve its next job, unless something else waits for that worker."""

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import create_engine

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.handlers.registry import make_handler
from pillarbox.core.consumer.scheduling.jobs import Done
from pillarbox.core.consumer.scheduling.worker_limits import Limits, choose_limits
from pillarbox.events.message import TYPE
from tests.support.consumer.queue_harness import QueueHarness


def make_queue(*keys: str, event_type: str = "known", **options: Any) -> QueueHarness:
    harness = QueueHarness(capacity=20, **{"limits": Limits(1, 1), **options})
    harness.context.handlers.add(make_handler("known", lambda event: None, {}))
    harness.queue.put([IncomingMessage("orders", {TYPE: event_type}, b"", key, 0, redelivered=False) for key in keys])
    return harness


def test_the_successor_gets_the_worker_and_frees_it_when_it_ends() -> None:
    harness = make_queue("a", "b", "c")
    (current,) = harness.take()
    successor = harness.queue.take_successor(current)

    assert harness.queue.settle([(current, Done())]) == [successor]
    assert (successor.incoming.key, harness.take()) == ("b", [])
    assert harness.queue.settle([(successor, Done())]) == []
    assert [job.incoming.key for job in harness.take_all()] == ["c"]


@pytest.mark.parametrize(
    "create",
    [
        pytest.param(lambda: make_queue("a", "a"), id="of the same key"),
        pytest.param(lambda: make_queue("a", "b", event_type="unknown"), id="without a handler"),
    ],
)
def test_some_events_are_no_successors(create: Callable[[], QueueHarness]) -> None:
    harness = create()
    (current,) = harness.take()
    assert harness.queue.take_successor(current) is None


@pytest.mark.parametrize("change", [lambda harness: harness.add_retries(1), lambda harness: harness.pause.set()])
def test_a_waiting_retry_or_a_pause_prevents_a_successor(change: Callable[[QueueHarness], None]) -> None:
    harness = make_queue("a", "b")
    (current,) = harness.take()
    change(harness)
    assert harness.queue.take_successor(current) is None


def test_a_retry_gives_its_worker_back() -> None:
    harness = make_queue("a")
    harness.add_retries(1)
    (retry,) = harness.take()
    assert retry.is_retry
    assert harness.queue.take_successor(retry) is None


def test_a_consumer_with_batches_reserves_no_successor() -> None:
    harness = make_queue("a", "b", "c", batch=2)
    assert harness.queue.take_successor(harness.take()[0]) is None


def test_no_successor_is_reserved_while_another_consumer_waits_for_a_shared_worker() -> None:
    engine = create_engine(f"postgresql+psycopg://db/{uuid4()}")
    first, second = (make_queue(*"abcdefgh", limits=choose_limits(None, engine, all_atomic=True)) for _ in range(2))
    jobs = first.take_all()
    assert first.queue.take_successor(jobs[0]) is not None

    second.take_all()
    assert first.queue.take_successor(jobs[1]) is None


def test_an_idle_worker_is_woken_for_the_key_that_a_worker_has_left_for_its_successor() -> None:
    harness, woken = make_queue("a", "b", "a", limits=Limits(2, 2)), list[bool]()
    (current,) = harness.take()
    harness.queue.take_successor(current)
    assert harness.queue.take(lambda: woken.append(True)) == []

    harness.queue.settle([(current, Done())])
    assert woken == [True]

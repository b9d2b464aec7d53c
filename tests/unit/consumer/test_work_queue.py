"""Between the polling thread and the workers: what is given back to the broker, what is full, and whose turn it is."""

from typing import Any

import pytest
from sqlalchemy import create_engine

from pillarbox import Consumer, ConsumerSettings, Received
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.memory.source import MemoryBroker
from pillarbox.clock import SystemClock
from pillarbox.consumer.failure_handling import (
    Acknowledge,
    Drop,
    MoveToDeadLetters,
    MoveToRetryQueue,
    NextStep,
    NotAttempted,
    RetryLater,
    Revoked,
    WaitForDatabase,
)
from pillarbox.consumer.lifecycle import Flag
from pillarbox.consumer.monitoring import ConsumerStats
from pillarbox.consumer.scheduler import Scheduler
from pillarbox.consumer.work_queue import WorkQueue
from pillarbox.db.consumer_engine import consumer_engine
from pillarbox.errors import InvalidConsumerError


class World:
    """A work queue, and what it was made of."""

    def __init__(self, *, most: int = 8, limit: int = 1) -> None:
        self.stats, self.stop, self.pause = ConsumerStats(), Flag(), Flag()
        scheduler = Scheduler(most, 1 << 20)
        self.queue = WorkQueue(scheduler, self.stats, SystemClock(), self.stop, self.pause, batch=limit, ack_batch=most)

    def put(self, *keys: str | None) -> None:
        self.queue.put([IncomingMessage("orders", {}, b"", key, n, redelivered=False) for n, key in enumerate(keys)])

    def settle(self, step: NextStep) -> None:
        (job,) = self.queue.take()
        self.queue.settle([(job, step)])

    def finished(self) -> list[object]:
        return [incoming.position for incoming in self.queue.take_finished()]


@pytest.mark.parametrize("step", [Acknowledge(), Drop("no matter")])
def test_what_is_finished_is_acknowledged_once(step: NextStep) -> None:
    harness = World()
    harness.put("a", "a")
    harness.settle(step)
    assert (harness.finished(), harness.finished()) == ([0], [])


def test_what_the_broker_took_back_while_it_was_handled_is_never_acknowledged() -> None:
    harness = World()
    harness.put("a", "a", "b")
    harness.settle(Revoked())
    harness.queue.remove_revoked(lambda incoming: incoming.key == "b")
    assert (harness.stats.revoked, harness.finished()) == (2, [])
    assert harness.queue.take()[0].incoming.key == "b"


def test_what_is_to_be_forwarded_is_not_acknowledged_before_it_is_and_its_key_waits() -> None:
    harness = World()
    harness.put("a", "a")
    harness.settle(MoveToDeadLetters("bad", 3))
    (forward,) = harness.queue.take_due_forwards()
    assert (harness.queue.take(), harness.finished(), harness.queue.take_due_forwards()) == ([], [], [])
    harness.queue.postpone_forward(forward, 60.0)
    assert (harness.queue.take_due_forwards(), harness.queue.take()) == ([], [])
    harness.queue.complete_forward(forward)
    assert (harness.finished(), harness.stats.dead) == ([0], 1)
    assert len(harness.queue.take()) == 1


def test_an_event_that_was_put_back_is_acknowledged_and_counted_as_a_retry() -> None:
    harness = World()
    harness.put("a")
    harness.settle(MoveToRetryQueue(5.0, "later", 1))
    (forward,) = harness.queue.take_due_forwards()
    harness.queue.complete_forward(forward)
    assert (harness.finished(), harness.stats.retried, harness.stats.dead) == ([0], 1, 0)


def test_a_message_that_went_back_and_was_to_be_forwarded_is_dropped() -> None:
    harness = World()
    harness.put("a")
    harness.settle(MoveToDeadLetters("bad", 3))
    (forward,) = harness.queue.take_due_forwards()
    harness.queue.complete_forward(forward, revoked=True)
    assert (harness.finished(), harness.stats.revoked, harness.stats.dead) == ([], 1, 0)


def test_while_the_database_is_away_nobody_is_sent_there_and_after_a_busy_mark_only_its_key_waits() -> None:
    harness = World()
    harness.put("a", "b")
    harness.settle(WaitForDatabase(60.0, blocks_all=False))
    assert [job.incoming.key for job in harness.queue.take()] == ["b"]
    harness = World()
    harness.put("a", "b")
    harness.settle(WaitForDatabase(60.0, blocks_all=True))
    assert harness.queue.take() == []


def test_nothing_is_handed_out_after_a_stop_or_during_a_pause() -> None:
    harness = World()
    harness.put("a")
    harness.pause.set()
    assert (harness.queue.take(), harness.queue.free_slots) == ([], 0)
    harness.pause.clear()
    assert harness.queue.free_slots > 0
    harness.stop.set()
    assert (harness.queue.take(), harness.queue.closed) == ([], True)


def test_a_nearly_full_queue_asks_for_more_only_when_its_workers_run_dry() -> None:
    harness = World(most=8)
    harness.put(*"abcdefg")
    assert harness.queue.free_slots == 0  # one place is free, and there is enough to do
    while harness.queue.take():
        pass
    assert harness.queue.free_slots == 1


def test_untouched_events_are_handed_out_again_at_once() -> None:
    harness = World(limit=5)
    harness.put("a", "a", "b")
    jobs = harness.queue.take()
    harness.queue.settle([(jobs[0], RetryLater(60.0, 1)), (jobs[1], NotAttempted()), (jobs[2], NotAttempted())])
    assert [job.incoming.key for job in harness.queue.take()] == ["b"]
    assert jobs[0].failures == harness.stats.retried == 1


def test_an_error_of_a_worker_reaches_the_polling_thread() -> None:
    harness = World()
    harness.put("a")
    harness.queue.report_worker_error(ZeroDivisionError())
    assert harness.queue.take() == []
    with pytest.raises(ZeroDivisionError):
        harness.queue.raise_worker_error()


def test_a_pool_that_is_too_small_for_the_workers_is_refused_at_the_start(postgres_url: str) -> None:
    broker = MemoryBroker()
    broker.declare("orders")
    engine = create_engine(postgres_url, pool_size=2, max_overflow=1)
    consumer = Consumer(
        "stock", database=engine, broker=broker, sources=["orders"], settings=ConsumerSettings(workers=4)
    )
    consumer.on("order.created")(_ignore)
    with pytest.raises(
        InvalidConsumerError, match=r"PB-041.*4 workers need a connection each; the connection pool has 3"
    ):
        consumer.run()
    engine.dispose()


def test_an_engine_from_a_url_has_a_connection_for_each_worker() -> None:
    assert consumer_engine("postgresql://nowhere/x", connections=5).pool.size() == 5  # type: ignore[attr-defined]


def _ignore(event: Received[Any]) -> None: ...

"""The queue between the polling thread and the workers: acknowledgments, capacity and dispatch order."""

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


class QueueHarness:
    """A work queue together with its stats and its stop and pause flags."""

    def __init__(self, *, capacity: int = 8, batch: int = 1) -> None:
        self.stats, self.stop, self.pause = ConsumerStats(), Flag(), Flag()
        scheduler = Scheduler(capacity, 1 << 20)
        self.queue = WorkQueue(
            scheduler, self.stats, SystemClock(), self.stop, self.pause, batch=batch, ack_batch=capacity
        )

    def put(self, *keys: str | None) -> None:
        self.queue.put([IncomingMessage("orders", {}, b"", key, n, redelivered=False) for n, key in enumerate(keys)])

    def settle(self, step: NextStep) -> None:
        (job,) = self.queue.take()
        self.queue.settle([(job, step)])

    def finished(self) -> list[object]:
        return [incoming.position for incoming in self.queue.take_finished()]


@pytest.mark.parametrize("step", [Acknowledge(), Drop("no matter")])
def test_finished_message_is_acknowledged_once(step: NextStep) -> None:
    harness = QueueHarness()
    harness.put("a", "a")
    harness.settle(step)
    assert (harness.finished(), harness.finished()) == ([0], [])


def test_message_revoked_during_handling_is_never_acknowledged() -> None:
    harness = QueueHarness()
    harness.put("a", "a", "b")
    harness.settle(Revoked())
    harness.queue.remove_revoked(lambda incoming: incoming.key == "b")
    assert (harness.stats.revoked, harness.finished()) == (2, [])
    assert harness.queue.take()[0].incoming.key == "b"


def test_message_is_not_acknowledged_and_blocks_its_key_until_it_is_forwarded() -> None:
    harness = QueueHarness()
    harness.put("a", "a")
    harness.settle(MoveToDeadLetters("bad", 3))
    (forward,) = harness.queue.take_due_forwards()
    assert (harness.queue.take(), harness.finished(), harness.queue.take_due_forwards()) == ([], [], [])
    harness.queue.postpone_forward(forward, 60.0)
    assert (harness.queue.take_due_forwards(), harness.queue.take()) == ([], [])
    harness.queue.complete_forward(forward)
    assert (harness.finished(), harness.stats.dead) == ([0], 1)
    assert len(harness.queue.take()) == 1


def test_event_moved_to_the_retry_queue_is_acknowledged_and_counted_as_a_retry() -> None:
    harness = QueueHarness()
    harness.put("a")
    harness.settle(MoveToRetryQueue(5.0, "later", 1))
    (forward,) = harness.queue.take_due_forwards()
    harness.queue.complete_forward(forward)
    assert (harness.finished(), harness.stats.retried, harness.stats.dead) == ([0], 1, 0)


def test_message_revoked_before_it_is_forwarded_is_dropped() -> None:
    harness = QueueHarness()
    harness.put("a")
    harness.settle(MoveToDeadLetters("bad", 3))
    (forward,) = harness.queue.take_due_forwards()
    harness.queue.complete_forward(forward, revoked=True)
    assert (harness.finished(), harness.stats.revoked, harness.stats.dead) == ([], 1, 0)


def test_database_outage_blocks_all_keys_but_a_locked_inbox_record_blocks_only_its_own() -> None:
    harness = QueueHarness()
    harness.put("a", "b")
    harness.settle(WaitForDatabase(60.0, blocks_all=False))
    assert [job.incoming.key for job in harness.queue.take()] == ["b"]
    harness = QueueHarness()
    harness.put("a", "b")
    harness.settle(WaitForDatabase(60.0, blocks_all=True))
    assert harness.queue.take() == []


def test_no_job_is_dispatched_after_a_stop_or_during_a_pause() -> None:
    harness = QueueHarness()
    harness.put("a")
    harness.pause.set()
    assert (harness.queue.take(), harness.queue.free_slots) == ([], 0)
    harness.pause.clear()
    assert harness.queue.free_slots > 0
    harness.stop.set()
    assert (harness.queue.take(), harness.queue.closed) == ([], True)


def test_nearly_full_queue_requests_more_only_when_no_job_is_waiting() -> None:
    harness = QueueHarness(capacity=8)
    harness.put(*"abcdefg")
    assert harness.queue.free_slots == 0  # one slot is free, but enough jobs are waiting
    while harness.queue.take():
        pass
    assert harness.queue.free_slots == 1


def test_unattempted_events_are_dispatched_again_immediately() -> None:
    harness = QueueHarness(batch=5)
    harness.put("a", "a", "b")
    jobs = harness.queue.take()
    harness.queue.settle([(jobs[0], RetryLater(60.0, 1)), (jobs[1], NotAttempted()), (jobs[2], NotAttempted())])
    assert [job.incoming.key for job in harness.queue.take()] == ["b"]
    assert jobs[0].failures == harness.stats.retried == 1


def test_an_error_of_a_worker_reaches_the_polling_thread() -> None:
    harness = QueueHarness()
    harness.put("a")
    harness.queue.report_worker_error(ZeroDivisionError())
    assert harness.queue.take() == []
    with pytest.raises(ZeroDivisionError):
        harness.queue.raise_worker_error()


def test_pool_too_small_for_the_workers_is_rejected_at_startup(postgres_url: str) -> None:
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

"""The thread-safe state that a consumer's polling thread, its workers and its parking worker share.

* The *polling thread* talks to the broker. It adds each fetched message as a *job*, and acknowledges finished messages.
* *Workers* take jobs, run their handlers, and record the outcomes with `WorkQueue.settle`.
* The *parking worker* (``parking/worker.py``) writes outcomes such as failures to the database. It also claims
  parked events that are due, and adds them as jobs.

The modules in ``scheduling/`` make the decisions. This module adds the one lock that protects them, and wakes the
threads. The lock is never held while a handler runs or during network I/O.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import inf
from typing import Final

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.scheduling.backlogs import ParkedCapacity
from pillarbox.core.consumer.scheduling.jobs import (
    Arrived,
    ClaimKind,
    Done,
    Interruption,
    Job,
    JobOutcome,
    NeedsRecord,
    Step,
    Taken,
    Unacknowledged,
    WaitForDatabase,
)
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.scheduling.run_policy import STALL_SECONDS, RunPolicy
from pillarbox.core.consumer.scheduling.sharing import Sharing
from pillarbox.core.consumer.scheduling.worker_limits import Limits
from pillarbox.core.consumer.scheduling.workflow import Workflow
from pillarbox.core.consumer.state.context import ConsumerContext
from pillarbox.core.consumer.state.monitoring import LoopState
from pillarbox.events.message import TYPE
from pillarbox.support import faultpoints

Wake = Callable[[], object]
"""Wakes one waiting worker. It is called under the queue's lock, so it must not block."""

REFILL_FRACTION: Final = 0.25
"""A full buffer is refilled once this fraction of it is free, instead of one message at a time."""

REVIEW_SECONDS: Final = 0.1
"""How often the polling thread applies the rules that depend on how long events have waited or run."""


class WorkQueue:
    """Passes jobs between the threads of a consumer.

    Workers get no jobs after the consumer's stop flag is set, or while the consumer is paused.

    Args:
        batch: The maximum number of messages in one transaction, or in one call of a batch handler.

    Attributes:
        start_worker: Called if there is work but no idle worker. The new worker must call `take`.
        ack_batch: The polling thread is woken when this many messages are ready to be acknowledged.
        worker_error: The error that has closed the queue, which the polling thread raises.
    """

    def __init__(self, context: ConsumerContext, scheduler: Scheduler, limits: Limits, batch: int) -> None:
        self.start_worker: Wake = lambda: None
        self.wake_parking_worker: Wake = lambda: None
        self.max_messages = scheduler.count_free_slots()
        # Acknowledge half of the buffer at a time, so that the broker refills it while the other half is handled.
        self.ack_batch = self.max_messages // 2
        self.parked_capacity = ParkedCapacity(context.name, context.failures)
        self.worker_error: BaseException | None = None
        self.limits = limits

        self._scheduler = scheduler
        batch_without_transaction = batch if context.handlers.any_batch_without_transaction else 1
        self._policy = RunPolicy(scheduler, limits, batch, batch_without_transaction)
        sharing = Sharing(
            scheduler,
            self._policy,
            broker=context.broker.scheme,
            any_atomic=context.handlers.any_atomic,
            max_backlog=self.parked_capacity.max_backlog,
        )

        self._workflow = Workflow(scheduler, self._policy, self.parked_capacity, sharing)
        self._context = context
        self._stop = context.stop_flag
        self._stats = context.stats
        self._monotonic = context.clock.monotonic
        self._mode_of = context.handlers.mode_of
        self._min_slots_to_refill = self.max_messages * REFILL_FRACTION

        self._lock = threading.Lock()
        self._wake_polling_thread = threading.Condition(self._lock)
        self._idle_workers: list[Wake] = []  # a stack, so that a light load keeps only one worker
        self._worker_count = 0
        self._parking_worker_wakes_at = -inf  # while it sleeps
        self._is_parking = False
        self._awaits_free_slots = False
        self._closed = False
        self._transaction_has_waited = False
        self._reviewed_at = self._database_retry_at = 0.0

    # Called by the workers

    def take(self, wake: Wake) -> list[Job]:
        """Return the jobs for one transaction. If there are none, ``wake`` is called later when there may be some."""
        with self._lock:
            now = self._monotonic()
            workflow = self._workflow
            if without_lease := workflow.quick_handlers.list_without_lease(self._policy.batch):
                workflow.advance_all(without_lease, Interruption.LEASE_ENDING, now)

            step = self._choose_step(now)
            jobs = [] if step is None else self._policy.start(step, now)
            if step is not None and jobs:
                workflow.advance_all(jobs, Taken(step), now)
                self._transaction_has_waited = False
                self._notify_worker(now)
            elif self._closed:
                wake()
            else:
                self._idle_workers.append(wake)
                self._notify_parking_worker(now)

            return jobs

    def take_successor(self, current: Job) -> Job | None:
        """Reserve the next job for a worker that is about to commit ``current``. `settle` then returns that job."""
        with self._lock:
            if not self.may_start():
                return None

            now = self._monotonic()
            self._workflow.release_due(now)
            job = self._policy.start_successor(current, now, self._has_handler)
            if job is not None:
                self._workflow.advance(job, Taken(Step.APPLY_NEW), now)
            return job

    def _has_handler(self, job: Job) -> bool:
        return bool(self._context.handlers.for_type(job.incoming.headers.get(TYPE, "")))

    def retire(self, wake: Wake) -> bool:
        """Remove an idle worker. Return False if it has just been woken, and must call `take` again."""
        with self._lock:
            if wake not in self._idle_workers:
                return False

            self._idle_workers.remove(wake)
            self._worker_count -= 1
            return True

    def settle(self, outcomes: Sequence[JobOutcome]) -> list[Job]:
        """Record the outcomes of all jobs that were taken together, in the order of the jobs.

        Return the job of `take_successor`, if there is one. The worker must settle that too.
        """
        with self._lock:
            now = self._monotonic()
            successor = self._policy.end([job for job, _ in outcomes], now)
            first_job, first_outcome = outcomes[0]
            if isinstance(first_outcome, Done | NeedsRecord):
                self._policy.record_success(first_job, now)

            for _, outcome in outcomes:
                if isinstance(outcome, WaitForDatabase):
                    self._stats.increment("database_unavailable")
                    self._database_retry_at = now + outcome.seconds

            self._workflow.settle(outcomes, now)
            self._notify_parking_worker(now)
            self._notify_polling_thread(now)
            if successor is None:
                return []

            self._notify_worker(now)  # This worker will not take the next event of the key that it has just finished.
            return [successor]

    def report_worker_error(self, error: BaseException) -> None:
        self.worker_error = self.worker_error or error
        self.close()

    # Called by the parking worker

    def begin_parking(self) -> float:
        """Return the seconds that the parking worker may sleep. After a result of 0, it must call `end_parking`."""
        with self._lock:
            now = self._monotonic()
            due = self._parking_due(now)
            self._is_parking = due <= now
            self._parking_worker_wakes_at = -inf if self._is_parking else due
            return max(0.0, due - now)

    def set_extra_workers(self, count: int) -> None:
        """Follow the size that `WorkerGrowth` has chosen. Each worker that starts wakes the next one."""
        with self._lock:
            self.limits.set_extra_workers(count)
            self._notify_worker(self._monotonic())

    def end_parking(self) -> None:
        """End a round of parking. Wake a worker only now, so that it can choose among all jobs of this round."""
        with self._lock:
            now = self._monotonic()
            policy = self._policy
            self._is_parking = False
            self._transaction_has_waited = policy.limits.single_writer and policy.can_start_transaction(now)
            self._notify_worker(now)

    @contextmanager
    def workflow(self) -> Iterator[Workflow]:
        """Hold the lock while any thread uses the claims and the writes. The block must not perform I/O."""
        with self._lock:
            yield self._workflow
            now = self._monotonic()
            self._notify_parking_worker(now)
            self._notify_polling_thread(now)

    def wait_for_database(self, seconds: float) -> None:
        """Start no work for ``seconds``."""
        with self._lock:
            self._database_retry_at = self._monotonic() + seconds

    def needs_database(self) -> bool:
        """Return whether a job writes to the database or is about to. A handler without a transaction does not."""
        with self._lock:
            workflow = self._workflow
            steps = (Step.APPLY_NEW, Step.APPLY_CLAIMED, Step.APPLY_RETRY)
            if self._policy.slots.transactions or workflow.quick_handlers.to_record:
                return True

            is_ready = not self._context.is_paused and any(self._scheduler.ready[step] for step in steps)
            return is_ready or any(not write.problem for write in workflow.writes.values())

    # Called by the polling thread

    def put(self, messages: Sequence[IncomingMessage], *, claim_first: bool = False) -> None:
        """Add the messages that the broker delivered, and start any work that has become due."""
        for _ in messages:
            faultpoints.reach("consumer.received")  # Tests can inject a crash here.

        with self._lock:
            now = self._monotonic()
            if self.is_empty:
                self._policy.progress_at = now

            self._stats.received += len(messages)
            if messages:
                self._workflow.sharing.record_own_event(now)

            arrived = Arrived(must_be_claimed=claim_first)
            for incoming in messages:
                job = self._scheduler.create_job(incoming, self._mode_of(incoming), now)
                self._workflow.advance(job, arrived, now)

            self._notify_worker(now)
            if now - self._reviewed_at >= REVIEW_SECONDS:
                self._review(now)

            self._notify_parking_worker(now)

    def remove_revoked(self, is_assigned: Callable[[IncomingMessage], bool]) -> None:
        """Remove the waiting messages that the broker has taken back, for example in a rebalance."""
        with self._lock:
            self._stats.revoked += self._workflow.remove_revoked(is_assigned, self._monotonic())

    def revoke_all(self) -> None:
        """Forget all messages of a source that was closed. The broker delivers them again."""
        with self._lock:
            self._scheduler.disown_all()
            self._stats.revoked += self._workflow.remove_revoked(lambda _: False, self._monotonic())

    @property
    def free_slots(self) -> int:
        """The number of messages to fetch.

        This is 0 while the buffer is nearly full and jobs are ready to run, so that messages are fetched in groups.
        """
        with self._lock:
            free = self._count_free_slots(self._monotonic())
            self._awaits_free_slots = not free
            return free

    def seconds_until_due(self, limit: float) -> float:
        """Return the seconds until a postponed job can run, but no more than ``limit``."""
        with self._lock:
            now = self._monotonic()
            due = min(time for time in (self._scheduler.next_due(), self._database_retry_at, inf) if time > now)
            return min(limit, due - now)

    def wait_for_workers(self, timeout: float) -> None:
        """Block until the workers have results for the polling thread, or for ``timeout`` seconds."""
        with self._lock:
            if self._awaits_free_slots and self._count_free_slots(self._monotonic()):
                self._awaits_free_slots = False
            elif len(self._scheduler.finished) < self.ack_batch:
                self._wake_polling_thread.wait(timeout)

    def take_finished(self) -> list[IncomingMessage]:
        """Remove and return the messages that are ready to be acknowledged."""
        with self._lock:
            finished, self._scheduler.finished = self._scheduler.finished, []
        return finished

    def needs_broker(self) -> bool:
        """Return whether the message of a job in progress still has to be acknowledged."""
        with self._lock:
            return any(job.in_progress and isinstance(job.ownership, Unacknowledged) for job in self._scheduler)

    def close(self) -> None:
        """Stop giving jobs to the workers."""
        with self._lock:
            self._closed = True
            while self._idle_workers:
                wake = self._idle_workers.pop()
                wake()
            self._wake_polling_thread.notify_all()

    # Called by any thread

    @property
    def closed(self) -> bool:
        """True if the workers should exit."""
        return self._closed or self._stop.is_set()

    @property
    def in_progress(self) -> int:
        """The number of messages that workers are handling."""
        return len(self._policy.running)

    @property
    def is_empty(self) -> bool:
        return not len(self._scheduler)

    @property
    def is_active(self) -> bool:
        """True if a message may be finished at any moment, because jobs are buffered and the workers make progress."""
        return not self.is_empty and self._monotonic() - self._policy.progress_at < STALL_SECONDS

    def may_start(self) -> bool:
        return not (self.closed or self._context.is_paused or self._monotonic() < self._database_retry_at)

    def snapshot(self) -> LoopState:
        """Return the queue's part of the state that health checks need."""
        with self._lock:
            now = self._monotonic()
            jobs = list(self._scheduler)
            workflow = self._workflow
            problems = [write.problem for write in workflow.writes.values()]
            problems += [job.problem for job in jobs]
            first_problem = next((problem for problem in problems if problem), "")

            return LoopState(
                seconds_since_poll=None,
                errors=[first_problem, workflow.capacity.problem],
                buffered=[job.incoming for job in jobs if job.claim is None],
                running={(job, job.started_at): job.incoming for job in self._policy.running},
                free_workers=workflow.sharing.count_offered_workers(now) if self.may_start() else 0,
                seconds_behind=workflow.sharing.seconds_behind(now),
            )

    # The following methods require the lock.

    def _review(self, now: float) -> None:
        """Apply the rules that depend on how long events have waited or run."""
        self._reviewed_at = now
        workflow = self._workflow
        workflow.claim_long_handlers(now)
        workflow.advance_all(workflow.quick_handlers.list_expired(now), Interruption.SCREENING_EXPIRED, now)
        workflow.release_waiting_claims(now, release_all=self.closed or self._context.is_paused)

        if self.may_start() and not self._is_writer_busy():
            is_full = self._scheduler.count_free_slots() <= self._min_slots_to_refill
            workflow.park_waiting_events(now, self._context.offered_sources, buffer_is_full=is_full)

    def _is_writer_busy(self) -> bool:
        return self.limits.single_writer and self._policy.slots.transactions > 0

    def _transaction_goes_first(self, now: float) -> bool:
        """Return whether the parking worker must wait. With a single writer, it takes turns with the handlers."""
        if self._is_writer_busy():
            return True
        return self._transaction_has_waited and self.may_start() and self._policy.can_start_transaction(now)

    def _choose_step(self, now: float) -> Step | None:
        if not self.may_start():
            return None
        parking_goes_first = self.limits.single_writer and (self._is_parking or self._parking_due(now) <= now)
        self._workflow.release_due(now)
        return self._policy.choose_step(now, allow_transactions=not parking_goes_first)

    def _parking_due(self, now: float) -> float:
        if self.limits.single_writer and self._transaction_goes_first(now):
            return inf
        return max(self._workflow.due_at(now, may_start=self.may_start()), self._database_retry_at)

    def _count_free_slots(self, now: float) -> int:
        if self._context.is_paused or self._workflow.capacity.problem or not self._workflow.sharing.room:
            return 0

        free = self._scheduler.count_free_slots(extra=self._workflow.budget.count_ahead(ClaimKind.NEW, now))
        if free < self._min_slots_to_refill and self._policy.new_events_wait():
            return 0
        return free

    def _notify_worker(self, now: float) -> None:
        can_start_worker = self._worker_count < self.limits.workers
        if not (self._idle_workers or can_start_worker) or self._choose_step(now) is None:
            return

        if self._idle_workers:
            wake = self._idle_workers.pop()
            wake()
        else:
            self._worker_count += 1
            self.start_worker()

    def _notify_parking_worker(self, now: float) -> None:
        if self._parking_worker_wakes_at > -inf:
            due = self._parking_due(now)
            if due <= now or due < self._parking_worker_wakes_at:
                self._parking_worker_wakes_at = -inf
                self.wake_parking_worker()

    def _notify_polling_thread(self, now: float) -> None:
        has_room = self._awaits_free_slots and self._count_free_slots(now) > 0
        if has_room or self._closed or len(self._scheduler.finished) >= self.ack_batch:
            self._wake_polling_thread.notify()

"""The thread-safe state that a consumer's polling thread, its workers and its parking worker share.

* The *polling thread* talks to the broker. It adds each fetched message as a *job*, and acknowledges finished messages.
* *Workers* take jobs, run their handlers, and record the outcomes with `WorkQueue.settle`.
* The *parking worker* (``parking/worker.py``) writes outcomes such as failures to the database. It also claims
  parked events that are due, and adds them as jobs.

The queue's lock is never held while a handler runs or during network I/O.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Final, assert_never

import msgspec

from pillarbox import faultpoints
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.consumer.lifecycle import Flag
from pillarbox.consumer.limits import Limits, Slots
from pillarbox.consumer.outcomes import (
    Crashed,
    Finished,
    JobOutcome,
    NextStep,
    NotAttempted,
    Park,
    Postpone,
    Succeeded,
    WaitForDatabase,
)
from pillarbox.consumer.scheduler import Claim, Job, KeyQueue, Mode, Scheduler, Step
from pillarbox.consumer.stats import ConsumerStats
from pillarbox.inbox.claims import ClaimedHold
from pillarbox.inbox.parking import STATEMENT_BYTES, hash_key
from pillarbox.process.clock import Clock

Wake = Callable[[], object]
"""Wakes one waiting worker. It is called under the queue's lock, so it must not block."""

REFILL_FRACTION: Final = 0.25
"""A full buffer is refilled once this fraction of it is free, instead of one message at a time."""

HELD_WRITE_DELAY_SECONDS: Final = 0.02
"""How long an event behind a hold waits for others that can be parked in the same transaction."""

POLL_SECONDS: Final = 1.0
"""How often a process looks for holds that another process or an operator has made due."""

STALL_SECONDS: Final = 1.0
"""Workers count as stalled if all of them are busy and none has finished for this long."""

QUICK_HANDLER_SECONDS: Final = 0.1
MAX_CLAIMS_AHEAD: Final = 200
"""Without a transaction, a worker would have to wait for a claim's commit between any two events.

For each such handler that has succeeded within the last ``QUICK_HANDLER_SECONDS``, and took less than that, a process
claims one more event, and buffers one more message, up to this number.
"""

MAX_FRACTION_FOR_SLOW_HANDLERS: Final = 0.25
"""Events that wait behind a slow handler are parked only while parked events use less than this part of the limits."""

MAX_EVENTS_FOR_OTHER_PROCESSES: Final = 1_000
"""A process with stalled workers parks unordered events, so that other processes can run them, up to this number."""


class Write(msgspec.Struct, eq=False):
    """A change to one hold that the parking worker has to store. Its jobs stay in progress until then.

    Attributes:
        jobs: The jobs of one key, in order.
        step: The outcome of the first job.
        claim: The claim to release. None if the jobs come from the broker and have to be parked.
        wants_claim: Claim the first job when it is parked, so that it can run next.
        running: A running job of the same key. It is parked and claimed before ``jobs``, but is not finished.
        due: The monotonic time by which to store it, or after an error, the time of the next try.
        errors: The number of failed tries.
        problem: The latest error, for health checks.
    """

    jobs: list[Job]
    step: NextStep
    claim: Claim | None = None
    wants_claim: bool = False
    running: Job | None = None
    due: float = 0.0
    errors: int = 0
    problem: str = ""


class WorkQueue:
    """Adds locking and concurrency limits to a ``Scheduler``, which orders the jobs.

    Args:
        stop: Once this is set, workers do not get any more jobs.
        pause: While this is set, workers do not get jobs and ``free_slots`` is 0.
        batch: The maximum number of messages in one transaction.
        ack_batch: Wake the polling thread when this many messages are ready to be acknowledged.
        mode_of: Returns how a message's handlers run.

    Attributes:
        start_worker: Called if there is work but no idle worker. The new worker must call `take`.
        parked_events: The number of the consumer's parked events.
        parked_fraction: How much of the limits on parked events is used. From 1 on, ``free_slots`` is 0.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        limits: Limits,
        stats: ConsumerStats,
        clock: Clock,
        stop: Flag,
        pause: Flag,
        *,
        batch: int,
        ack_batch: int,
        mode_of: Callable[[IncomingMessage], Mode] = lambda _: Mode(),
    ) -> None:
        self.start_worker: Wake = lambda: None
        self.wake_parking_worker: Wake = lambda: None
        self.parked_events = 0
        self.parked_fraction = 0.0
        self._scheduler = scheduler
        self._limits = limits
        self._slots = Slots(limits)
        self._stop = stop
        self._pause = pause
        self._stats = stats
        self._clock = clock
        self._batch = batch
        self._ack_batch = ack_batch
        self._mode_of = mode_of
        self._min_slots_to_refill = scheduler.count_free_slots() * REFILL_FRACTION
        self._lock = threading.Lock()
        self._wake_polling_thread = threading.Condition(self._lock)
        self._idle_workers: list[Wake] = []  # a stack, so that a light load keeps only one worker and its connection
        self._worker_count = 0
        self._running: set[Job] = set()
        self._progress_at = 0.0
        self._writes: list[Write] = []
        self._claims: dict[int, Claim] = {}
        self._releasing = 0  # the number of claims that only wait for their release
        self._quick_runs = deque[float](maxlen=MAX_CLAIMS_AHEAD)  # the times at which they ended
        self._claim_at = self._last_claim_at = self._stall_checked_at = 0.0
        self._is_parking = self._parking_worker_sleeps = False
        self._parking_worker_wakes_at = 0.0
        self._finished: list[IncomingMessage] = []
        self._database_retry_at = 0.0
        self._closed = False
        self._worker_error: BaseException | None = None

    # Called by the workers

    def take(self, wake: Wake) -> list[Job]:
        """Return the jobs for one transaction. If there are none, ``wake`` is called later when there may be some."""
        with self._lock:
            now = self._clock.monotonic()
            step = self._choose_step(now)
            if step is None or not self._slots.acquire(atomic=step is not Step.RUN_CLAIMED):
                self._idle_workers.append(wake)
                if self._closed:
                    self._idle_workers.pop()()
                return []
            jobs = self._scheduler.take(now, self._batch, step)
            if _is_retry(jobs[0]):
                self._slots.start_retry()
            for job in jobs:
                job.started_at = now
            self._running.update(jobs)
            self._progress_at = now
            self._notify_worker(now)
            return jobs

    def retire(self, wake: Wake) -> bool:
        """Remove an idle worker. Return False if it has just been woken, and must call `take` again."""
        with self._lock:
            if wake not in self._idle_workers:
                return False
            self._idle_workers.remove(wake)
            self._worker_count -= 1
            return True

    def settle(self, outcomes: Sequence[JobOutcome]) -> None:
        """Record the outcomes of all jobs that were taken together, in the order of the jobs."""
        with self._lock:
            now, first = self._clock.monotonic(), outcomes[0][0]
            was_full = self._free_slots(now) == 0
            self._slots.release(
                first.started_at,
                now,
                atomic=first.step is not Step.RUN_CLAIMED,
                is_retry=_is_retry(first),
                new_events_wait=self._new_events_wait(now),
            )
            blocked_queues: set[KeyQueue] = set()
            for job, step in outcomes:
                self._running.remove(job)
                if job.claim is None and isinstance(step, Finished):
                    self._finish(job)
                    continue
                if blocked_queues and job.queue in blocked_queues:
                    job.failure = step.failure if isinstance(step, Park) else None
                    self._scheduler.requeue(job)  # It is parked or tried again after the earlier event of its key.
                    continue
                if not isinstance(step, Finished):
                    blocked_queues.add(job.queue)
                self._settle(job, step, now)
            self._progress_at = now
            self._notify_parking_worker(now)
            self._notify_polling_thread(now, was_full)

    def _settle(self, job: Job, step: NextStep, now: float) -> None:
        match step:
            case Finished() if job.claim and job.parked and job is not job.queue.jobs[-1]:
                job.claim.finished.append(job.parked.event_id)  # The claim is released after its last event.
                self._scheduler.finish(job)
            case Finished() | Succeeded() | Park():
                is_held = isinstance(step, Park) and step.failure is None
                self._writes.append(Write([job], step, job.claim, due=now + HELD_WRITE_DELAY_SECONDS * is_held))
                self._releasing += job.claim is not None
                if isinstance(step, Succeeded) and now - job.started_at < QUICK_HANDLER_SECONDS:
                    self._quick_runs.append(now)
            case WaitForDatabase(seconds):
                self._stats.increment("database_unavailable")
                self._database_retry_at = now + seconds
                self._scheduler.requeue(job)
            case NotAttempted():
                self._scheduler.requeue(job)
            case Postpone(seconds, problem):
                self._scheduler.requeue(job, now + seconds, problem)
            case Crashed():  # The job stays in progress, so that no later event of its key starts.
                self._closed = True
                if job.claim:
                    self._claims.pop(job.claim.key_hash, None)
            case _:
                assert_never(step)

    def report_worker_error(self, error: BaseException) -> None:
        """Close the queue because a worker has failed. The polling thread raises the error."""
        self._worker_error = self._worker_error or error
        self.close()

    # Called by the parking worker

    def begin_parking(self) -> float:
        """Return the seconds that the parking worker may sleep. After a result of 0, it must call `end_parking`."""
        with self._lock:
            now = self._clock.monotonic()
            self._parking_worker_wakes_at = due = self._parking_due(now)
            self._is_parking, self._parking_worker_sleeps = due <= now, due > now
            return max(0.0, due - now)

    def end_parking(self) -> None:
        with self._lock:
            self._is_parking = False
            self._notify_worker(self._clock.monotonic())

    def take_writes(self) -> list[Write]:
        """Return the writes to store now. Each must be passed to `complete_writes` or `postpone_writes`."""
        with self._lock:
            now = self._clock.monotonic()
            due, waiting = list[Write](), list[Write]()
            for write in self._writes:
                must_wait = write.errors and write.due > now and not self._closed
                (waiting if must_wait or (write.claim and write.claim.is_pending) else due).append(write)
            self._writes = waiting
            for write in due:
                queue, step = write.jobs[0].queue, write.step
                holds_key = isinstance(step, Park) and (step.failure is None or step.failure.holds_key)
                if holds_key and not (queue.jobs[0].claim or write.wants_claim or write.errors):
                    write.jobs += self._scheduler.take_waiting(queue, STATEMENT_BYTES)
            for _ in range(self._free_claims(now) - sum(write.wants_claim for write in due)):
                if not (jobs := self._scheduler.take(now, 1, Step.CLAIM)):
                    break
                due.append(Write(jobs, Park(), wants_claim=True))
            return due

    def complete_writes(self, writes: Iterable[Write], claims: dict[Write, Claim]) -> None:
        """Finish the jobs of stored writes. A first job that wanted a claim and got one is queued to run instead."""
        with self._lock:
            now = self._clock.monotonic()
            was_full = self._free_slots(now) == 0
            for write in writes:
                first = write.jobs[0]
                if write.running and write.running.claim:
                    self._acknowledge(write.running)
                    write.running.claim.is_lost = write not in claims
                    self._scheduler.set_claim(write.running, write.running.claim)
                    write.running.claim.is_pending = False
                if write.claim is not None:
                    del self._claims[write.claim.key_hash]
                    self._releasing -= 1
                    if first.parked:  # Forget the rest of the claim's events. They are read again with the next claim.
                        write.jobs += self._scheduler.take_waiting(first.queue, max_size=0)
                if claim := claims.get(write) if write.wants_claim else None:
                    self._acknowledge(first)
                    self._scheduler.set_claim(first, claim)
                    self._claims[claim.key_hash] = claim
                    self._scheduler.requeue(first)
                for job in write.jobs[1:] if claim else write.jobs:
                    self._finish(job)
            self._notify_worker(now)
            self._notify_polling_thread(now, was_full)

    def postpone_writes(self, writes: Iterable[Write], seconds: float, problem: str = "") -> None:
        """Try to store the writes again after ``seconds``. Later messages with the same keys keep waiting."""
        with self._lock:
            for write in writes:
                write.due, write.errors, write.problem = self._clock.monotonic() + seconds, write.errors + 1, problem
                self._writes.append(write)

    def wait_for_database(self, seconds: float) -> None:
        """Stop all work for ``seconds``, because the database is unavailable."""
        with self._lock:
            self._database_retry_at = self._clock.monotonic() + seconds

    def needs_database(self) -> bool:
        """Return whether a job uses the database or is about to. A handler without a transaction does not."""
        with self._lock:
            now, steps = self._clock.monotonic(), (Step.APPLY_NEW, Step.APPLY_CLAIMED)
            is_ready = not self._pause.is_set() and any(self._scheduler.is_ready(now, step) for step in steps)
            return is_ready or self._slots.transactions > 0 or any(not write.problem for write in self._writes)

    def claim_after(self, seconds: float) -> None:
        """Make the parking worker look for due holds after ``seconds`` at the latest."""
        with self._lock:
            now = self._clock.monotonic()
            self._claim_at = min(self._claim_at, now + seconds)
            self._notify_parking_worker(now)

    def begin_claiming(self) -> int | None:
        """Return how many holds to claim, or None if it is too early to look. Otherwise call `claim_after` later."""
        with self._lock:
            now = self._clock.monotonic()
            if self._claiming_due(now) > now:
                return None
            self._claim_at, self._last_claim_at = inf, now
            return self._free_retries(now)

    def add_retries(self, holds: Iterable[ClaimedHold], claimed_at: float) -> None:
        """Queue the events of holds that the parking worker began to claim at the time ``claimed_at``."""
        with self._lock:
            now = self._clock.monotonic()
            for hold in holds:
                claim = self._claims[hold.key_hash] = Claim(hold.key_hash, claimed_at, True, hold.crashes)
                events = []
                for parked in hold.events:
                    message = (parked.source, parked.headers, parked.body, parked.key)
                    incoming = IncomingMessage(*message, None, redelivered=True, origin=parked.origin)
                    events.append((parked, incoming, self._mode_of(incoming)))
                self._scheduler.add_retries(claim, events)
            self._notify_worker(now)

    def claims(self) -> dict[int, Claim]:
        """Return this process's claims by hash. Any thread may call this."""
        with self._lock:
            return self._claims.copy()

    def is_running(self, claim: Claim) -> bool:
        with self._lock:
            return any(job.claim is claim for job in self._running)

    def take_open_claims(self) -> list[tuple[Claim, bool]]:
        """Remove the claims that remain at shutdown. Each comes with whether its handler is still running."""
        with self._lock:
            running = {job.claim for job in self._running}
            claims, self._claims = self._claims, {}
            return [(claim, claim in running) for claim in claims.values()]

    # Called by the polling thread

    def put(self, messages: Sequence[IncomingMessage], *, claim_first: bool = False) -> None:
        """Add the messages that the broker delivered, and start any work that has become due."""
        for _ in messages:
            faultpoints.reach("consumer.received")  # Tests can inject a crash here.
        with self._lock:
            now = self._clock.monotonic()
            if self.is_empty:
                self._progress_at = now
            self._stats.received += len(messages)
            for incoming in messages:
                self._scheduler.add(incoming, self._mode_of(incoming), claim_first=claim_first)
            self._notify_worker(now)
            if now - self._stall_checked_at >= STALL_SECONDS / 10 and self._may_start(now):
                self._stall_checked_at = now
                self._release_waiting_claims(now)
                self._park_behind_slow_handlers(now)
            self._notify_parking_worker(now)

    def remove_revoked(self, is_assigned: Callable[[IncomingMessage], bool]) -> None:
        """Remove the waiting messages that the broker has taken back, for example in a rebalance."""
        with self._lock:
            self._stats.revoked += self._scheduler.remove_revoked(is_assigned)

    def revoke_all(self) -> None:
        """Forget all messages of a source that was closed. The broker delivers them again."""
        with self._lock:
            for job in self._scheduler:
                job.needs_ack = False
            self._stats.revoked += self._scheduler.remove_revoked(lambda _: False)
            self._finished.clear()

    @property
    def free_slots(self) -> int:
        """The number of messages to fetch.

        This is 0 while the buffer is nearly full and jobs are ready to run, so that messages are fetched in groups.
        """
        with self._lock:
            return self._free_slots(self._clock.monotonic())

    @property
    def in_progress(self) -> int:
        """The number of messages that workers are handling."""
        return len(self._running)

    @property
    def is_empty(self) -> bool:
        return not len(self._scheduler)

    @property
    def is_active(self) -> bool:
        """True if a message may be finished at any moment, because jobs are buffered and the workers make progress."""
        return not self.is_empty and self._clock.monotonic() - self._progress_at < STALL_SECONDS

    def buffered(self) -> list[IncomingMessage]:
        """Return the messages that are fetched, but neither finished nor parked. Any thread may call this."""
        with self._lock:
            return [job.incoming for job in self._scheduler if job.claim is None]

    def find_problem(self) -> str:
        """Return the error for which a message is postponed, or an empty string. Any thread may call this."""
        with self._lock:
            return next((item.problem for item in (*self._writes, *self._scheduler) if item.problem), "")

    def running(self) -> dict[object, IncomingMessage]:
        """Return the messages that workers are handling, with a key for each attempt. Any thread may call this."""
        with self._lock:
            return {(job, job.started_at): job.incoming for job in self._running}

    def seconds_until_due(self, limit: float) -> float:
        """Return the seconds until a postponed job can run, but no more than ``limit``."""
        with self._lock:
            now = self._clock.monotonic()
            due = min(time for time in (self._scheduler.next_due(), self._database_retry_at, inf) if time > now)
            return min(limit, due - now)

    def wait_for_workers(self, timeout: float) -> None:
        """Block until the workers have results for the polling thread, or for ``timeout`` seconds."""
        with self._lock:
            if self._worker_error is None and len(self._finished) < self._ack_batch:
                self._wake_polling_thread.wait(timeout)

    def take_finished(self) -> list[IncomingMessage]:
        """Remove and return the messages that are ready to be acknowledged."""
        with self._lock:
            finished, self._finished = self._finished, []
        return finished

    def close(self) -> None:
        """Stop giving jobs to the workers."""
        with self._lock:
            self._closed = True
            while self._idle_workers:
                self._idle_workers.pop()()
            self._wake_polling_thread.notify_all()

    @property
    def closed(self) -> bool:
        """True if the workers should exit."""
        return self._closed or self._stop.is_set()

    def raise_worker_error(self) -> None:
        if self._worker_error is not None:
            raise self._worker_error

    # The following methods require the lock.

    def _finish(self, job: Job) -> None:
        self._acknowledge(job)
        self._scheduler.finish(job)

    def _acknowledge(self, job: Job) -> None:
        if job.needs_ack:
            self._finished.append(job.incoming)

    def _release_waiting_claims(self, now: float) -> None:
        """Leave claimed events to other processes, if the handlers turn out to be too slow to start them soon."""
        while (job := self._scheduler.peek(now, Step.RUN_CLAIMED)) and job.claim:
            is_surplus = now - job.claim.renewed_at > STALL_SECONDS and self._claims_below_limit(now) < 0
            if not (is_surplus or self._is_stalled(now)):
                break
            self._scheduler.take(now, 1, Step.RUN_CLAIMED)
            self._settle(job, Park(), now)

    def _park_behind_slow_handlers(self, now: float) -> None:
        """Park the events that wait behind slow handlers, if that lets other keys or other processes continue."""
        if self.parked_fraction >= MAX_FRACTION_FOR_SLOW_HANDLERS or self._is_writer_busy():
            return
        if now - self._progress_at > STALL_SECONDS and self.parked_events < MAX_EVENTS_FOR_OTHER_PROCESSES:
            for step, atomic in ((Step.APPLY_NEW, True), (Step.CLAIM, False)):
                if not self._slots.is_free(atomic=atomic):
                    unordered = self._scheduler.take_unordered(step, STATEMENT_BYTES)
                    self._writes += (Write([job], Park()) for job in unordered)
        is_full = self._scheduler.count_free_slots() <= self._min_slots_to_refill
        if not is_full or len(self._slots) >= self._limits.workers or self._new_events_wait(now):
            return
        for job in self._running:
            queue = job.queue
            is_slow = now - job.started_at > STALL_SECONDS and job.size <= STATEMENT_BYTES
            if is_slow and queue.ordering_key and queue.in_progress == 1:
                key_hash = hash_key(*queue.ordering_key)
                if (job.claim or key_hash not in self._claims) and (
                    jobs := self._scheduler.take_waiting(queue, STATEMENT_BYTES)
                ):
                    # The running event must be parked first, or it would be redelivered behind the others.
                    self._writes.append(Write(jobs, Park(), running=None if job.claim else job))
                    job.claim = job.claim or Claim(key_hash, now, is_pending=True)
                    self._claims[key_hash] = job.claim

    def _is_stalled(self, now: float) -> bool:
        return now - self._progress_at > STALL_SECONDS and self._slots.is_full_since(now - STALL_SECONDS)

    def _is_writer_busy(self) -> bool:
        return self._limits.single_writer and self._slots.transactions > 0

    def _may_start(self, now: float) -> bool:
        return not (self.closed or self._pause.is_set() or now < self._database_retry_at)

    def _new_events_wait(self, now: float) -> bool:
        return self._scheduler.is_ready(now, Step.APPLY_NEW) or self._scheduler.is_ready(now, Step.CLAIM)

    def _choose_step(self, now: float) -> Step | None:
        """Return the step of the jobs that a worker should take next, or None if it has to wait."""
        if not self._may_start(now):
            return None
        is_ready = self._scheduler.is_ready
        if is_ready(now, Step.RUN_CLAIMED) and self._slots.is_free(atomic=False):
            return Step.RUN_CLAIMED
        if not self._slots.is_free(atomic=True):
            return None
        if self._limits.single_writer and (self._is_parking or self._parking_due(now) <= now):
            return None
        has_new = is_ready(now, Step.APPLY_NEW)
        if is_ready(now, Step.APPLY_CLAIMED) and (not has_new or self._slots.retry_share > 0):
            return Step.APPLY_CLAIMED
        return Step.APPLY_NEW if has_new else None

    def _free_claims(self, now: float) -> int:
        """Return how many more claims this process can start soon. Other processes can take the remaining holds."""
        if self._is_stalled(now) or not self._may_start(now):
            return 0
        return max(0, self._claims_below_limit(now))

    def _claims_below_limit(self, now: float) -> int:
        return self._limits.workers * self._batch + self._count_ahead(now) - len(self._claims) + self._releasing

    def _count_ahead(self, now: float) -> int:
        while self._quick_runs and now - self._quick_runs[0] > QUICK_HANDLER_SECONDS:
            self._quick_runs.popleft()
        return len(self._quick_runs)

    def _free_retries(self, now: float) -> int:
        free = self._free_claims(now)
        return max(0, min(free, self._slots.retry_share * self._batch)) if free and self._new_events_wait(now) else free

    def _parking_due(self, now: float) -> float:
        """Return the time at which the parking worker has work."""
        if self._is_writer_busy():
            return inf
        if self._scheduler.is_ready(now, Step.CLAIM) and self._free_claims(now) > self._count_wanted_claims():
            return max(now, self._database_retry_at)
        writes = (write.due for write in self._writes if not (write.claim and write.claim.is_pending))
        return max(min((self._claiming_due(now), *writes)), self._database_retry_at)

    def _claiming_due(self, now: float) -> float:
        """Return when to look for due holds. A process that cannot claim any still looks, to notice an outage."""
        if self._claim_at > now or self._free_retries(now):
            return self._claim_at
        return self._last_claim_at + POLL_SECONDS

    def _count_wanted_claims(self) -> int:
        return sum(write.wants_claim for write in self._writes)

    def _notify_worker(self, now: float) -> None:
        if self._choose_step(now) is None:
            return
        if self._idle_workers:
            self._idle_workers.pop()()
        elif self._worker_count < self._limits.workers:
            self._worker_count += 1
            self.start_worker()

    def _notify_parking_worker(self, now: float) -> None:
        if self._parking_worker_sleeps:
            due = self._parking_due(now)
            if due <= now or due < self._parking_worker_wakes_at:
                self._parking_worker_sleeps = False
                self.wake_parking_worker()

    def _notify_polling_thread(self, now: float, was_full: bool) -> None:
        if len(self._finished) >= self._ack_batch or self._closed or (was_full and self._free_slots(now) > 0):
            self._wake_polling_thread.notify()

    def _free_slots(self, now: float) -> int:
        if self._pause.is_set() or self.parked_fraction >= 1:
            return 0
        free = self._scheduler.count_free_slots(extra=self._count_ahead(now))
        return 0 if free < self._min_slots_to_refill and self._new_events_wait(now) else free


def _is_retry(job: Job) -> bool:
    return job.parked is not None

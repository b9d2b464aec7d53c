"""The work that waits for the parking worker, and the claims that this process has.

A hold has at most one claim in this process. To ensure that, a claim exists here only from when the database has stored
it until the database has stored its release, and only the parking worker adds claims.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Final, assert_never

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.jobs import (
    Claim,
    ClaimKind,
    Crashed,
    Finished,
    Job,
    JobOutcome,
    KeyQueue,
    Mode,
    NextStep,
    NotAttempted,
    Park,
    Postpone,
    Step,
    Succeeded,
    WaitForDatabase,
)
from pillarbox.core.consumer.scheduling import backlogs
from pillarbox.core.consumer.scheduling.backlogs import BACKLOG_SECONDS, ParkedCapacity, find_busy_keys
from pillarbox.core.consumer.scheduling.claim_budget import ClaimBudget
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.scheduling.quick_handlers import CheckRound, QuickHandlers
from pillarbox.core.consumer.scheduling.run_policy import RunPolicy
from pillarbox.core.consumer.scheduling.writes import ParkAndClaim, ParkEvents, ReleaseClaim, Write
from pillarbox.core.inbox.checks import CheckResult
from pillarbox.core.inbox.claims import ClaimedHold
from pillarbox.core.inbox.parking import STATEMENT_BYTES

HELD_WRITE_DELAY_SECONDS: Final = 0.02
"""How long an event behind a hold waits for others that can be parked in the same transaction."""

TURN_SECONDS: Final = 1.0
"""A claim starts no further event after this long, so that the other due holds get their turn."""

REFUSED_DELAY_SECONDS: Final = 0.5
"""How long an event waits in the buffer if there is no room to park it behind its key's backlog."""


class PendingWork:
    """Turns the outcomes of jobs into writes, and stored writes into runnable jobs. It needs the queue's lock.

    Attributes:
        claims: This process's claims, by hash.
        writes: The writes that are not stored yet, by their first job.
    """

    def __init__(self, scheduler: Scheduler, policy: RunPolicy, capacity: ParkedCapacity) -> None:
        self.claims: dict[int, Claim] = {}
        self.writes: dict[Job, Write] = {}
        self.budget = ClaimBudget(scheduler, policy)
        self.quick_handlers = QuickHandlers(scheduler)
        self.capacity = capacity
        self._scheduler = scheduler
        self._policy = policy

    # Outcomes

    def settle_batch(self, outcomes: Iterable[JobOutcome], now: float) -> None:
        """Take the next steps for the jobs of one transaction, which are in order."""
        blocked_queues: set[KeyQueue] = set()
        for job, outcome in outcomes:
            is_finished = isinstance(outcome, Finished)
            if is_finished and job.step is Step.APPLY_NEW:
                self._scheduler.finish(job)
            elif job.queue in blocked_queues:  # It is parked or tried again after the earlier event of its key.
                job.failure = outcome.failure if isinstance(outcome, Park) else None
                self._scheduler.requeue(job)
            else:
                if is_finished or isinstance(outcome, Succeeded):
                    self.budget.record_success(job, now)
                else:
                    blocked_queues.add(job.queue)
                self._settle(job, outcome, now)

    def _settle(self, job: Job, outcome: NextStep, now: float) -> None:
        if isinstance(write := self.writes.get(job), ParkAndClaim):
            write.outcome = outcome  # The next step depends on whether the job gets its claim.
            return
        match outcome:
            case Finished() | Succeeded() | Park() if job.claim and self._ends_claim(job, job.claim, outcome, now):
                self._release(job, job.claim, outcome)
            case Finished():
                self._finish(job)
            case Succeeded():
                self.quick_handlers.succeeded.append(job)
            case Park(failure):
                self.writes[job] = ParkEvents(job, outcome, due=now if failure else now + HELD_WRITE_DELAY_SECONDS)
            case WaitForDatabase() | NotAttempted():
                self._scheduler.requeue(job)
            case Postpone(seconds, problem):
                self._scheduler.requeue(job, now + seconds, problem)
            case Crashed():  # The job stays in progress, so that no later event of its key starts.
                if job.claim:
                    self.claims.pop(job.claim.key_hash, None)
            case _:
                assert_never(outcome)

    def _ends_claim(self, job: Job, claim: Claim, outcome: NextStep, now: float) -> bool:
        if isinstance(outcome, Park) or claim.kind is ClaimKind.NEW or job is job.queue.jobs[-1]:
            return True
        return job.queue.in_progress == 1 and now - claim.queued_at >= TURN_SECONDS

    def _finish(self, job: Job) -> None:
        if job.claim and job.parked:
            job.claim.finished.append(job.parked.event_id)
        self._scheduler.finish(job)

    def _release(self, job: Job, claim: Claim, outcome: Finished | Succeeded | Park) -> None:
        self.writes[job] = ReleaseClaim(job, outcome, claim)
        self.budget.remove(claim)

    # The rules that depend on how long events have waited or run

    def claim_long_handlers(self, now: float) -> None:
        for job in self._policy.running:
            if self.quick_handlers.needs_claim(job, now):
                self._claim_running(job)

    def relies_on_lease(self) -> bool:
        """Return whether a handler has started without a claim, and the database does not know of it yet."""
        is_claiming = any(isinstance(write, ParkAndClaim) and write.has_started for write in self.writes.values())
        return is_claiming or bool(self.quick_handlers.succeeded)

    def release_waiting_claims(self, now: float, *, release_all: bool) -> None:
        for claim in reversed(self.claims.values()):
            job = claim.queue.jobs[0]
            if not job.is_ready:
                continue
            if release_all or backlogs.should_release(job, self._scheduler, self._policy, self.budget, now):
                self._scheduler.take_job(job)
                self._release(job, claim, Park())

    def park_waiting_events(self, now: float, *, buffer_is_full: bool) -> None:
        """Park events that cannot start soon, if that lets other keys or other processes continue."""
        scheduler, policy = self._scheduler, self._policy
        if not self.capacity.accepts_backlog:
            return
        if self.capacity.usage.events < backlogs.MAX_EVENTS_FOR_OTHER_PROCESSES:
            for job in backlogs.find_unordered_events(scheduler, policy, now):
                scheduler.change_step(job, Step.PARK)
        for queue in find_busy_keys(scheduler, policy, now) if buffer_is_full else ():
            self._park_backlog(queue, now)

    def _park_backlog(self, queue: KeyQueue, now: float) -> None:
        first, waiting = queue.jobs[0], queue.jobs[max(1, queue.in_progress)]
        runs_alone = first in self._policy.running and queue.in_progress == 1
        is_parked = first.claim is not None or (first.step is Step.CLAIM and first not in self.writes)
        if runs_alone and is_parked:
            self._scheduler.take_job(waiting)
            self.writes[waiting] = ParkEvents(waiting, Park())
        elif runs_alone and now - first.started_at > BACKLOG_SECONDS and first.size <= STATEMENT_BYTES:
            self._claim_running(first)  # It must be parked first, or it would be redelivered behind the others.
        elif not (waiting.in_progress or waiting.claim):
            self._scheduler.change_step(waiting, Step.PARK)

    def _claim_running(self, job: Job) -> None:
        if job.claim is None and job.step is not Step.CLAIM:
            job.step = Step.CLAIM  # A job that does not get the claim keeps this step, and does not ask again.
            self.writes[job] = ParkAndClaim(job, has_started=True)

    # Called by the parking worker

    def due_at(self, now: float, *, may_start: bool) -> float:
        """Return the time at which the parking worker has work."""
        ready = self._scheduler.ready
        if self.quick_handlers.succeeded or (may_start and ready[Step.PARK]):
            return now
        if may_start and ready[Step.CHECK] and self.budget.count_checks(now):
            return now
        if may_start and ready[Step.CLAIM] and self.budget.count_free(ClaimKind.NEW, now):
            return now
        next_write_at = min(write.due for write in self.writes.values()) if self.writes else inf
        return min(next_write_at, self.budget.next_search_at(now, may_start=may_start))

    def is_running(self, claim: Claim) -> bool:
        return bool(claim.queue.jobs) and claim.queue.jobs[0] in self._policy.running

    def list_busy_hashes(self) -> set[int]:
        """Return the holds that must not be claimed, because this process may be running their first event."""
        unclaimed = [job for job in self._policy.running if job.step is Step.CLAIM]
        unclaimed += [job for job, write in self.writes.items() if isinstance(write, ParkAndClaim)]
        return self.claims.keys() | {job.key_hash for job in unclaimed}

    def add_claimed(
        self, holds: Iterable[ClaimedHold], mode_of: Callable[[IncomingMessage], Mode], claimed_at: float, now: float
    ) -> None:
        """Queue the events of holds that the parking worker began to claim at the time ``claimed_at``."""
        for hold in holds:
            events = []
            for parked in hold.events:
                message = (parked.source, parked.headers, parked.body, parked.key)
                incoming = IncomingMessage(*message, None, redelivered=True, origin=parked.origin)
                events.append((parked, incoming, mode_of(incoming)))
            kind = ClaimKind.RETRY if hold.events[0].is_retry else ClaimKind.HELD
            claim = Claim(hold.key_hash, kind, KeyQueue(None), claimed_at, now, hold.crashes)
            self._scheduler.add_claimed(claim, events)
            self._add_claim(claim)

    def _add_claim(self, claim: Claim) -> None:
        self.claims[claim.key_hash] = claim
        self.budget.add(claim)

    def list_writes(self, now: float, *, may_start: bool, ignore_backoff: bool = False) -> list[Write]:
        """Return the writes to store now. Each stays pending until it is passed to `complete` or `refuse`."""
        scheduler = self._scheduler
        while may_start and (jobs := scheduler.take(now, 1, Step.PARK)):
            if not self.quick_handlers.postpone_copy(jobs[0], jobs[0].event_id, now):
                self.writes[jobs[0]] = ParkEvents(jobs[0], Park())
        if may_start and scheduler.ready[Step.CLAIM]:
            for _ in range(min(self.budget.count_free(ClaimKind.NEW, now), len(scheduler.ready[Step.CLAIM]))):
                (job,) = scheduler.take(now, 1, Step.CLAIM)
                if not self.quick_handlers.postpone_copy(job, job.event_id, now):
                    self.writes[job] = ParkAndClaim(job)
        writes = [write for write in self.writes.values() if ignore_backoff or not write.errors or write.due <= now]
        for write in writes:
            if isinstance(write, ParkEvents) and not write.errors:
                self._add_later_jobs(write)
        return writes

    def _add_later_jobs(self, write: ParkEvents) -> None:
        failure = write.outcome.failure
        if failure is None or failure.holds_key:
            limit = inf if failure else self.capacity.max_backlog - 1
            write.later_jobs += self._scheduler.take_following(write.job, STATEMENT_BYTES, limit)

    def complete(self, write: Write, claim: Claim | None, now: float) -> None:
        """Continue after a write was stored. ``claim`` is the claim that a `ParkAndClaim` got, if any."""
        scheduler, job = self._scheduler, write.job
        del self.writes[job]
        match write:
            case ParkEvents():
                for each in (job, *write.later_jobs):
                    scheduler.finish(each)
            case ReleaseClaim():
                del self.claims[write.claim.key_hash]
                # The claim's remaining events are read again with the next claim.
                for each in (job, *(scheduler.take_following(job) if job.parked else ())):
                    scheduler.finish(each)
            case ParkAndClaim():
                self._complete_claim(write, claim, now)

    def _complete_claim(self, write: ParkAndClaim, claim: Claim | None, now: float) -> None:
        scheduler, job = self._scheduler, write.job
        scheduler.acknowledge(job)
        if claim:
            self._add_claim(claim)
            scheduler.set_claim(job, claim)
        if write.outcome is not None:
            self._settle(job, write.outcome, now)
        elif claim and not write.has_started:
            scheduler.requeue(job)
        elif not write.has_started:
            if write.found_hold and len(job.queue.jobs) > 1:  # Park the key's other events together.
                scheduler.change_step(job.queue.jobs[1], Step.PARK)
            scheduler.finish(job)

    def refuse(self, write: ParkEvents | ParkAndClaim, now: float) -> None:
        """Leave the jobs of a write in the buffer, because there is no room for more of their key's backlog."""
        del self.writes[write.job]
        self._scheduler.requeue(write.job, now + REFUSED_DELAY_SECONDS)
        for job in write.later_jobs if isinstance(write, ParkEvents) else ():
            self._scheduler.requeue(job)

    def begin_checks(self, now: float, *, may_start: bool) -> CheckRound:
        """Return the jobs to record and to check. Pass them to `complete_checks` or `abandon_checks`."""
        has_work = self.quick_handlers.succeeded or self._scheduler.ready[Step.CHECK]
        limit = self.budget.count_checks(now) if may_start and has_work else 0
        return self.quick_handlers.begin_round(limit, now)

    def complete_checks(self, checks: CheckRound, results: Mapping[str, CheckResult], now: float) -> None:
        for job in checks.succeeded:
            self._finish(job)
        for event_id, job in checks.to_check:
            if results[event_id] is CheckResult.RECORDED:
                self._settle(job, Finished(), now)
            else:
                self.quick_handlers.continue_after_check(job, results[event_id], now)

    def abandon_checks(self, checks: CheckRound, now: float, *, is_outage: bool) -> None:
        """Repeat a failed round after an outage. After another error, use claims, which isolate the failing event."""
        for _, job in checks.to_check:
            if is_outage or job is not job.queue.jobs[0]:
                self._scheduler.requeue(job)
            elif job.claim:
                self._release(job, job.claim, Park())
            else:
                self._scheduler.requeue(job, step=Step.CLAIM)
        for job in checks.succeeded:
            if is_outage:
                self.quick_handlers.succeeded.append(job)
            elif job.claim:
                self._release(job, job.claim, Succeeded())
            else:
                self.writes[job] = ParkAndClaim(job, True, Succeeded(), due=now + HELD_WRITE_DELAY_SECONDS)

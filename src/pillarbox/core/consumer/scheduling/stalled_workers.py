"""A process whose workers are stalled leaves the events that it cannot start to the consumer's other processes."""

from __future__ import annotations

from typing import Final

from pillarbox.core.consumer.jobs import Job, Step
from pillarbox.core.consumer.scheduling.claim_budget import ClaimBudget
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.scheduling.run_policy import STALL_SECONDS, RunPolicy
from pillarbox.core.inbox.parking import STATEMENT_BYTES

MAX_EVENTS_FOR_OTHER_PROCESSES: Final = 1_000
"""Unordered events are parked for other processes only while fewer events than this are parked."""


def find_unordered_events(scheduler: Scheduler, policy: RunPolicy, now: float) -> list[Job]:
    """Return the new events to park. Those with an ordering key stay, because their key's next events arrive here."""
    return [
        job
        for step in (Step.APPLY_NEW, Step.CHECK, Step.CLAIM)
        for queue in scheduler.ready[step]
        if queue.ordering_key is None
        and (job := queue.jobs[0]).claim is None
        and job.size <= STATEMENT_BYTES
        and policy.is_stalled(now, atomic=job.atomic)
    ]


def should_release(job: Job, scheduler: Scheduler, policy: RunPolicy, budget: ClaimBudget, now: float) -> bool:
    """Return whether to release the claim of a job that is ready, because it will not start soon."""
    assert job.claim is not None
    if now - job.claim.queued_at > STALL_SECONDS and budget.count_unused(job.claim.kind, now) < 0:
        return True
    # An event that needs no claim takes the next free worker at once, so a released hold would never get its turn.
    return not scheduler.ready[Step.APPLY_NEW] and policy.is_stalled(now, atomic=False)

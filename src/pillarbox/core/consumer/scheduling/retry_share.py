"""Retries use at most half of the workers. If there is only one worker, they use at most half of its time.

The limit applies even while no new event waits: a retry that runs into a long timeout cannot give its worker back.
"""

from __future__ import annotations

from math import inf

from pillarbox.core.consumer.jobs import Job
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.scheduling.worker_limits import Limits, Slots, halve


class RetryShare:
    """Counts a consumer's running retries.

    Attributes:
        workers: How many retries may run at the same time.
    """

    def __init__(self, scheduler: Scheduler, limits: Limits) -> None:
        self.workers = halve(limits.workers)
        self.slots = Slots(
            Limits(
                self.workers,
                halve(limits.transactions),
                shared_transactions=limits.shared_transactions and limits.shared_transactions.retries,
                shared_others=limits.shared_others and limits.shared_others.retries,
            )
        )
        self._limits = limits
        self._scheduler = scheduler
        self._others_go_first_until = -inf

    def request(self, now: float, *, atomic: bool) -> bool:
        """Return whether a retry may start. A consumer's first retry does not wait for those of other consumers."""
        if now < self._others_go_first_until and self._has_one_worker(atomic=atomic) and self._others_wait():
            return False
        return self.slots.request(now, atomic=atomic, guaranteed=not self.slots.busy)

    def end(self, job: Job, now: float) -> None:
        """Free a retry's worker. If it is the only one, other events go first for as long as the retry has run."""
        self.slots.release(atomic=job.atomic)
        if self._has_one_worker(atomic=job.atomic):
            self._others_go_first_until = now + (now - job.started_at)

    def _has_one_worker(self, *, atomic: bool) -> bool:
        return (self._limits.transactions if atomic else self._limits.workers) == 1

    def _others_wait(self) -> bool:
        """An event that is being checked or claimed counts too, because it needs the worker in a moment."""
        return any(
            self._has_one_worker(atomic=job.atomic) and not (job.is_retry or job.queue.jobs[0].due)
            for job in self._scheduler
        )

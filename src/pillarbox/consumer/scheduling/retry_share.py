"""Retries use at most half of the workers. If there is only one worker, they use at most half of its time.

The limit applies even while no new event waits: a retry that runs into a long timeout cannot give its worker back.
"""

from __future__ import annotations

from pillarbox.consumer.scheduling.worker_limits import Limits, Slots, halve


class RetryShare:
    """Counts a consumer's running retries.

    Attributes:
        workers: How many retries may run at the same time.
    """

    def __init__(self, limits: Limits) -> None:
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
        self._excess_seconds = 0.0  # the retries' run time minus that of other events, counted while those wait

    def request(self, now: float, *, atomic: bool, others_wait: bool) -> bool:
        """Return whether a retry may start. A consumer's first retry does not wait for those of other consumers."""
        if others_wait and self._excess_seconds > 0:
            return False
        return self.slots.request(now, atomic=atomic, guaranteed=not self.slots.busy)

    def divides_time(self, *, atomic: bool) -> bool:
        """Return whether such handlers have only one worker, so that their runs must be passed to `record_run`."""
        return (self._limits.transactions if atomic else self._limits.workers) == 1

    def record_run(self, seconds: float, *, is_retry: bool, others_wait: bool) -> None:
        if not others_wait:
            self._excess_seconds = 0.0
        elif is_retry:
            self._excess_seconds += seconds
        else:
            self._excess_seconds = max(0.0, self._excess_seconds - seconds)

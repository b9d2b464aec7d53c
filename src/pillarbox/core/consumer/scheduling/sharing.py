"""Share a backlog between the processes of a consumer, although the broker delivers it to only one of them.

1. A process is *behind* if keys have no worker, and its buffer is full or an event has waited too long.
2. The other processes offer their free workers in their heartbeats.
3. The process that is behind parks the keys that have no worker, and marks their holds with ``is_shared``. They are
   ordinary parked events, so a hold keeps the order of its key, and any process can claim it.
4. Later events of those keys must be parked too. To limit them, the process stops fetching, which delays all of its
   keys equally. Refusing single keys would let newer events overtake them indefinitely.
5. A process that finds a due shared hold, and is not sharing, *helps*. It parks nothing for others, and its *own*
   events, which it has received from the broker, come first: it claims holds only for the workers that they leave.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from math import ceil, inf
from typing import Final

from pillarbox.core.consumer.scheduling.jobs import ClaimKind, Job, Step
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.scheduling.run_policy import POLL_SECONDS, STALL_SECONDS, RunPolicy
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.inbox.sql.claims import ScheduledHold
from pillarbox.core.inbox.sql.parking import STATEMENT_BYTES

MAX_SHARED_EVENTS: Final = 1_000
"""A process that parks events of shared keys stops fetching while this many of them are in the table."""

MIN_SHARED_HANDLER_SECONDS: Final = 0.05
"""The events of quicker handlers are not shared. Parking and claiming an event doubles its CPU time."""

BEHIND_SECONDS: Final = 5.0
"""A process counts as behind for this long after it last had a backlog, because sharing empties its buffer."""

RECOUNT_SECONDS: Final = 0.5
"""How often a process that has reached ``MAX_SHARED_EVENTS`` checks for room."""

SHARED_BACKLOG_SECONDS: Final = 2 * POLL_SECONDS
"""A shared backlog has ended when the searches have found no due shared hold for this long."""

KEEP_WORKER_SECONDS: Final = 60.0
"""A helping process keeps one worker for its own events for this long after it has received the last one."""

_SPREAD: Final = 50
"""A process chooses randomly among this many more of the oldest due holds, so that processes rarely try the same."""

_OFFER_DELAY_SECONDS: Final = 1.0  # how long after one process the others may receive their part of a burst


def find_max_offer_age(seconds_behind: float) -> float:
    """An offer from before the backlog does not count, because its process may now be just as busy."""
    return min(seconds_behind - _OFFER_DELAY_SECONDS, 2 * heartbeats.INTERVAL_SECONDS)


class Sharing:
    """Decides which events a process parks for the others, and how many of theirs it claims. It takes no lock.

    Args:
        broker: The scheme of the broker's URL.
        any_atomic: Whether any handler runs in a transaction.
        max_backlog: The most events to park that have not failed. The rest of ``max_parked`` is for failures.

    Attributes:
        is_helping: Whether the latest search found that the process helps.
        room: How many more events may be shared. The process does not fetch while this is 0.
        count_at: When the parking worker must count the shared events.
        most_per_key: The most events of one key that count. Reaching the limit takes more keys than the process has
            workers, with or without a transaction. So a few busy keys, or those that one frozen process was running,
            cannot stop the others.
    """

    def __init__(
        self, scheduler: Scheduler, policy: RunPolicy, *, broker: str, any_atomic: bool, max_backlog: int
    ) -> None:
        limits = policy.limits
        self.is_helping = False
        self.room = MAX_SHARED_EVENTS
        self.count_at = inf
        self.most_per_key = ceil(MAX_SHARED_EVENTS / (limits.workers + 1))

        # With one worker, handlers may rely on running alone. The database broker divides its keys between processes.
        may_share = limits.workers > 1 and not limits.single_writer and broker != "database"
        self._is_enabled = may_share and max_backlog >= MAX_SHARED_EVENTS
        self._workers = limits.transactions if any_atomic else limits.workers  # whatever the events' types
        self._scheduler = scheduler
        self._policy = policy
        self._behind_since = self._behind_until = self._active_until = -inf
        self._found_shared_at = self._keep_worker_until = -inf
        self._sees_shared_backlog = self._claims_ahead = False

    # Being behind, and offering workers

    def is_active(self, now: float) -> bool:
        """Return whether the holds of the events that are parked now count as shared."""
        return now < self._active_until

    def seconds_behind(self, now: float) -> float:
        if now >= self._behind_until:
            return 0.0
        return now - self._behind_since

    def count_offered_workers(self, now: float) -> int:
        if not self._is_enabled or now < self._behind_until:
            return 0
        return max(0, self._count_spare_workers())

    def choose_events(self, offered_sources: Collection[str], now: float, *, buffer_is_full: bool) -> list[Job]:
        """Return the events to park, each with the rest of its key. Idle processes read the ``offered_sources``."""
        if not self._is_enabled:
            return []

        waiting = self._find_waiting(now)
        if not waiting:
            return []

        has_waited = now - min(job.queued_at for job in waiting) > STALL_SECONDS
        if buffer_is_full or (has_waited and self._count_spare_workers() < 0):
            self._record_backlog(now)
        if now >= self._behind_until or self.is_helping:  # A helper's event would wait behind the shared backlog.
            return []

        shareable = [job for job in waiting if job.incoming.source in offered_sources]
        jobs = shareable[: self.room]
        if jobs:
            self._active_until = now + BEHIND_SECONDS

        return jobs

    def require_count(self, now: float) -> None:
        """Record that events of shared keys were parked. Fetching waits for `record_count`."""
        self.room = 0
        self.count_at = now

    def record_count(self, events: int, now: float) -> None:
        self.room = max(0, MAX_SHARED_EVENTS - events)
        self.count_at = inf if self.room else now + RECOUNT_SECONDS
        if events > self._workers:
            self._record_backlog(now)
            self._active_until = now + BEHIND_SECONDS

    def _record_backlog(self, now: float) -> None:
        if now >= self._behind_until:
            self._behind_since = now
        self._behind_until = now + BEHIND_SECONDS

    def _find_waiting(self, now: float) -> list[Job]:
        """Return the next event of each key that has no worker, if it is worth sharing."""
        policy = self._policy
        if policy.handler_seconds < MIN_SHARED_HANDLER_SECONDS and now - policy.progress_at <= STALL_SECONDS:
            return []

        jobs = []
        for job in self._list_ready_jobs():
            runs_alone = policy.batch == 1 or job.needs_own_transaction
            if runs_alone and job.size <= STATEMENT_BYTES:
                jobs.append(job)

        modes = {job.atomic for job in jobs}
        if all(policy.request_worker(now, atomic=atomic) for atomic in modes):
            free_workers = policy.limits.workers - policy.slots.busy
            return jobs[free_workers:]

        return jobs

    def _count_spare_workers(self) -> int:
        """Return the workers that the process's own events do not need. This is negative if they need more."""
        own = sum(job.claim is None or job.claim.kind is not ClaimKind.HELD for job in self._policy.running)
        return self._workers - own - len(self._list_ready_jobs())

    def _list_ready_jobs(self) -> list[Job]:
        return [queue.jobs[0] for step in (Step.APPLY_NEW, Step.CLAIM) for queue in self._scheduler.ready[step]]

    # Helping

    def record_own_event(self, now: float) -> None:
        self._keep_worker_until = now + KEEP_WORKER_SECONDS

    def count_spread(self, *, wants_holds: bool) -> int:
        """Return how many more holds a search reads than it may claim."""
        return _SPREAD if self._is_enabled and (wants_holds or self.is_helping) else 0

    def record_search(self, holds: Iterable[ScheduledHold], now: float) -> bool:
        """Return whether a shared hold is due. Only a search ends the helping, so a slow database cannot do so."""
        found_shared = any(hold.is_shared and hold.due_in <= 0 and not hold.is_retry for hold in holds)
        if found_shared:
            self._found_shared_at = now
        if self.is_active(now):
            self._keep_worker_until = -inf  # The events that it has received are now in the shared backlog.

        self._sees_shared_backlog = now - self._found_shared_at < SHARED_BACKLOG_SECONDS
        self.is_helping = self._sees_shared_backlog and not self.is_active(now)
        return found_shared

    def record_surplus(self, seconds_until_due: Iterable[float]) -> None:
        """While no process has a worker for the due holds, claim one more for each worker, which then never waits."""
        # A process with a free worker would have taken a hold that has been due since its last poll.
        unwanted = sum(seconds < -POLL_SECONDS for seconds in seconds_until_due)
        self._claims_ahead = unwanted > _SPREAD and self._policy.handler_seconds < STALL_SECONDS

    def count_claims_beside_own_events(self, now: float) -> int | None:
        """Return how many more holds can run, or None if no worker is reserved. One always can, so none starves."""
        reserved = self._count_reserved_workers(now)
        if not reserved:
            return None

        limits, claims = self._policy.limits, self._policy.claims
        used = len(claims.by_kind[ClaimKind.HELD])
        unused_workers = max(1, limits.workers - reserved) - used
        # Only a claim reveals whether a hold needs a transaction. Expect the next holds to be like the claimed ones.
        if used and not claims.atomic:
            return unused_workers

        unused_transactions = max(1, limits.transactions - reserved) - len(claims.atomic)
        return min(unused_workers, unused_transactions)

    def count_workers_for_holds(self) -> int:
        """Return how many holds can run at a time. Claiming more shared keys would leave other processes idle."""
        limits, claims = self._policy.limits, self._policy.claims
        all_need_transactions = len(claims.atomic) == len(claims.by_kind[ClaimKind.HELD])
        return limits.transactions if self._sees_shared_backlog and all_need_transactions else limits.workers

    def count_extra_claims(self, now: float) -> int:
        if self._claims_ahead and not self._count_reserved_workers(now):
            return self.count_workers_for_holds()
        return 0

    def _count_reserved_workers(self, now: float) -> int:
        """Return how many workers a helping process needs for its own events."""
        if not self.is_helping:
            return 0

        claimed = len(self._policy.claims.by_kind[ClaimKind.NEW])
        running = sum(job.claim is None for job in self._policy.running)
        steps = (Step.APPLY_NEW, Step.SCREEN, Step.RUN_SCREENED, Step.CLAIM)
        waiting = sum(len(self._scheduler.ready[step]) for step in steps)
        minimum = 1 if now < self._keep_worker_until else 0
        return max(minimum, claimed + running + waiting)

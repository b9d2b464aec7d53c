"""No event waits in the broker behind another key's backlog while a worker is free.

If a slow handler or a burst on one key fills the buffer, the consumer parks that key's waiting events and fetches more.
The parked events run from the database, in order. ``scheduling/max_parked.py`` limits their number.
"""

from __future__ import annotations

from typing import Final

from pillarbox.core.consumer.jobs import KeyQueue
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.scheduling.run_policy import RunPolicy

BACKLOG_SECONDS: Final = 0.25
"""A key has a backlog if its events wait this long in the buffer. A faster key frees the buffer without parking."""


def find_busy_keys(scheduler: Scheduler, policy: RunPolicy, now: float) -> list[KeyQueue]:
    """Return the queues whose waiting events should be parked. Call this when the buffer is full."""
    # Each ready key is about to take a worker. A key that needs a transaction cannot take more than that limit allows.
    heads = [queue.jobs[0] for ready in scheduler.ready for queue in ready]
    if sum(not job.is_retry for job in heads) + policy.slots.busy >= policy.limits.workers:
        return []
    if any(job.atomic and not job.is_retry for job in heads) and not policy.request_worker(now, atomic=True):
        return []
    busy = [queue for queue in scheduler.key_queues if _has_backlog(queue, now)]
    # Keys whose results are being stored need their workers again in a moment.
    return busy if len(busy) < policy.limits.workers else []


def _has_backlog(queue: KeyQueue, now: float) -> bool:
    started = max(1, queue.in_progress)
    return len(queue.jobs) > started and now - queue.jobs[started].queued_at > BACKLOG_SECONDS

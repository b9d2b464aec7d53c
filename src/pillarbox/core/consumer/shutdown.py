"""A stopping process hands its keys over as soon as it can, and gives its running handlers time to finish.

A long handler without a transaction has a claim, which keeps the order of its key. The process therefore leaves the
broker while such handlers still run. It stays for a handler whose message is not acknowledged yet.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from pillarbox.core.consumer.lifecycle import Flag
from pillarbox.core.consumer.work_queue import WorkQueue

_CHECK_SECONDS: Final = 0.01


def finish_running_handlers(
    queue: WorkQueue,
    shutdown_timeout: float,
    monotonic: Callable[[], float],
    stop: Flag,
    keep_alive: Callable[[], None],
    leave_broker: Callable[[], None],
) -> bool:
    """Wait for the running handlers. Return False if one exceeds ``shutdown_timeout``.

    The timeout begins when ``stop`` is set. Without that flag, the consumer only restarts after an error, and an
    abandoned handler would run beside its second copy.
    """
    queue.close()
    deadline = inf
    while queue.in_progress:
        if queue.worker_error and not isinstance(queue.worker_error, Exception):
            raise queue.worker_error
        now = monotonic()
        if stop.is_set():
            deadline = min(deadline, now + shutdown_timeout)
        if now >= deadline:
            return False
        queue.wait_for_workers(_CHECK_SECONDS)
        queue.put([])  # A closed queue releases the claims that will not start.
        if queue.needs_broker():
            keep_alive()
        else:
            leave_broker()
    return True

"""Find a poison event, which crashes the consumer's process, and dead-letter it.

Crashes are counted on claims: if a process dies while it has claimed a parked event, the claim expires, and the process
that takes it over counts a crash (``core/inbox/sql/claims.py``).

1. New events normally run without a claim. After several crashes in a row, a process therefore parks and claims the
   first messages that it receives. From then on, the poison event delays only its own key.
2. An event with a crash is a *suspect*. Suspects run in groups that shrink with each crash, so most finish soon.
   After three crashes, a suspect runs in isolation, with no other event in progress.
3. Processes also crash for unrelated reasons. From the third crash on, a process runs the suspect only after it has
   worked normally for some time. That time doubles with each crash.
4. A suspect with six crashes is dead-lettered.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Final

from sqlalchemy import Connection

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.scheduling.jobs import Job, JobOutcome, Park, Postpone
from pillarbox.core.consumer.state.context import ConsumerContext
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

RESTARTS_BEFORE_DETECTION: Final = 3

MAX_RESTART_GAP_SECONDS: Final = 900.0
"""Only the crashes within this time count as a crash loop. Kubernetes delays a restart by up to 300 seconds."""

TRACKING_SECONDS: Final = 3.0
"""For how long after a start or a redelivery a process in a crash loop claims new messages.

The events before a poison event get acknowledged, so the poison event is among the first to arrive after a restart.
A short time is therefore enough."""

CRASHES_BEFORE_ISOLATION: Final = 3
CRASHES_BEFORE_DEAD_LETTER: Final = 6

ISOLATION_TIMEOUT_SECONDS: Final = 10.0
"""How long a suspect waits for the running handlers, and how long other events then wait for the suspect."""

_DEAD_LETTER_REASON: Final = (
    f"crash-loop: {CRASHES_BEFORE_DEAD_LETTER - CRASHES_BEFORE_ISOLATION} consumer processes crashed"
    " while handling this event in isolation"
)
_MAX_HEARTBEATS: Final = 1_000
_POSTPONE_BRIEFLY: Final = Postpone(0.1)


def count_allowed_suspects(crashes: int) -> int:
    """Return how many events with this many crashes a process may claim at the same time."""
    return {1: 32, 2: 6}.get(crashes, 1)


def required_uptime(crashes: int, lease: float) -> float:
    """Return for how many seconds a process must have been running before it claims an event with this many crashes.

    >>> [required_uptime(crashes, lease=30) for crashes in range(7)]
    [0.0, 0.0, 0.0, 30.0, 60.0, 120.0, 0.0]
    """
    if CRASHES_BEFORE_ISOLATION <= crashes < CRASHES_BEFORE_DEAD_LETTER:
        return lease * 2.0 ** (crashes - CRASHES_BEFORE_ISOLATION)
    return 0.0


def is_crash_loop(connection: Connection, consumer: str) -> bool:
    """Return whether several processes of the consumer have recently stopped sending heartbeats.

    A process that died soon after its start looks like one that has just started, as this process has. Both count.
    """
    interval = heartbeats.INTERVAL_SECONDS
    crashes = 0
    for seconds, report in heartbeats.read_newest(connection, consumer, _MAX_HEARTBEATS):
        if not report.stopped and seconds < MAX_RESTART_GAP_SECONDS:
            is_silent = seconds > 2 * interval
            if is_silent or report.uptime < interval:
                crashes += 1

    return crashes > RESTARTS_BEFORE_DETECTION


class PoisonDetector:
    """Isolates the suspects. While one runs in isolation, other jobs are put back in the queue."""

    def __init__(self, context: ConsumerContext, *, crash_loop: bool) -> None:
        self._context = context
        self._monotonic = context.clock.monotonic
        self._crash_loop = crash_loop
        self._lock = threading.Lock()
        self._track_until: float | None = None
        self._suspect: Job | None = None
        self._isolated_until = 0.0
        self._busy_workers = 0

    def must_claim(self, messages: Sequence[IncomingMessage]) -> bool:
        """Return whether newly fetched messages must be parked and claimed before they run, so that a crash counts."""
        if not (self._crash_loop and messages):
            return False

        now = self._monotonic()
        if self._track_until is None or any(message.redelivered or message.resumed for message in messages):
            self._track_until = now + TRACKING_SECONDS
        return now < self._track_until

    def admit(self, jobs: Sequence[Job]) -> list[JobOutcome]:
        """Return the outcomes of jobs that must not run now. If there are none, run the jobs and then call `leave`.

        A suspect is never part of a batch.
        """
        job = jobs[0]
        crashes = job.claim.crashes if job.claim else 0
        if crashes >= CRASHES_BEFORE_DEAD_LETTER:
            holds_key = self._context.failures.keep_order
            failure = Failure(_DEAD_LETTER_REASON, job.attempts, delay=None, holds_key=holds_key, cause="crash-loop")
            return [(job, Park(failure))]

        if not self._enter(job, is_suspect=crashes >= CRASHES_BEFORE_ISOLATION):
            return [(job, _POSTPONE_BRIEFLY) for job in jobs]

        if job is self._suspect:
            template = "consumer %s: %d processes crashed while handling %s; trying it in isolation"
            _log.warning(template, self._context.name, crashes, job.incoming)

        return []

    def leave(self, jobs: Sequence[Job]) -> None:
        with self._lock:
            self._busy_workers -= 1
            if jobs[0] is self._suspect:
                self._suspect = None
                self._isolated_until = 0.0

    def _enter(self, job: Job, *, is_suspect: bool) -> bool:
        """Count a busy worker and return True, unless the job must wait because a suspect has to run alone."""
        with self._lock:
            if is_suspect or self._suspect is not None:
                now = self._monotonic()
                if is_suspect and job is not self._suspect:
                    self._suspect = job
                    self._isolated_until = now + ISOLATION_TIMEOUT_SECONDS
                if now < self._isolated_until and (self._busy_workers or not is_suspect):
                    return False
                if is_suspect:
                    self._isolated_until = now + ISOLATION_TIMEOUT_SECONDS

            self._busy_workers += 1
            return True

"""Decide which buffered message is handled next, while keeping the order of each key.

A *job* is a buffered message. Messages with the same source (topic or queue) and key form a ``KeyQueue``. A worker
takes one or more messages from the front of such a queue. The rest wait until the worker has finished or requeued all
of those. A message without a key has a queue of its own.

    add ──▶ queued ──take──▶ in progress ──finish──▶ removed
              ▲                   │
              └───── requeue ─────┘   immediately or at a due time; later messages of its key wait too

The scheduler does not perform I/O or take locks. The caller passes the current time as an argument.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from operator import attrgetter

import msgspec

from pillarbox.brokers.consuming import IncomingMessage

OVERHEAD_BYTES = 500
"""The approximate memory that a buffered message needs in addition to its body."""


# These two are structs, because they are created for each message and a struct is several times faster to create.


class KeyQueue(msgspec.Struct, eq=False):
    """The messages of one source and key, in order of arrival."""

    ordering_key: tuple[str, str] | None
    jobs: list[Job] = []  # Most queues have one job, for which a deque would allocate 64 slots.
    in_progress: int = 0
    scheduled: bool = False  # true while the queue is in the scheduler's _ready or _delayed list


class Job(msgspec.Struct, eq=False):
    """A buffered message and its processing state.

    Attributes:
        sequence: Its position in the order of arrival.
        size: The approximate memory use in bytes.
        failures: The number of failed attempts, which count towards the retry limit.
        database_waits: How often this message was retried because its inbox record was locked or its handler hit a
            database outage. The delay before the next retry grows with this count.
        registry_waits: How often this message was postponed because the schema registry was unavailable.
        problem: The error for which its latest attempt was postponed, if any.
        disconnects: How many times in a row the database connection was lost while a handler ran for this message.
        isolated: True if it needs a transaction of its own, for example because it made a batch fail.
        due: The monotonic time before which it must not run. 0 means that it can run immediately.
        in_progress: True from when a worker takes it until it is finished or requeued.
    """

    incoming: IncomingMessage
    sequence: int
    queue: KeyQueue
    size: int
    failures: int = 0
    database_waits: int = 0
    registry_waits: int = 0
    problem: str = ""
    disconnects: int = 0
    isolated: bool = False
    due: float = 0.0
    in_progress: bool = False


class Scheduler:
    """A buffer of messages that is limited by count and by total size.

    >>> scheduler = Scheduler(max_messages=100, max_bytes=1 << 20)
    >>> for key in "aab":
    ...     _ = scheduler.add(IncomingMessage("orders", {}, b"", key, None, False))
    >>> first = scheduler.take(now=0.0, limit=1)
    >>> more = scheduler.take(0.0, 1) + scheduler.take(0.0, 1)  # the second "a" has to wait
    >>> [job.incoming.key for job in first + more]
    ['a', 'b']
    """

    def __init__(self, max_messages: int, max_bytes: int) -> None:
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._queues: dict[tuple[str, str], KeyQueue] = {}
        self._ready: deque[KeyQueue] = deque()
        self._delayed: list[tuple[float, int, KeyQueue]] = []  # a heap of (due time, first job's sequence, queue)
        self._next_sequence = 0
        self._jobs: set[Job] = set()
        self._bytes = 0
        self.in_progress = 0

    def __len__(self) -> int:
        return len(self._jobs)

    def buffered(self) -> list[IncomingMessage]:
        """Return all unfinished messages, in no particular order."""
        return [job.incoming for job in self._jobs]

    def find_problem(self) -> str:
        return next((job.problem for job in self._jobs if job.problem), "")

    def running(self) -> list[Job]:
        """Return the jobs that are in progress."""
        return [job for job in self._jobs if job.in_progress] if self.in_progress else []

    @property
    def free_slots(self) -> int:
        """The number of messages that may still be added."""
        return 0 if self._bytes >= self._max_bytes else max(0, self._max_messages - len(self._jobs))

    def add(self, incoming: IncomingMessage) -> Job:
        """Queue a message behind the other messages of its source and key."""
        queue, size, attempts = self._queue_for(incoming), len(incoming.body) + OVERHEAD_BYTES, 0
        job = Job(incoming, self._next_sequence, queue, size, failures=attempts, isolated=attempts > 0)
        self._next_sequence += 1
        self._jobs.add(job)
        self._bytes += size
        queue.jobs.append(job)
        self._schedule(queue)
        return job

    def take(self, now: float, limit: int) -> list[Job]:
        """Start up to ``limit`` jobs that may share a transaction, and return them in order of arrival."""
        while self._delayed and self._delayed[0][0] <= now:
            self._ready.append(heappop(self._delayed)[2])
        if limit == 1:
            return self._take_one_job()
        taken: list[Job] = []
        skipped: list[KeyQueue] = []
        while self._ready and len(taken) < limit:
            queue = self._ready.popleft()
            if queue.jobs[0].isolated:
                if not taken:
                    return self._start(queue, [queue.jobs[0]])
                skipped.append(queue)
                continue
            taken += self._start(queue, _batchable_jobs(queue, limit - len(taken)))
        self._ready.extendleft(reversed(skipped))
        taken.sort(key=attrgetter("sequence"))
        return taken

    def finish(self, job: Job) -> None:
        """Remove a job that was in progress."""
        self._remove(job)
        self._end_attempt(job)

    def requeue(self, job: Job, due: float = 0.0, problem: str = "") -> None:
        """Leave an unfinished job at its position in its queue. The whole queue waits until the time ``due``."""
        job.due, job.problem = due, problem
        self._end_attempt(job)

    def remove_revoked(self, is_assigned: Callable[[IncomingMessage], bool]) -> int:
        """Remove the waiting messages that the broker has taken back, as in a rebalance. Return their number."""
        scheduled = [*self._ready, *(queue for _, _, queue in sorted(self._delayed, key=lambda entry: entry[:2]))]
        busy = [queue for queue in self._queues.values() if queue.in_progress]
        removed = 0
        for queue in [*scheduled, *busy]:
            for job in [job for job in queue.jobs if not job.in_progress and not is_assigned(job.incoming)]:
                self._remove(job)
                removed += 1
        self._ready.clear()
        self._delayed.clear()
        for queue in scheduled:
            queue.scheduled = False
            self._schedule_or_delete(queue)
        return removed

    def seconds_until_due(self, now: float) -> float | None:
        """Return the time until a job can be taken, or None if every queue is empty or in progress."""
        if self._ready:
            return 0.0
        return max(0.0, self._delayed[0][0] - now) if self._delayed else None

    def _queue_for(self, incoming: IncomingMessage) -> KeyQueue:
        if incoming.key is None:
            return KeyQueue(None)
        ordering_key = (incoming.source, incoming.key)
        queue = self._queues.get(ordering_key)
        if queue is None:
            queue = self._queues[ordering_key] = KeyQueue(ordering_key)
        return queue

    def _take_one_job(self) -> list[Job]:
        if not self._ready:
            return []
        queue = self._ready.popleft()
        return self._start(queue, [queue.jobs[0]])

    def _start(self, queue: KeyQueue, jobs: list[Job]) -> list[Job]:
        queue.scheduled = False
        queue.in_progress = len(jobs)
        self.in_progress += len(jobs)
        for job in jobs:
            job.in_progress = True
        return jobs

    def _end_attempt(self, job: Job) -> None:
        job.in_progress = False
        job.queue.in_progress -= 1
        self.in_progress -= 1
        if job.queue.in_progress == 0:
            self._schedule_or_delete(job.queue)

    def _schedule_or_delete(self, queue: KeyQueue) -> None:
        if queue.jobs:
            self._schedule(queue)
        elif queue.ordering_key is not None:
            del self._queues[queue.ordering_key]

    def _schedule(self, queue: KeyQueue) -> None:
        if queue.scheduled or queue.in_progress:
            return
        queue.scheduled = True
        head = queue.jobs[0]
        if head.due > 0.0:
            heappush(self._delayed, (head.due, head.sequence, queue))
        else:
            self._ready.append(queue)

    def _remove(self, job: Job) -> None:
        job.queue.jobs.remove(job)
        self._jobs.remove(job)
        self._bytes -= job.size


def _batchable_jobs(queue: KeyQueue, limit: int) -> list[Job]:
    """Return up to ``limit`` jobs from the front of a queue, stopping before one that needs its own transaction."""
    jobs: list[Job] = []
    for job in queue.jobs:
        if job.isolated or len(jobs) == limit:
            break
        jobs.append(job)
    return jobs

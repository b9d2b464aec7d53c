"""Decide which buffered message is handled next, while keeping the order of each key.

A *job* is a buffered message. Messages with the same source (topic or queue) and key form a ``KeyQueue``. A worker
takes one or more messages from the front of such a queue. The rest wait until the worker has finished or requeued all
of those. A message without a key has a queue of its own, and so do the parked events that were read for one claim.

    add ──▶ queued ──take──▶ in progress ──finish──▶ removed
              ▲                   │
              └───── requeue ─────┘   immediately or at a due time; later messages of its key wait too

The scheduler does not perform I/O or take locks. The caller passes the current time as an argument.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from heapq import heappop, heappush
from operator import attrgetter
from typing import NamedTuple

import msgspec

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.events.foreign import is_unparsed
from pillarbox.events.ids import derive_id_from_content, read_event_id
from pillarbox.events.message import ORDERED, read_header
from pillarbox.inbox.claims import ParkedEvent
from pillarbox.inbox.parking import Failure

OVERHEAD_BYTES = 500
"""The approximate memory that a buffered message needs in addition to its body."""


class Step(IntEnum):
    """What a job needs next. The scheduler has one list of ready queues for each step."""

    APPLY_NEW = 0
    """Run the handlers of a message from the broker, in a transaction."""
    CLAIM = 1
    """Park and claim a message from the broker before its handlers run."""
    APPLY_CLAIMED = 2
    """Run the handlers of a claimed event, in a transaction."""
    RUN_CLAIMED = 3
    """Run the handlers of a claimed event without a transaction."""


class Mode(NamedTuple):
    """Whether an event's handlers run in a transaction, and whether a worker may take the event with others."""

    atomic: bool = True
    shares_batch: bool = True


# These are structs, because they are created for each message and a struct is several times faster to create.


class Claim(msgspec.Struct, eq=False):
    """This process's lease on a hold (see ``inbox/claims.py``).

    Attributes:
        renewed_at: The monotonic time at which the lease began or was last renewed.
        is_retry: False if the event came straight from the broker, and was claimed when it was parked.
        crashes: The number of processes that crashed while they had claimed the first event.
        is_pending: True until the claim is stored. Only the claim on an event that is already running can be pending.
        is_lost: True if another process has taken the hold over, or if a pending claim did not get the hold.
        finished: The IDs of the events that are finished, but still have their parked row.
    """

    key_hash: int
    renewed_at: float
    is_retry: bool = False
    crashes: int = 0
    is_pending: bool = False
    is_lost: bool = False
    finished: list[str] = []


class KeyQueue(msgspec.Struct, eq=False):
    """The messages of one source and key, in order of arrival."""

    ordering_key: tuple[str, str] | None
    jobs: list[Job] = []  # Most queues have one job, for which a deque would allocate 64 slots.
    in_progress: int = 0
    scheduled: bool = False  # true while the queue is in one of the scheduler's _ready lists or in _delayed


class Job(msgspec.Struct, eq=False):
    """A buffered message and its processing state.

    Attributes:
        sequence: Its position in the order of arrival.
        size: The approximate memory use in bytes. 0 for a retry, which does not count towards the buffer's limits.
        atomic: False if its handlers run without a transaction.
        claim: The claim on its hold, if the event is parked.
        parked: Its stored state, if it was read from the parked events.
        failure: A failure that is not stored yet, because an earlier event of its key failed in the same batch.
        needs_ack: False once the message is acknowledged or revoked.
        waits: How often it was postponed because of a deadlock or an unavailable schema registry.
        problem: The error for which its latest attempt was postponed, if any.
        isolated: True if it needs a transaction of its own, for example because it made a batch fail.
        due: The monotonic time before which it must not run. 0 means that it can run immediately.
        in_progress: True from when it is taken until it is finished or requeued.
        started_at: The monotonic time at which a worker last took it.
        succeeded_handlers: The IDs of its handlers without a transaction that have succeeded.
    """

    incoming: IncomingMessage
    sequence: int
    queue: KeyQueue
    size: int
    step: Step = Step.APPLY_NEW
    atomic: bool = True
    claim: Claim | None = None
    parked: ParkedEvent | None = None
    failure: Failure | None = None
    needs_ack: bool = True
    waits: int = 0
    problem: str = ""
    isolated: bool = False
    due: float = 0.0
    in_progress: bool = False
    started_at: float = 0.0
    succeeded_handlers: set[str] = set()

    @property
    def attempts(self) -> int:
        """The number of failed attempts so far."""
        return self.parked.attempts if self.parked else 0

    @property
    def event_id(self) -> str:
        """The ID under which the message is parked."""
        incoming = self.incoming
        # In an unparsed message, the header `id` may be something that several events share.
        event_id = "" if is_unparsed(incoming.headers) else read_event_id(incoming.headers)
        return event_id or derive_id_from_content(incoming.headers, incoming.body, incoming.key)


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
        self._ready: list[deque[KeyQueue]] = [deque() for _ in Step]
        self._delayed: list[tuple[float, int, KeyQueue]] = []  # a heap of (due time, first job's sequence, queue)
        self._next_sequence = 0
        self._jobs: dict[Job, None] = {}  # an ordered set
        self._claimed: set[Job] = set()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._jobs)

    def __iter__(self) -> Iterator[Job]:
        """Iterate over all unfinished jobs, in order of arrival."""
        return iter(self._jobs)

    def count_free_slots(self, extra: int = 0) -> int:
        """Return how many messages may be added if the limit is raised by ``extra``. Claimed events do not count."""
        free = self._max_messages + extra - len(self._jobs) + len(self._claimed)
        return 0 if self._bytes >= self._max_bytes else max(0, free)

    def add(self, incoming: IncomingMessage, mode: Mode = Mode(), *, claim_first: bool = False) -> Job:
        """Queue a message behind the other messages of its source and key."""
        queue, size = self._queue_for(incoming), len(incoming.body) + OVERHEAD_BYTES
        step = Step.CLAIM if claim_first or not mode.atomic else Step.APPLY_NEW
        job = Job(incoming, self._next_sequence, queue, size, step, mode.atomic, isolated=not mode.shares_batch)
        self._bytes += size
        self._append(job)
        return job

    def add_retries(self, claim: Claim, events: Iterable[tuple[ParkedEvent, IncomingMessage, Mode]]) -> None:
        """Queue the parked events of a claim, each with its message and mode."""
        queue = KeyQueue(None)
        for parked, incoming, mode in events:
            isolated = parked.attempts > 0 or claim.crashes > 0 or not mode.shares_batch
            job = Job(incoming, self._next_sequence, queue, 0, atomic=mode.atomic, parked=parked, isolated=isolated)
            self.set_claim(job, claim)
            self._append(job)

    def set_claim(self, job: Job, claim: Claim) -> None:
        """Record that a job is parked and claimed. The job must not be waiting in a queue."""
        job.claim, job.needs_ack = claim, False
        job.step = Step.APPLY_CLAIMED if job.atomic else Step.RUN_CLAIMED
        self._claimed.add(job)

    def is_ready(self, now: float, step: Step) -> bool:
        """Return whether ``take`` would return a job for this step."""
        while self._delayed and self._delayed[0][0] <= now:
            queue = heappop(self._delayed)[2]
            self._ready[queue.jobs[0].step].append(queue)
        return bool(self._ready[step])

    def peek(self, now: float, step: Step) -> Job | None:
        """Return the job that ``take`` would start first for this step, if any."""
        return self._ready[step][0].jobs[0] if self.is_ready(now, step) else None

    def take(self, now: float, limit: int, step: Step = Step.APPLY_NEW) -> list[Job]:
        """Start up to ``limit`` jobs that may share a transaction, and return them in order of arrival."""
        if not self.is_ready(now, step):
            return []
        ready = self._ready[step]
        if limit == 1 or ready[0].jobs[0].isolated:
            queue = ready.popleft()
            return self._start(queue, [queue.jobs[0]])
        taken: list[Job] = []
        skipped: list[KeyQueue] = []
        while ready and len(taken) < limit:
            queue = ready.popleft()
            if queue.jobs[0].isolated:
                skipped.append(queue)
            else:
                taken += self._start(queue, _batchable_jobs(queue, limit - len(taken)))
        ready.extendleft(reversed(skipped))
        taken.sort(key=attrgetter("sequence"))
        return taken

    def take_unordered(self, step: Step, max_size: int) -> list[Job]:
        """Start all ready jobs of a step that have no ordering key, unless they are larger than ``max_size``."""
        ready, taken = self._ready[step], list[Job]()
        for _ in range(len(ready)):
            queue = ready.popleft()
            if queue.ordering_key is None and queue.jobs[0].size <= max_size:
                taken += self._start(queue, [queue.jobs[0]])
            else:
                ready.append(queue)
        return taken

    def take_waiting(self, queue: KeyQueue, max_size: int) -> list[Job]:
        """Start the jobs that wait behind a job in progress, up to the first one that is larger than ``max_size``."""
        jobs: list[Job] = []
        for job in queue.jobs:
            if not job.in_progress:
                if job.size > max_size:
                    break
                jobs.append(job)
        return self._start(queue, jobs)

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
        # A lease can expire during this check. In order of arrival, no job then remains behind a removed one.
        revoked = [
            job
            for job in self._jobs
            if not (job.in_progress or job.claim or (job.needs_ack and is_assigned(job.incoming)))
        ]
        if not revoked:
            return 0
        for job in revoked:
            self._remove(job)
        delayed = (queue for _, _, queue in sorted(self._delayed, key=lambda entry: entry[:2]))
        scheduled = [*(queue for ready in self._ready for queue in ready), *delayed]
        self._ready, self._delayed = [deque() for _ in Step], []
        for queue in scheduled:
            queue.scheduled = False
            self._schedule_or_delete(queue)
        return len(revoked)

    def next_due(self) -> float:
        """Return the time at which the first postponed job is due, or infinity."""
        return self._delayed[0][0] if self._delayed else float("inf")

    def _queue_for(self, incoming: IncomingMessage) -> KeyQueue:
        if incoming.key is None or read_header(incoming.headers, ORDERED) == "false":
            return KeyQueue(None)
        ordering_key = (incoming.source, incoming.key)
        queue = self._queues.get(ordering_key)
        if queue is None:
            queue = self._queues[ordering_key] = KeyQueue(ordering_key)
        return queue

    def _append(self, job: Job) -> None:
        self._next_sequence += 1
        self._jobs[job] = None
        job.queue.jobs.append(job)
        self._schedule(job.queue)

    def _start(self, queue: KeyQueue, jobs: list[Job]) -> list[Job]:
        queue.scheduled = False
        queue.in_progress += len(jobs)
        for job in jobs:
            job.in_progress = True
        return jobs

    def _end_attempt(self, job: Job) -> None:
        job.in_progress = False
        job.queue.in_progress -= 1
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
            self._ready[head.step].append(queue)

    def _remove(self, job: Job) -> None:
        job.queue.jobs.remove(job)
        del self._jobs[job]
        self._bytes -= job.size
        self._claimed.discard(job)


def _batchable_jobs(queue: KeyQueue, limit: int) -> list[Job]:
    """Return up to ``limit`` jobs from the front of a queue, stopping before one that cannot share the transaction."""
    jobs: list[Job] = []
    step = queue.jobs[0].step
    for job in queue.jobs:
        if job.isolated or job.step is not step or len(jobs) == limit:
            break
        jobs.append(job)
    return jobs

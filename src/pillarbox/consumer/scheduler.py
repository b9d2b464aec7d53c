"""Which message is next: one after the other for each key, due times, and a bound on what is in hand. Pure.

Time comes in as an argument, nothing here waits, no thread and no broker is known. Events of one source and key are
queued together: the first ones are handed out, the next not before these are settled. One without key waits for nobody.

::

    add ──▶ queued ──take──▶ out ──done──▶ gone
              ▲               │
              └──── back ─────┘   at once, or not before it is due: its key waits with it
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heappop, heappush

from pillarbox.brokers.consuming import IncomingMessage

OVERHEAD = 500
"""Bytes that a message in hand takes besides its body, roughly."""


@dataclass(slots=True, eq=False)
class KeyQueue:
    """Events of one source and key in the order of their arrival; ``out`` of them are handed out."""

    name: tuple[str, str] | None
    jobs: deque[Job] = field(default_factory=deque)
    out: int = 0
    queued: bool = False  # among those that are ready, or waiting for a due time


@dataclass(slots=True, eq=False)
class Job:
    """One message in hand, and what happened to it so far.

    ``failures`` were charged to the event, ``breaks`` are losses of the database by its handlers in a row, ``alone``
    says that it failed a batch and gets a transaction of its own from now on. ``due`` 0 means at once. ``out``: handed
    out, and not settled.
    """

    incoming: IncomingMessage
    number: int
    queue: KeyQueue
    failures: int = 0
    outages: int = 0
    breaks: int = 0
    alone: bool = False
    due: float = 0.0
    out: bool = False

    @property
    def size(self) -> int:
        """Bytes, roughly."""
        return len(self.incoming.body) + OVERHEAD


class Scheduler:
    """Holds at most ``most`` messages, and takes no more in once they have ``most_bytes``.

    >>> scheduler = Scheduler(most=100, most_bytes=1 << 20)
    >>> for key in "aab":
    ...     _ = scheduler.add(IncomingMessage("orders", {}, b"", key, None, False))
    >>> first = scheduler.take(now=0.0, limit=1)
    >>> more = scheduler.take(0.0, 1) + scheduler.take(0.0, 1)  # the second "a" has to wait
    >>> [job.incoming.key for job in first + more]
    ['a', 'b']
    """

    def __init__(self, most: int, most_bytes: int) -> None:
        self._most = most
        self._most_bytes = most_bytes
        self._keys: dict[tuple[str, str], KeyQueue] = {}
        self._ready: deque[KeyQueue] = deque()
        self._waiting: list[tuple[float, int, KeyQueue]] = []
        self._numbers = 0
        self._in_hand: set[Job] = set()
        self._bytes = 0
        self._out = 0

    def __len__(self) -> int:
        return len(self._in_hand)

    def in_hand(self) -> list[IncomingMessage]:
        """All that is not finished, in no order."""
        return [job.incoming for job in self._in_hand]

    @property
    def out(self) -> int:
        """How many are handed out and not settled."""
        return self._out

    @property
    def room(self) -> int:
        """How many more may be fetched."""
        return 0 if self._bytes >= self._most_bytes else max(0, self._most - len(self._in_hand))

    def add(self, incoming: IncomingMessage) -> Job:
        """Queue a message behind those of its source and key."""
        queue = self._queue_of(incoming)
        job = Job(incoming, self._numbers, queue, failures=incoming.attempts, alone=incoming.attempts > 0)
        self._numbers += 1
        self._in_hand.add(job)
        self._bytes += job.size
        queue.jobs.append(job)
        self._offer(queue)
        return job

    def take(self, now: float, limit: int) -> list[Job]:
        """Hand out up to ``limit`` messages that may go in one transaction, in the order of their arrival; or none."""
        while self._waiting and self._waiting[0][0] <= now:
            self._ready.append(heappop(self._waiting)[2])
        if limit == 1:
            return self._take_one()
        taken: list[Job] = []
        later: list[KeyQueue] = []
        while self._ready and len(taken) < limit:
            queue = self._ready.popleft()
            if queue.jobs[0].alone:
                if not taken:
                    return self._hand_out(queue, [queue.jobs[0]])
                later.append(queue)
                continue
            taken += self._hand_out(queue, _together(queue, limit - len(taken)))
        self._ready.extendleft(reversed(later))
        taken.sort(key=_number)
        return taken

    def done(self, job: Job) -> None:
        """It is finished, and leaves."""
        self._remove(job)
        self._settled(job)

    def back(self, job: Job, due: float = 0.0) -> None:
        """It is not finished: it stays where it was in its queue, which goes on at ``due``."""
        job.due = due
        self._settled(job)

    def drop_revoked(self, holds: Callable[[IncomingMessage], bool]) -> int:
        """Drop what is queued and not held any more; returns how many. What is out is left alone."""
        resting = [*self._ready, *(queue for _, _, queue in sorted(self._waiting, key=_place))]
        busy = [queue for queue in self._keys.values() if queue.out]
        dropped = 0
        for queue in [*resting, *busy]:
            for job in [job for job in queue.jobs if not job.out and not holds(job.incoming)]:
                self._remove(job)
                dropped += 1
        self._ready.clear()
        self._waiting.clear()
        for queue in resting:
            queue.queued = False
            if self._keep(queue):
                self._offer(queue)
        return dropped

    def until_due(self, now: float) -> float | None:
        """Seconds until something can be taken: 0 for now, None while all queues are out or empty."""
        if self._ready:
            return 0.0
        return max(0.0, self._waiting[0][0] - now) if self._waiting else None

    # ------------------------------------------------------------------------------------------------------------------

    def _queue_of(self, incoming: IncomingMessage) -> KeyQueue:
        if incoming.key is None:
            return KeyQueue(None)
        name = (incoming.source, incoming.key)
        queue = self._keys.get(name)
        if queue is None:
            queue = self._keys[name] = KeyQueue(name)
        return queue

    def _take_one(self) -> list[Job]:
        if not self._ready:
            return []
        queue = self._ready.popleft()
        return self._hand_out(queue, [queue.jobs[0]])

    def _hand_out(self, queue: KeyQueue, jobs: list[Job]) -> list[Job]:
        queue.queued = False
        queue.out = len(jobs)
        self._out += len(jobs)
        for job in jobs:
            job.out = True
        return jobs

    def _settled(self, job: Job) -> None:
        queue, job.out = job.queue, False
        queue.out -= 1
        self._out -= 1
        if queue.out == 0 and self._keep(queue):
            self._offer(queue)

    def _offer(self, queue: KeyQueue) -> None:
        if queue.queued or queue.out:
            return
        queue.queued = True
        head = queue.jobs[0]
        if head.due > 0.0:
            heappush(self._waiting, (head.due, head.number, queue))
        else:
            self._ready.append(queue)

    def _keep(self, queue: KeyQueue) -> bool:
        """False, and forgotten, when nothing is left of it."""
        if queue.jobs:
            return True
        if queue.name is not None:
            del self._keys[queue.name]
        return False

    def _remove(self, job: Job) -> None:
        jobs = job.queue.jobs
        if jobs[0] is job:
            jobs.popleft()
        else:
            jobs.remove(job)
        self._in_hand.remove(job)
        self._bytes -= job.size


def _together(queue: KeyQueue, most: int) -> list[Job]:
    """The first messages of a queue, up to one that has to be alone."""
    found: list[Job] = []
    for job in queue.jobs:
        if job.alone or len(found) == most:
            break
        found.append(job)
    return found


def _number(job: Job) -> int:
    return job.number


def _place(entry: tuple[float, int, KeyQueue]) -> tuple[float, int]:
    return entry[:2]

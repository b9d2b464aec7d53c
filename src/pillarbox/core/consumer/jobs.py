"""A *job* is a buffered message with its processing state."""

from __future__ import annotations

from enum import Enum, IntEnum
from typing import NamedTuple

import msgspec

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.inbox.claims import ParkedEvent
from pillarbox.core.inbox.parking import Failure, hash_event_id, hash_key
from pillarbox.events.foreign import is_unparsed
from pillarbox.events.ids import derive_id_from_content, read_event_id


class Step(IntEnum):
    """What a job needs next. Workers *apply* an event in a transaction, or *run* its handlers without one."""

    APPLY_NEW = 0
    APPLY_CLAIMED = 1
    APPLY_RETRY = 2
    RUN_CHECKED = 3
    RUN_CLAIMED = 4
    RUN_RETRY = 5

    # The parking worker performs the other steps.
    CHECK = 6
    """Make sure that the event is neither a duplicate nor held (``scheduling/quick_handlers.py``)."""
    CLAIM = 7
    """Park and claim a message from the broker before its handlers run."""
    PARK = 8
    """Park a message, and the later messages of its key, without running them."""


class ClaimKind(Enum):
    """The first event of a claim. Each value is only a description."""

    NEW = "a message from the broker, which was claimed when it was parked"
    HELD = "a parked event that has not failed"
    RETRY = "a parked event that has failed"


class Mode(NamedTuple):
    """Whether an event's handlers run in a transaction, and whether a worker may take the event with others."""

    atomic: bool = True
    shares_batch: bool = True


# These are structs, because they are created for each message and a struct is several times faster to create.


class Claim(msgspec.Struct, eq=False):
    """This process's lease on a hold (see ``core/inbox/claims.py``).

    Attributes:
        queue: The queue whose first job has this claim.
        renewed_at: The monotonic time at which the lease began or was last renewed.
        queued_at: The monotonic time since which its events can run.
        crashes: The number of processes that crashed while they had claimed the first event.
        is_lost: True if another process has taken the hold over.
        finished: The IDs of the events that are finished, but still have their parked row.
    """

    key_hash: int
    kind: ClaimKind
    queue: KeyQueue
    renewed_at: float
    queued_at: float
    crashes: int = 0
    is_lost: bool = False
    finished: list[str] = []


class KeyQueue(msgspec.Struct, eq=False):
    """The messages of one source and key, in order of arrival."""

    ordering_key: tuple[str, str] | None
    jobs: list[Job] = []  # Most queues have one job, for which a deque would allocate 64 slots.
    in_progress: int = 0
    scheduled: bool = False  # true while the queue is ready or postponed


class Job(msgspec.Struct, eq=False):
    """A buffered message and its processing state.

    Attributes:
        sequence: Its position in the order of arrival.
        size: The approximate memory use in bytes. 0 for a retry, which does not count towards the buffer's limits.
        first_step: The step at which it starts again if it is requeued.
        atomic: False if its handlers run without a transaction.
        claim: The claim on its hold, if the event is parked.
        parked: Its stored state, if it was read from the parked events.
        failure: A failure that is not stored yet, because an earlier event of its key failed in the same batch.
        needs_ack: False once the message is acknowledged or revoked.
        waits: How often it was postponed because of a deadlock or an internal error.
        problem: The error for which its latest attempt was postponed, if any.
        isolated: True if it needs a transaction of its own, for example because it made a batch fail.
        due: The monotonic time before which it must not run. 0 means that it can run immediately.
        in_progress: True from when it is taken until it is finished or requeued.
        queued_at: The monotonic time at which it entered the buffer.
        checked_at: The monotonic time at which its check ended.
        started_at: The monotonic time at which a worker last took it.
        succeeded_handlers: The IDs of its handlers without a transaction that have succeeded.
    """

    incoming: IncomingMessage
    sequence: int
    queue: KeyQueue
    size: int
    step: Step = Step.APPLY_NEW
    first_step: Step = Step.APPLY_NEW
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
    queued_at: float = 0.0
    checked_at: float = 0.0
    started_at: float = 0.0
    succeeded_handlers: set[str] = set()

    @property
    def attempts(self) -> int:
        """The number of failed attempts so far."""
        return self.parked.attempts if self.parked else 0

    @property
    def is_retry(self) -> bool:
        """True if the event's previous attempt has failed."""
        return self.parked is not None and self.parked.is_retry

    @property
    def is_ready(self) -> bool:
        """True if the job is the next one of its key, and only waits for its step."""
        return self.queue.scheduled and self is self.queue.jobs[0] and not self.due

    @property
    def key_hash(self) -> int:
        """The hash of the hold in which a message from the broker waits or is claimed."""
        ordering_key = self.queue.ordering_key
        return hash_key(*ordering_key) if ordering_key else hash_event_id(self.event_id)

    @property
    def event_id(self) -> str:
        """The ID under which the message is parked."""
        incoming = self.incoming
        # In an unparsed message, the header `id` may be something that several events share.
        event_id = "" if is_unparsed(incoming.headers) else read_event_id(incoming.headers)
        return event_id or derive_id_from_content(incoming.headers, incoming.body, incoming.key, incoming.source)


# Outcomes


class Finished(NamedTuple):
    """The event needs no further processing: it is recorded in the inbox, or the failure policy drops it."""


class Succeeded(NamedTuple):
    """The handlers ran without a transaction, so the event still needs its inbox record."""


class Park(NamedTuple):
    """Store the event in the database, or update it there.

    Attributes:
        failure: Why the event failed. None if it has not run, because its key has a hold.
        during_outage: Replaces ``failure`` if the database had an outage while the handlers ran.
    """

    failure: Failure | None = None
    during_outage: Failure | None = None


class WaitForDatabase(NamedTuple):
    """The database is unavailable. All events wait in memory for ``seconds``, and no attempt is counted."""

    seconds: float


class NotAttempted(NamedTuple):
    """The event was not tried. A worker can take it again immediately."""


class Postpone(NamedTuple):
    """The event waits in memory for ``seconds``, and no attempt is counted. Health checks report ``problem``."""

    seconds: float
    problem: str = ""


class Crashed(NamedTuple):
    """An error is ending the consumer. The event is not acknowledged, and its claim expires as after a real crash."""


NextStep = Finished | Succeeded | Park | WaitForDatabase | NotAttempted | Postpone | Crashed
"""The action to take for a job after a worker has processed it."""

JobOutcome = tuple[Job, NextStep]

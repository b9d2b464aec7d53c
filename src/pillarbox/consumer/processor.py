"""The steps that a worker performs for each message: decode it, apply it, and choose the next step.

To *apply* an event is to insert its inbox record and run its handlers, in one transaction. A *job* is a received
message with its processing state. ``job.queue`` is the queue of all jobs with the same ordering key.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Final

from pillarbox import faultpoints
from pillarbox.config import retry
from pillarbox.consumer.database_outage import DatabaseOutage, describe_database_error
from pillarbox.consumer.handling.failure_handling import (
    Finished,
    NextStep,
    NotAttempted,
    Park,
    Postpone,
    Succeeded,
    WaitForDatabase,
    choose_error_action,
    decide_after_failure,
    format_reason,
)
from pillarbox.consumer.handling.handlers import (
    DecodedEvent,
    HandlerRegistry,
    MalformedMessageError,
    Unhandled,
    UnknownTaskError,
    decode_message,
)
from pillarbox.consumer.handling.inbox_connection import InboxConnection
from pillarbox.consumer.handling.inbox_transaction import (
    Applied,
    DatabaseFailure,
    Duplicate,
    Failed,
    FailureCause,
    Held,
    Result,
)
from pillarbox.consumer.monitoring import Instruments
from pillarbox.consumer.scheduler import Job
from pillarbox.consumer.settings import FailurePolicy
from pillarbox.consumer.work_queue import JobOutcome, WorkQueue
from pillarbox.db.errors import is_deadlock
from pillarbox.db.schema import sanitize_text
from pillarbox.errors import (
    DatabaseError,
    MissingDependencyError,
    NewerSchemaVersionError,
    PillarboxError,
    SchemaRegistryUnavailableError,
    UnknownEventTypeError,
)
from pillarbox.events.limits import MAX_NAME_LENGTH
from pillarbox.inbox.parking import Failure, hash_event_id, hash_key
from pillarbox.text.logs import LogRateLimiter, get_logger

_log = get_logger("pillarbox.consumer")

DecodedJob = tuple[Job, DecodedEvent]
ProcessJobs = Callable[[Sequence[Job], InboxConnection], list[JobOutcome]]

MAX_DEADLOCKS: Final = 5
"""How often an event is retried at once after a deadlock or serialization failure, before that counts as an attempt."""

_DEADLOCK_RETRY: Final = retry.RetryPolicy(base=0.02, cap=0.5)
_MAX_UNKNOWN_TYPES: Final = 1_000
_FINISHED: Final = Finished()


class Processor:
    """Processes the jobs of one transaction. All workers share one instance, and each passes its own connection.

    Attributes:
        unknown_types: For each event type or task without a handler, the monotonic time at which it first arrived.
    """

    def __init__(
        self,
        name: str,
        handlers: HandlerRegistry,
        policy: FailurePolicy,
        queue: WorkQueue,
        instruments: Instruments,
        outage: DatabaseOutage,
        monotonic: Callable[[], float],
        lease: float,
    ) -> None:
        self.unknown_types: dict[str, float] = {}
        self._name = name
        self._handlers = handlers
        self._policy = policy
        self._queue = queue
        self._instruments = instruments
        self._outage = outage
        self._monotonic = monotonic
        self._lease = lease
        self._traceback_limiter = LogRateLimiter()
        self._traceback_lock = threading.Lock()

    def process(self, jobs: Sequence[Job], inbox: InboxConnection) -> list[JobOutcome]:
        """Return the next step for each job, in order. Interrupts such as KeyboardInterrupt roll back and propagate."""
        outcomes: list[JobOutcome] = []
        decoded: list[DecodedJob] = []
        blocked_queues: set[int] = set()  # Later events must not overtake one that could not be decoded.
        for job in jobs:
            event_or_step = NotAttempted() if blocked_queues and id(job.queue) in blocked_queues else self._decode(job)
            if isinstance(event_or_step, DecodedEvent):
                decoded.append((job, event_or_step))
            else:
                outcomes.append((job, event_or_step))
                if not isinstance(event_or_step, Finished):
                    blocked_queues.add(id(job.queue))
        applied = self._apply_batch(decoded, inbox) if len(decoded) > 1 else self._apply_separately(decoded, inbox)
        return sorted(outcomes + applied, key=lambda outcome: outcome[0].sequence) if outcomes else applied

    # Decode

    def _decode(self, job: Job) -> DecodedEvent | NextStep:
        """Return the decoded event, or the next step for a message that is not passed to a handler."""
        if job.parked and job.parked.is_recorded:
            self._queue.increment("duplicates")
            return _FINISHED
        if job.failure:
            return Park(job.failure)
        try:
            event = decode_message(job.incoming, self._handlers, job.attempts + 1)
        except MalformedMessageError as error:
            failure = Failure(format_reason(error), job.attempts + 1, None, holds_key=False)
            return _FINISHED if self._skip_or_raise(job, self._policy.on_malformed, error) else Park(failure)
        except NewerSchemaVersionError as error:
            is_skipped = self._skip_or_raise(job, self._policy.on_newer_version, error)
            return _FINISHED if is_skipped else self._park_failed(job, error)
        except (SchemaRegistryUnavailableError, MissingDependencyError) as error:
            job.waits += 1
            return Postpone(retry.OUTAGE_RETRY.delay(job.waits, self._policy.rng()), str(error))
        except MemoryError:
            raise  # the message may not be the cause, so do not count an attempt
        except Exception as error:  # noqa: BLE001 - for example a payload mismatch, which a new release may fix
            return self._park_failed(job, error)
        if isinstance(event, Unhandled):
            unknown = UnknownEventTypeError(f"The consumer {self._name!r} has no handler for {event.event_type!r}.")
            return self._wait_for_handler(job, event.event_type, unknown)
        if job.claim is None or job.claim.is_pending:
            own_hash, ordering_key = hash_event_id(event.event_id), job.queue.ordering_key
            event.hold_hashes = (own_hash, hash_key(*ordering_key) if ordering_key else own_hash)
        elif job.claim.is_lost or (not job.atomic and self._monotonic() - job.claim.renewed_at >= self._lease):
            return Park()  # Release the claim unused. Another process may be running this event, or an earlier one.
        return event

    def _skip_or_raise(self, job: Job, action: str, error: PillarboxError) -> bool:
        if action == "raise":
            raise error
        if action != "skip":
            return False
        self._queue.increment("skipped")
        _log.warning("consumer %s: skipped %s: %s", self._name, job.incoming, error)
        return True

    def _wait_for_handler(self, job: Job, name: str, error: UnknownEventTypeError) -> NextStep:
        """Choose the next step for an unknown event type or task. A rolling deployment may be about to add it."""
        policy, now = self._policy, self._monotonic()
        self._handlers.log_unknown_type(name, self._name, policy)
        if policy.on_unknown_type == "raise":
            raise error
        if policy.on_unknown_type == "skip":
            self._queue.increment("unhandled")
            return _FINISHED
        name = sanitize_text(name)[:MAX_NAME_LENGTH]
        is_tracked = name in self.unknown_types or len(self.unknown_types) < _MAX_UNKNOWN_TYPES
        first_seen_at = self.unknown_types.setdefault(name if is_tracked else "", now)
        remaining = policy.unknown_type_wait - max(now - first_seen_at, job.parked.age if job.parked else 0.0)
        if remaining <= 0:  # It holds no key, because a type that this consumer never handles would stop keys forever.
            return Park(Failure(format_reason(error), job.attempts + 1, None, holds_key=False, cause="no-handler"))
        failure = Failure(format_reason(error), job.attempts, remaining, missing_handler=name, cause="no-handler")
        return Park(failure._replace(holds_key=policy.on_failure == "hold"))

    # Run the inbox transaction and the handlers

    def _apply_batch(self, decoded: Sequence[DecodedJob], inbox: InboxConnection) -> list[JobOutcome]:
        """Apply all events in one transaction. If it fails and an event may be the cause, apply each one separately."""
        results = self._instruments.apply_events(inbox, [event for _, event in decoded])
        if isinstance(results, DatabaseFailure) and results.cause is FailureCause.OUTAGE:
            # No event caused this outage. The first job waits for the database, and the other jobs are not tried.
            (first_job, _), *others = decoded
            return [(first_job, self._next_step(first_job, results)), *((job, NotAttempted()) for job, _ in others)]
        if isinstance(results, Failed | DatabaseFailure):
            template = "consumer %s: a batch of %d events failed, retrying each event separately: %s"
            _log.warning(template, self._name, len(decoded), format_reason(results.error))
            self._queue.increment("batches_split")
            return self._apply_separately(decoded, inbox)
        if len(results) == len(decoded) and all(isinstance(result, Applied) for result in results.values()):
            return self._after_applying([job for job, _ in decoded])
        return [
            (job, self._next_step(job, results[index]) if index in results else NotAttempted())
            for index, (job, _) in enumerate(decoded)
        ]

    def _apply_separately(self, decoded: Sequence[DecodedJob], inbox: InboxConnection) -> list[JobOutcome]:
        """Apply each event in its own transaction. After a failure, later events with the same key must wait."""
        outcomes: list[JobOutcome] = []
        blocked_queues: set[int] = set()
        database_is_down = False
        for index, (job, event) in enumerate(decoded):
            # If the work queue is closed, the consumer is stopping, so only the first event is attempted.
            if database_is_down or id(job.queue) in blocked_queues or (index and self._queue.closed):
                outcomes.append((job, NotAttempted()))
                continue
            results = self._instruments.apply_events(inbox, (event,))
            step = self._next_step(job, results[0] if isinstance(results, dict) else results)
            outcomes.append((job, step))
            if not isinstance(step, Finished | Succeeded):
                database_is_down = isinstance(step, WaitForDatabase)
                blocked_queues.add(id(job.queue))
        return outcomes

    # Choose the next step

    def _after_applying(self, jobs: Sequence[Job]) -> list[JobOutcome]:
        self._outage.record_success()
        self._queue.increment("applied", len(jobs))
        for _ in jobs:
            faultpoints.reach("consumer.after-commit")
        return [(job, _FINISHED) for job in jobs]

    def _next_step(self, job: Job, result: Result) -> NextStep:
        if job.atomic and not isinstance(result, DatabaseFailure):
            self._outage.record_success()
        match result:
            case Applied():
                return self._after_applying([job])[0][1]
            case Succeeded():
                return result
            case Duplicate():
                self._queue.increment("duplicates")
                return _FINISHED
            case Held():
                return Park()
            case Failed(error, final):  # final: the handler committed part of its work, so it must not be retried
                return self._after_handler_failure(job, error, final=final)
            case DatabaseFailure():
                return self._after_database_failure(job, result)

    def _after_handler_failure(self, job: Job, error: Exception, *, final: bool) -> NextStep:
        if isinstance(error, UnknownTaskError):
            return self._wait_for_handler(job, error.name, error)
        if job.atomic and not final and job.waits < MAX_DEADLOCKS and is_deadlock(error):
            job.waits, job.isolated = job.waits + 1, True
            _log.info("consumer %s: %s conflicted with another transaction, retrying now", self._name, job.incoming)
            return Postpone(_DEADLOCK_RETRY.delay(job.waits, self._policy.rng()))
        action = "dead_letter" if final else choose_error_action(error, self._policy.on_error)
        if action == "drop":
            self._queue.increment("dropped")
            _log.warning("consumer %s: %s was dropped: %s", self._name, job.incoming, format_reason(error))
            return _FINISHED
        # `Effects` raises a DatabaseError. Without a transaction, the handler has its own connections.
        may_be_outage = action == "retry" and (isinstance(error, DatabaseError) or not job.atomic)
        return self._park_failed(job, error, retry=action == "retry", may_be_outage=may_be_outage)

    def _after_database_failure(self, job: Job, failure: DatabaseFailure) -> NextStep:
        match failure.cause:
            case FailureCause.OUTAGE:
                return WaitForDatabase(self._outage.record_failure(failure.error))
            case FailureCause.CONNECTION_LOST:
                # The handler may be the cause, for example if it was idle for too long or sent an oversized statement.
                return self._park_failed(job, failure.error, may_be_outage=True)
            case FailureCause.WRITES_REJECTED:
                reason = describe_database_error(failure.error)
            case FailureCause.RECORD_LOCKED:
                reason = f"Its inbox record is locked by {failure.lock_holder}."
        self._queue.increment("database_unavailable")
        _log.warning("consumer %s: %s is delayed, and other keys continue: %s", self._name, job.incoming, reason)
        return Park(self._wait_without_attempt(job, reason))

    def _park_failed(self, job: Job, error: Exception, *, retry: bool = True, may_be_outage: bool = False) -> Park:
        failure = decide_after_failure(error, job.attempts + 1, self._policy, retry=retry)
        if failure.delay is None:
            _log.error("consumer %s: %s failed %d times", self._name, job.incoming, failure.attempts, exc_info=error)
        else:
            template = "consumer %s: %s failed (attempt %d), retrying in %.1f s: %s"
            exc_info = error if self._should_log_traceback(job, error) else None
            _log.warning(
                template, self._name, job.incoming, failure.attempts, failure.delay, failure.error, exc_info=exc_info
            )
        return Park(failure, self._wait_without_attempt(job, failure.error) if may_be_outage else None)

    def _should_log_traceback(self, job: Job, error: Exception) -> bool:
        """Allow one traceback per minute for similar failures. Otherwise an outage of a service floods the log."""
        with self._traceback_lock:
            return self._traceback_limiter.allow((job.incoming.source, type(error)), self._monotonic()) is not None

    def _wait_without_attempt(self, job: Job, reason: str) -> Failure:
        """Return a failure that the event did not cause. Its delay grows with the time that it has been parked."""
        backoff = retry.OUTAGE_RETRY
        delay = min(max(backoff.base, job.parked.age / 2 if job.parked else 0.0), backoff.cap)
        return Failure(reason, job.attempts, delay)

"""The steps that a worker performs for each message: decode it, apply it, and choose the next step.

To *apply* an event is to insert its inbox record and run its handlers, in one transaction. A *job* is a received
message with its retry state. ``job.queue`` is the queue of all jobs with the same ordering key.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from pillarbox import faultpoints, retry
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.consumer.failure_handling import (
    Acknowledge,
    Drop,
    MoveToDeadLetters,
    MoveToRetryQueue,
    NextStep,
    NotAttempted,
    Postpone,
    RetryLater,
    Revoked,
    WaitForDatabase,
    choose_error_action,
    decide_after_failure,
    format_reason,
    record_dead_letter,
    record_failed_attempt,
)
from pillarbox.consumer.handlers import DecodedEvent, HandlerRegistry, MalformedMessageError, Unhandled, decode_message
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.inbox_transaction import Applied, DatabaseFailure, Duplicate, Failed, Result
from pillarbox.consumer.monitoring import Instruments
from pillarbox.consumer.scheduler import Job
from pillarbox.consumer.settings import FailurePolicy, MessageAction
from pillarbox.consumer.work_queue import JobOutcome, WorkQueue
from pillarbox.db.outages import OutageTracker
from pillarbox.errors import (
    DeserializationError,
    MissingDependencyError,
    NewerSchemaVersionError,
    PillarboxError,
    SchemaRegistryUnavailableError,
    SchemaRejectedError,
    UnknownEventTypeError,
)
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

DecodedJob = tuple[Job, DecodedEvent]
ProcessJobs = Callable[[Sequence[Job], InboxConnection], list[JobOutcome]]

MAX_DISCONNECTS: Final = 10
"""Dead-letter an event if the database connection breaks this many times in a row while its handlers run. The event is
then the likely cause: for example, a statement that exceeds the server's packet size ends the connection every time."""


class Processor:
    """Processes the jobs of one transaction. All workers share one instance, and each passes its own connection.

    ``is_assigned`` returns False for a message that the broker has taken back, for example in a rebalance.
    """

    def __init__(
        self,
        name: str,
        handlers: HandlerRegistry,
        policy: FailurePolicy,
        queue: WorkQueue,
        instruments: Instruments,
        is_assigned: Callable[[IncomingMessage], bool],
    ) -> None:
        self._name = name
        self._handlers = handlers
        self._policy = policy
        self._queue = queue
        self._instruments = instruments
        self._is_assigned = is_assigned
        self._outage_attempts = 0
        self.outage = OutageTracker(_log, f"consumer {name}", "the database", time.monotonic)

    def process(self, jobs: Sequence[Job], inbox: InboxConnection) -> list[JobOutcome]:
        """Return the next step for each job. Interrupts such as KeyboardInterrupt roll back and propagate."""
        outcomes: list[JobOutcome] = []
        decoded: list[DecodedJob] = []
        waiting_queues: set[int] = set()  # Later events must not overtake one that waits for the schema registry.
        for job in jobs:
            event_or_step = NotAttempted() if waiting_queues and id(job.queue) in waiting_queues else self._decode(job)
            if isinstance(event_or_step, DecodedEvent):
                decoded.append((job, event_or_step))
            else:
                outcomes.append((job, event_or_step))
                if isinstance(event_or_step, Postpone | RetryLater):
                    waiting_queues.add(id(job.queue))
        outcomes += self._apply_batch(decoded, inbox) if len(decoded) > 1 else self._apply_separately(decoded, inbox)
        for job, step in outcomes:
            if isinstance(step, MoveToDeadLetters):
                record_dead_letter(inbox, self._name, job, step)
        return outcomes

    # Decode

    def _decode(self, job: Job) -> DecodedEvent | NextStep:
        """Return the decoded event, or the next step for a message that cannot be passed to a handler."""
        if not self._is_assigned(job.incoming):
            return Revoked()
        try:
            event = decode_message(job.incoming, self._handlers)
        except MalformedMessageError as error:
            return self._reject(job, self._policy.on_malformed, error)
        except NewerSchemaVersionError as error:
            return self._reject(job, self._policy.on_newer_version, error)
        except DeserializationError as error:
            return MoveToDeadLetters(format_reason(error), job.failures + 1)
        except (SchemaRegistryUnavailableError, MissingDependencyError) as error:
            job.registry_waits += 1
            return Postpone(retry.OUTAGE_RETRY.delay(job.registry_waits, self._policy.rng()), str(error))
        except SchemaRejectedError as error:  # A replica of the registry may not have a new schema yet.
            return decide_after_failure(error, job.failures + 1, self._policy.retry, self._policy.rng())
        except MemoryError:
            raise  # the message may not be the cause, so do not dead-letter it
        except Exception as error:  # noqa: BLE001 - stopping would not help: the message would fail again
            _log.exception("consumer %s: %s could not be parsed", self._name, job.incoming)
            return MoveToDeadLetters(format_reason(error), job.failures + 1)
        if isinstance(event, Unhandled):
            self._handlers.log_unknown_type(event.event_type, self._name, self._policy.on_unknown_type)
            unknown = UnknownEventTypeError(f"The consumer {self._name!r} has no handler for {event.event_type!r}.")
            return self._reject(job, self._policy.on_unknown_type, unknown)
        return event

    def _reject(self, job: Job, action: MessageAction, error: PillarboxError) -> NextStep:
        # `_decode` logs each unknown event type once, so such an error is not logged again for every message.
        is_unknown_type = isinstance(error, UnknownEventTypeError)
        match action:
            case "raise":
                raise error
            case "dead_letter":
                return MoveToDeadLetters(format_reason(error), job.failures + 1, already_logged=is_unknown_type)
            case "skip":
                self._queue.increment("unhandled" if is_unknown_type else "skipped")
                if not is_unknown_type:
                    _log.warning("consumer %s: skipped %s: %s", self._name, job.incoming, error)
                return Acknowledge()

    # Run the inbox transaction and the handlers

    def _apply_batch(self, decoded: Sequence[DecodedJob], inbox: InboxConnection) -> list[JobOutcome]:
        """Apply all events in one transaction. If it fails and an event may be the cause, apply each one separately."""
        results = self._instruments.apply_events(inbox, [event for _, event in decoded])
        if isinstance(results, DatabaseFailure) and not (results.in_handler or results.lock_holder):
            # No event caused this outage. The first job waits for the database, and the other jobs are not tried.
            (first_job, first_event), *others = decoded
            step = self._next_step(first_job, first_event, results, inbox)
            return [(first_job, step), *((job, NotAttempted()) for job, _ in others)]
        if isinstance(results, Failed | DatabaseFailure):
            template = "consumer %s: a batch of %d events failed, retrying each event separately: %s"
            _log.warning(template, self._name, len(decoded), format_reason(results.error))
            self._queue.increment("batches_split")
            return self._apply_separately(decoded, inbox)
        if len(results) == len(decoded) and all(isinstance(result, Applied) for result in results.values()):
            return self._after_applying([job for job, _ in decoded])
        return [
            (job, self._next_step(job, event, results[index], inbox) if index in results else NotAttempted())
            for index, (job, event) in enumerate(decoded)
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
            step = self._next_step(job, event, results[0] if isinstance(results, dict) else results, inbox)
            outcomes.append((job, step))
            if not isinstance(step, Acknowledge | Drop):
                database_is_down = isinstance(step, WaitForDatabase) and step.blocks_all
                job.isolated = not database_is_down  # if True, the next attempt gets a transaction of its own
                blocked_queues.add(id(job.queue))
        return outcomes

    # Choose the next step

    def _after_applying(self, jobs: Sequence[Job]) -> list[JobOutcome]:
        """Do what ``_next_step`` does for an applied event, but once for a whole batch."""
        self.outage.record_success()
        self._outage_attempts = 0
        self._queue.increment("applied", len(jobs))
        for _ in jobs:
            faultpoints.reach("consumer.after-commit")
        step = Acknowledge()
        return [(job, step) for job in jobs]

    def _next_step(self, job: Job, event: DecodedEvent, result: Result, inbox: InboxConnection) -> NextStep:
        if not isinstance(result, DatabaseFailure):
            self.outage.record_success()
            self._outage_attempts = job.disconnects = 0
        match result:
            case Applied():
                self._queue.increment("applied")
                faultpoints.reach("consumer.after-commit")
                return Acknowledge()
            case Duplicate():
                self._queue.increment("duplicates")
                return Acknowledge()
            case Failed(error, final):  # final: the handler committed part of its work, so it must not be retried
                return self._after_handler_failure(job, event, error, inbox, final=final)
            case DatabaseFailure():
                return self._after_database_failure(job, event, result)

    def _after_handler_failure(
        self, job: Job, event: DecodedEvent, error: Exception, inbox: InboxConnection, *, final: bool
    ) -> NextStep:
        policy = self._policy
        action, attempts = choose_error_action(error, policy.on_error), job.failures + 1
        if action == "retry" and policy.retry_mode == "blocking" and not final:
            # Store the attempt count in the database. Non-blocking retries carry it in a message header instead.
            attempts = record_failed_attempt(inbox, self._name, job, event, error)
        step = decide_after_failure(error, attempts, policy.retry, policy.rng(), action=action, final=final)
        match step:
            case MoveToDeadLetters():
                _log.error("consumer %s: %s failed %d times", self._name, event, step.attempts, exc_info=error)
            case Drop():
                self._queue.increment("dropped")
                _log.warning("consumer %s: %s was dropped: %s", self._name, event, step.reason)
            case RetryLater():
                template = "consumer %s: %s failed (attempt %d), retrying in %.1f s"
                _log.warning(template, self._name, event, step.attempts, step.seconds, exc_info=error)
                if policy.retry_mode == "non_blocking":
                    return MoveToRetryQueue(step.seconds, format_reason(error), step.attempts)
        return step

    def _after_database_failure(
        self, job: Job, event: DecodedEvent, failure: DatabaseFailure
    ) -> WaitForDatabase | MoveToDeadLetters:
        """Choose the next step after an outage, a database failure inside a handler, or a lock on the inbox record."""
        if failure.in_handler:
            job.disconnects += 1
        elif not failure.lock_holder:
            # A lock conflict does not reset the count: the lock may belong to the connection that has just broken.
            job.disconnects = 0
        if job.disconnects >= MAX_DISCONNECTS:
            _log.error("consumer %s: %s lost the database connection %d times", self._name, event, job.disconnects)
            return MoveToDeadLetters(format_reason(failure.error), job.failures + job.disconnects)

        if not failure.lock_holder:
            # SQLAlchemy appends the statement and its parameters, which may come from the payload. The heartbeat and
            # `/ready` show this reason to people who may not see payloads.
            reason = format_reason(failure.error).partition(" [SQL: ")[0]
            self.outage.record_failure(reason, 0.0)  # logs once for all workers
        if failure.lock_holder or failure.in_handler:  # other events may still succeed
            job.database_waits += 1
            if failure.lock_holder and job.database_waits > 1 and job.database_waits.bit_count() == 1:  # 2, 4, 8, ...
                template = "consumer %s: %s is delayed because its inbox record is locked by %s; other keys continue"
                _log.warning(template, self._name, event, failure.lock_holder)
            return WaitForDatabase(retry.OUTAGE_RETRY.delay(job.database_waits, self._policy.rng()), blocks_all=False)
        self._outage_attempts += 1
        return WaitForDatabase(retry.OUTAGE_RETRY.delay(self._outage_attempts, self._policy.rng()), blocks_all=True)

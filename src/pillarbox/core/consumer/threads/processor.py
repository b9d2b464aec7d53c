"""What a worker does with the jobs that it has taken: decode them, apply them, and choose each job's outcome.

To *apply* an event is to insert its inbox record and run its handlers, in one transaction. ``job.queue`` is the queue
of all jobs with the same ordering key.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from pillarbox.core.consumer.handlers.registry import (
    DecodedEvent,
    Unhandled,
    decode_message,
)
from pillarbox.core.consumer.parking.failure_handling import FailureHandler
from pillarbox.core.consumer.parking.poison_detection import PoisonDetector
from pillarbox.core.consumer.reporting.error_reporting import DatabaseOutage
from pillarbox.core.consumer.scheduling.jobs import (
    Done,
    Job,
    JobOutcome,
    KeyQueue,
    NeedsRecord,
    NotAttempted,
    Park,
    WaitForDatabase,
    WorkerResult,
)
from pillarbox.core.consumer.state.context import ConsumerContext
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.consumer.transactions.inbox_transaction import (
    Applied,
    ApplyResult,
    BatchResult,
    DatabaseFailure,
    DatabaseFailureKind,
    Duplicate,
    Failed,
    Held,
    PartlyCommitted,
    apply_events,
    group_by_type,
    needs_separate_transactions,
)
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.effects.tracking import track_effects
from pillarbox.errors import UnknownTaskError
from pillarbox.support import faultpoints

DecodedJob = tuple[Job, DecodedEvent]

_FINISHED: Final = Done()


class Processor:
    """Processes the jobs of one transaction. All workers share one instance, and each passes its own connection.

    Args:
        is_closed: Returns whether the consumer is stopping.
    """

    def __init__(
        self, context: ConsumerContext, outage: DatabaseOutage, poison: PoisonDetector, is_closed: Callable[[], bool]
    ) -> None:
        self._context = context
        self._stats = context.stats
        self._failures = FailureHandler(context, outage)
        self._outage = outage
        self._poison_detector = poison
        self._is_closed = is_closed

    def process(self, jobs: Sequence[Job], inbox: InboxConnection) -> list[JobOutcome]:
        """Return the outcome of each job, in order. Interrupts such as KeyboardInterrupt roll back and propagate."""
        if refused := self._poison_detector.admit(jobs):
            return refused

        try:
            return self._decode_and_apply(jobs, inbox)
        finally:
            self._poison_detector.leave(jobs)

    def _decode_and_apply(self, jobs: Sequence[Job], inbox: InboxConnection) -> list[JobOutcome]:
        decoded, skipped = self._decode_all(jobs, inbox)
        if len(decoded) > 1:
            applied = self._apply_batch(decoded, inbox)
        else:
            applied = [(job, self._apply_one(job, event, inbox)) for job, event in decoded]

        return sorted(skipped + applied, key=_arrival_order) if skipped else applied

    # Decode

    def _decode_all(self, jobs: Sequence[Job], inbox: InboxConnection) -> tuple[list[DecodedJob], list[JobOutcome]]:
        decoded: list[DecodedJob] = []
        skipped: list[JobOutcome] = []
        blocked_queues: set[KeyQueue] = set()  # Later events must not overtake one that could not be decoded.
        for job in jobs:
            if job.queue in blocked_queues:
                skipped.append((job, NotAttempted()))
                continue

            event_or_outcome = self._decode(job, inbox)
            if isinstance(event_or_outcome, DecodedEvent):
                decoded.append((job, event_or_outcome))
            else:
                skipped.append((job, event_or_outcome))
                if not isinstance(event_or_outcome, Done):
                    blocked_queues.add(job.queue)

        return decoded, skipped

    def _decode(self, job: Job, inbox: InboxConnection) -> DecodedEvent | WorkerResult:
        """Return the decoded event, or the outcome for a message that is not passed to a handler."""
        context = self._context
        parked = job.parked
        if parked and parked.is_recorded:
            self._stats.increment("duplicates")
            return _FINISHED

        if parked and parked.is_partly_committed:
            return self._failures.after_partial_commit(job, PartlyCommitted.after(None).error)
        if job.failure:
            return Park(job.failure)

        try:
            event = decode_message(job.incoming, context.handlers, job.attempts + 1)
        except MemoryError:
            raise  # the message may not be the cause, so do not count an attempt
        except Exception as error:  # noqa: BLE001 - decoding runs the user's validators and upcasters
            return self._failures.after_decoding_failure(job, error)

        if isinstance(event, Unhandled):
            return context.unknown_types.choose_outcome(job, event, OwnStatements(inbox))

        if claim := job.claim:
            has_expired = context.clock.monotonic() - claim.renewed_at >= context.settings.lease
            if claim.is_lost or (has_expired and not job.atomic):
                return Park()  # Release the claim unused. Another process may be running this event, or an earlier one.
        elif job.atomic:  # The parking worker has already looked for the holds of any other job.
            event.hold_hashes = job.list_hold_hashes(event.event_id)

        if parked:
            job.succeeded_handlers.update(parked.succeeded_handlers)

        event.succeeded_handlers = job.succeeded_handlers
        return event

    # Run the inbox transaction and the handlers

    def _apply(self, events: Sequence[DecodedEvent], inbox: InboxConnection) -> BatchResult:
        context = self._context
        apply = partial(apply_events, inbox, context.sessions, context.name, events)
        return context.instruments.observe(events, apply)

    def _apply_one(self, job: Job, event: DecodedEvent, inbox: InboxConnection) -> WorkerResult:
        with track_effects():
            results = self._apply((event,), inbox)
            result = results[0] if isinstance(results, dict) else results
            return self._choose_outcome(job, result, inbox)

    def _apply_batch(self, decoded: Sequence[DecodedJob], inbox: InboxConnection) -> list[JobOutcome]:
        """Apply all events in one transaction. If it fails and an event may be the cause, apply each one separately."""
        events = [event for _, event in decoded]
        if needs_separate_transactions(events):
            return self._apply_separately(decoded, inbox)

        results = self._apply(events, inbox)
        if isinstance(results, DatabaseFailure) and results.cause is DatabaseFailureKind.OUTAGE:
            # No event caused this outage. The first job waits for the database, and the other jobs are not tried.
            first_job, *other_jobs = [job for job, _ in decoded]
            outcomes: list[JobOutcome] = [(first_job, self._choose_outcome(first_job, results, inbox))]
            outcomes += [(job, NotAttempted()) for job in other_jobs]
            return outcomes

        if not isinstance(results, dict):
            return self._split_batch(decoded, results.error, inbox)
        if all(isinstance(result, Applied) for result in results.values()):
            return self._after_applying([job for job, _ in decoded])

        return [(job, self._choose_outcome(job, results[index], inbox)) for index, (job, _) in enumerate(decoded)]

    def _split_batch(self, decoded: Sequence[DecodedJob], error: Exception, inbox: InboxConnection) -> list[JobOutcome]:
        """Run the events of a failed batch again, except those with a final error."""
        outcomes: list[JobOutcome] = []
        to_repeat: list[DecodedJob] = []
        for job, event in decoded:
            if event.final_error:
                outcomes.append((job, self._choose_outcome(job, Failed(event.final_error), inbox)))
            else:
                to_repeat.append((job, event))

        if to_repeat:
            self._failures.log_failed_batch([job for job, _ in to_repeat], error)
            self._stats.increment("batches_split")
            outcomes += self._apply_separately(to_repeat, inbox)

        return sorted(outcomes, key=_arrival_order)

    def _apply_separately(self, decoded: Sequence[DecodedJob], inbox: InboxConnection) -> list[JobOutcome]:
        """Apply the events in several transactions. After a failure, later events with the same key must wait."""
        outcomes: list[JobOutcome] = []
        blocked_queues: set[KeyQueue] = set()
        database_is_down = False
        for index, jobs in enumerate(_divide(decoded)):
            # If the work queue is closed, the consumer is stopping, so only the first transaction is attempted.
            must_stop = database_is_down or (index > 0 and self._is_closed())
            outcomes += [(job, NotAttempted()) for job in jobs if must_stop or job.queue in blocked_queues]
            ready = [] if must_stop else [job for job in jobs if job.queue not in blocked_queues]

            # Decode again, because the batch's handlers may have changed the payload or added it to a session.
            for job, outcome in self._decode_and_apply(ready, inbox):
                outcomes.append((job, outcome))
                if not isinstance(outcome, Done | NeedsRecord):
                    database_is_down = database_is_down or isinstance(outcome, WaitForDatabase)
                    blocked_queues.add(job.queue)

        return sorted(outcomes, key=_arrival_order)

    # Choose the outcome

    def _after_applying(self, jobs: Sequence[Job]) -> list[JobOutcome]:
        self._outage.record_success()
        self._stats.increment("applied", len(jobs))
        for _ in jobs:
            faultpoints.reach("consumer.after-commit")
        return [(job, _FINISHED) for job in jobs]

    def _choose_outcome(self, job: Job, result: ApplyResult, inbox: InboxConnection) -> WorkerResult:
        if job.atomic and not isinstance(result, (DatabaseFailure, Applied)):
            self._outage.record_success()

        match result:
            case Applied():
                self._after_applying([job])
                return _FINISHED
            case NeedsRecord():
                return result
            case Duplicate():
                self._stats.increment("duplicates")
                return _FINISHED
            case Held():
                return Park()
            case Failed(UnknownTaskError() as unknown):
                return self._context.unknown_types.choose_outcome(job, unknown, OwnStatements(inbox))
            case Failed(error):
                return self._failures.after_handler_failure(job, error, OwnStatements(inbox))
            case PartlyCommitted(error):
                return self._failures.after_partial_commit(job, error)
            case DatabaseFailure():
                return self._failures.after_database_failure(job, result)


def _divide(decoded: Sequence[DecodedJob]) -> list[list[Job]]:
    """Give each event a transaction. If a batch handler leaves state, each of its calls gets one instead."""
    events = [event for _, event in decoded]
    groups = []
    if any(handler.batched for event in events for handler, _ in event.calls) and needs_separate_transactions(events):
        groups = group_by_type(decoded, type_of=lambda pair: pair[1].event_type, key_of=lambda pair: pair[0].queue)

    return [[job for job, _ in group] for group in groups] if len(groups) > 1 else [[job] for job, _ in decoded]


def _arrival_order(outcome: JobOutcome) -> int:
    job, _ = outcome
    return job.sequence

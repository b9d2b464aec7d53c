"""One transaction's worth of work: decode, attempt, and say what follows."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from pillarbox import faultpoints
from pillarbox.brokers import retries
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.consumer.attempts import failed_attempts, note_set_aside
from pillarbox.consumer.decisions import (
    MAX_BREAKS,
    Discard,
    Finish,
    Gone,
    PutBack,
    RetryLater,
    SetAside,
    Step,
    Untouched,
    WaitOut,
    after_failure,
    reason_of,
    verdict_on,
)
from pillarbox.consumer.handlers import ForeignMessage, HandlerRegistry, Prepared, Unhandled, prepare
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.inbox_transaction import Applied, DatabaseAway, Duplicate, Failed, Result
from pillarbox.consumer.instruments import Instruments
from pillarbox.consumer.scheduler import Job
from pillarbox.consumer.settings import FailurePolicy, MessageAction
from pillarbox.consumer.work_queue import Settled
from pillarbox.db.outages import OutageTracker
from pillarbox.errors import DeserializationError, NewerSchemaVersionError, PillarboxError, UnknownEventTypeError
from pillarbox.logs import get_logger

Todo = tuple[Job, Prepared]
Process = Callable[[Sequence[Job], InboxConnection], list[Settled]]

_log = get_logger("pillarbox.consumer")


@dataclass(slots=True)
class Processor:
    """Shared by all workers of a consumer; the connection to the database is each worker's own.

    ``holds`` tells whether a message is still ours, ``count`` adds to a counter, ``stopping`` says that no more than
    necessary should be begun.
    """

    name: str
    handlers: HandlerRegistry
    settings: FailurePolicy
    chance: Callable[[], float]
    holds: Callable[[IncomingMessage], bool]
    count: Callable[[str, int], None]
    stopping: Callable[[], bool]
    instruments: Instruments
    outages: int = 0
    waiting: OutageTracker = field(init=False)

    def __post_init__(self) -> None:
        self.waiting = OutageTracker(_log, f"consumer {self.name}", "the database", time.monotonic)

    def process(self, jobs: Sequence[Job], inbox: InboxConnection) -> list[Settled]:
        """Carry the work out; interrupts (KeyboardInterrupt, …) roll back and pass."""
        steps: list[Settled] = []
        events: list[Todo] = []
        for job in jobs:
            event = self._prepare(job)
            if isinstance(event, Prepared):
                events.append((job, event))
            else:
                steps.append((job, event))
        steps += self._batch(events, inbox) if len(events) > 1 else self._one_by_one(events, inbox)
        for job, step in steps:
            if isinstance(step, SetAside):
                note_set_aside(inbox, self.name, job, step)
        return steps

    def _prepare(self, job: Job) -> Prepared | Step:
        if not self.holds(job.incoming):
            return Gone()
        try:
            event = prepare(job.incoming, self.handlers)
        except ForeignMessage as error:
            return self._unwanted(job, self.settings.on_malformed, "skipped", error)
        except NewerSchemaVersionError as error:
            return self._unwanted(job, self.settings.on_newer_version, "skipped", error)
        except DeserializationError as error:
            return SetAside(reason_of(error), job.failures + 1)
        except MemoryError:
            raise  # it may have another cause than this message
        except Exception as error:  # noqa: BLE001 - the message would fail again after a restart
            _log.exception("consumer %s: %s could not be parsed", self.name, job.incoming)
            return SetAside(reason_of(error), job.failures + 1)
        if isinstance(event, Unhandled):
            self.handlers.note_unhandled(event.event_type, self.name, self.settings.on_unknown_type)
            unknown = UnknownEventTypeError(f"The consumer {self.name!r} has no handler for {event.event_type!r}.")
            return self._unwanted(job, self.settings.on_unknown_type, "unhandled", unknown)
        return event

    def _unwanted(self, job: Job, policy: MessageAction, counter: str, error: PillarboxError) -> Step:
        """A message that no handler is for."""
        match policy:
            case "raise":
                raise error
            case "dead_letter":
                return SetAside(reason_of(error), job.failures + 1, told=counter == "unhandled")
            case "skip":
                self.count(counter, 1)
                if counter == "skipped":
                    _log.warning("consumer %s: skipped %s: %s", self.name, job.incoming, error)
                return Finish()

    def _one_by_one(self, events: Sequence[Todo], inbox: InboxConnection) -> list[Settled]:
        """In order; what is behind an event of its key that is not finished stays untouched."""
        steps: list[Settled] = []
        stuck: set[int] = set()
        nobody = False
        for number, (job, event) in enumerate(events):
            if nobody or id(job.queue) in stuck or (number and self.stopping()):
                steps.append((job, Untouched()))
                continue
            found = self.instruments.apply(inbox, (event,))
            step = self._judge(job, event, found[0] if isinstance(found, dict) else found, inbox)
            steps.append((job, step))
            if not isinstance(step, Finish | Discard):
                nobody = isinstance(step, WaitOut) and step.everybody
                job.alone = not nobody
                stuck.add(id(job.queue))
        return steps

    def _batch(self, events: Sequence[Todo], inbox: InboxConnection) -> list[Settled]:
        results = self.instruments.apply(inbox, [event for _, event in events])
        if isinstance(results, DatabaseAway) and not (results.in_handler or results.locked_by):
            (job, event), *others = events
            return [(job, self._judge(job, event, results, inbox)), *((other, Untouched()) for other, _ in others)]
        if isinstance(results, Failed | DatabaseAway):
            text = "consumer %s: a batch of %d events failed, each is tried alone now: %s"
            _log.warning(text, self.name, len(events), reason_of(results.error))
            self.count("batches_split", 1)
            return self._one_by_one(events, inbox)
        return [
            (job, self._judge(job, event, results[place], inbox) if place in results else Untouched())
            for place, (job, event) in enumerate(events)
        ]

    def _judge(self, job: Job, event: Prepared, result: Result, inbox: InboxConnection) -> Step:
        if not isinstance(result, DatabaseAway):
            self.waiting.record_success()
            self.outages = job.breaks = 0
        match result:
            case Applied():
                self.count("applied", 1)
                faultpoints.reach("consumer.after-commit")
                return Finish()
            case Duplicate():
                self.count("duplicates", 1)
                return Finish()
            case DatabaseAway():
                return self._away(job, event, result)
            case Failed(error, final):
                return self._failed(job, event, error, inbox, final=final)

    def _away(self, job: Job, event: Prepared, result: DatabaseAway) -> WaitOut | SetAside:
        if result.in_handler:
            job.breaks += 1
        elif not result.locked_by:  # else the server has not noticed the end of the connection that broke
            job.breaks = 0
        if job.breaks >= MAX_BREAKS:
            _log.error("consumer %s: %s lost the database %d times", self.name, event, job.breaks)
            return SetAside(reason_of(result.error), job.failures + job.breaks)
        if result.locked_by:
            job.outages += 1
            if job.outages > 1 and job.outages & (job.outages - 1) == 0:  # the 2nd, 4th, 8th … time
                text = "consumer %s: %s waits, others go on: its mark in the inbox is locked by %s"
                _log.warning(text, self.name, event, result.locked_by)
            return WaitOut(retries.OUTAGE_RETRY.delay(job.outages, self.chance()), everybody=False)
        self.waiting.record_failure(reason_of(result.error), 0.0)  # one line, however many workers meet it
        if result.in_handler:
            job.outages += 1
            return WaitOut(retries.OUTAGE_RETRY.delay(job.outages, self.chance()), everybody=False)
        self.outages += 1
        return WaitOut(retries.OUTAGE_RETRY.delay(self.outages, self.chance()), everybody=True)

    def _failed(self, job: Job, event: Prepared, error: Exception, inbox: InboxConnection, *, final: bool) -> Step:
        verdict, attempts = verdict_on(error, self.settings.on_error), job.failures + 1
        if verdict == "retry" and self.settings.retry_mode == "blocking" and not final:
            attempts = failed_attempts(inbox, self.name, job, event, error)
        step: RetryLater | PutBack | SetAside | Discard = after_failure(
            error, attempts, self.settings.retry, self.chance(), verdict=verdict, final=final
        )
        if isinstance(step, RetryLater) and self.settings.retry_mode == "non_blocking":
            step = PutBack(step.seconds, reason_of(error), step.attempts)
        match step:
            case SetAside():
                _log.error("consumer %s: %s failed %d times", self.name, event, step.attempts, exc_info=error)
            case Discard():
                self.count("dropped", 1)
                _log.warning("consumer %s: %s is dropped: %s", self.name, event, step.reason)
            case RetryLater() | PutBack():
                text = "consumer %s: %s failed (attempt %d), again in %.1f s"
                _log.warning(text, self.name, event, step.attempts, step.seconds, exc_info=error)
        return step

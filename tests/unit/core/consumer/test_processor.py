"""The next step for each event of a batch, depending on the results of its transactions."""

from collections.abc import Callable, Sequence
from functools import cache
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import Engine, StaticPool, create_engine

from pillarbox import FailurePolicy, Received
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.handlers.registry import DecodedEvent, make_handler
from pillarbox.core.consumer.parking.poison_detection import CRASHES_BEFORE_DEAD_LETTER, PoisonDetector
from pillarbox.core.consumer.reporting.error_reporting import DatabaseOutage
from pillarbox.core.consumer.scheduling.jobs import (
    Claim,
    Claimed,
    ClaimKind,
    Done,
    HandlerMode,
    Job,
    NeedsRecord,
    NotAttempted,
    Park,
    Postpone,
    WaitForDatabase,
    WorkerResult,
)
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.threads.processor import Processor
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.consumer.transactions.inbox_transaction import (
    Applied,
    DatabaseFailure,
    DatabaseFailureKind,
    Duplicate,
    Failed,
    Held,
    PartlyCommitted,
)
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql.claims import ParkedEvent
from pillarbox.core.inbox.sql.parking import hash_event_id, hash_key
from pillarbox.db.schema import inbox_effect
from pillarbox.effects.tracking import mark_unresolved
from pillarbox.errors import UnknownTaskError
from pillarbox.events.message import ID, OCCURRED_AT, TYPE
from tests.support.consumer.queue_harness import create_context

APPLIED = {0: Applied()}
FAILED = Failed(ValueError())
OUTAGE = DatabaseFailure(ConnectionError("The server is restarting."))
PARTLY_COMMITTED = PartlyCommitted.after(None)


def handle(event: Received[Any]) -> None: ...


@cache
def open_empty_inbox() -> Engine:
    engine = create_engine("sqlite://", poolclass=StaticPool)
    inbox_effect.create(engine)
    return engine


class Batch:
    """The jobs that a worker has taken. ``transactions`` has the events of each transaction that it has started."""

    def __init__(self, *, atomic: bool = True, failures: FailurePolicy | None = None) -> None:
        self.context = create_context(failures)
        self.context.handlers.add(make_handler("plain", handle, {}, atomic=atomic))
        self.context.unknown_types = SimpleNamespace(
            choose_outcome=lambda job, *_: Done() if job.incoming.headers[TYPE] == "ignored" else Postpone(1.0)
        )
        self.outage = DatabaseOutage("stock", self.context.clock.monotonic)
        self.is_stopping = False
        self.jobs: list[Job] = []
        self.transactions: list[Sequence[DecodedEvent]] = []
        self._mode = HandlerMode(atomic)
        self._scheduler = Scheduler(100, 1 << 20)

    def add(self, key: str | None = None, *, event_type: str = "plain", body: bytes = b"{}") -> Job:
        """Add a job. The event IDs are "0", "1" and so on."""
        number = len(self.jobs)
        headers = {ID: str(number), TYPE: event_type, OCCURRED_AT: "2026-01-01T00:00:00Z"}
        job = self._scheduler.create_job(IncomingMessage("orders", headers, body, key, number, False), self._mode)
        self._scheduler.add(job)
        self.jobs.append(job)
        return job

    def add_keys(self, keys: str) -> None:
        for key in keys:
            self.add(key)

    def add_claimed(self, key: str | None = None, **parked_fields: Any) -> Claim:
        """Add the job of a parked event that has failed once, and return its claim."""
        job = self.add(key)
        parked = ParkedEvent(job.event_id, "orders", "", key, {}, b"", "RETRY", 1, 0.0, is_recorded=False)
        now = self.context.clock.monotonic()
        claim = Claim(0, ClaimKind.RETRY, job.queue, now, now)
        job.ownership = Claimed(claim, parked._replace(**parked_fields))
        return claim

    def process(self, *transaction_results: object) -> list[WorkerResult]:
        """Return the next step of each job. A result that is a function is called with the transaction's events."""
        results = list(transaction_results)

        def run_transaction(events: Sequence[DecodedEvent], _apply: object) -> object:
            self.transactions.append(events)
            result = results.pop(0)
            return result(events) if callable(result) else result

        self.context.instruments = SimpleNamespace(observe=run_transaction)
        poison_detector = PoisonDetector(self.context, crash_loop=False)
        processor = Processor(self.context, self.outage, poison_detector, is_closed=lambda: self.is_stopping)
        outcomes = processor.process(self.jobs, InboxConnection(open_empty_inbox()))

        assert not results
        assert [job for job, _ in outcomes] == self.jobs
        return [step for _, step in outcomes]

    def list_steps(self, *transaction_results: object) -> list[type]:
        return [type(step) for step in self.process(*transaction_results)]

    def list_attempted_ids(self) -> list[str]:
        """Return the joined event IDs of each transaction."""
        return ["".join(event.event_id for event in events) for events in self.transactions]


# Before the transaction


def add_job_with_a_lost_claim(batch: Batch, key: str) -> None:
    batch.add_claimed(key).is_lost = True


def add_job_with_an_unstored_failure(batch: Batch, key: str) -> None:
    batch.add(key).failure = Failure("It has failed in an earlier batch.", 1, None)


UNFINISHED: dict[str, tuple[Callable[[Batch, str], object], type]] = {
    "not JSON": (lambda batch, key: batch.add(key, body=b"not JSON"), Park),
    "unknown type": (lambda batch, key: batch.add(key, event_type="new"), Postpone),
    "partly committed": (lambda batch, key: batch.add_claimed(key, is_partly_committed=True), Park),
    "lost claim": (add_job_with_a_lost_claim, Park),
    "unstored failure": (add_job_with_an_unstored_failure, Park),
}


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("cause", UNFINISHED)
def test_event_that_cannot_run_stops_only_the_later_events_of_its_key(cause: str, atomic: bool) -> None:
    add_job, step = UNFINISHED[cause]
    batch = Batch(atomic=atomic)
    batch.add("a")
    add_job(batch, "a")
    add_job(batch, "b")
    batch.add_keys("acba")

    steps = batch.list_steps({0: Applied(), 1: Applied()})

    assert steps == [Done, step, step, NotAttempted, Done, NotAttempted, NotAttempted]
    assert batch.list_attempted_ids() == ["04"]


@pytest.mark.parametrize("atomic", [True, False])
def test_recorded_and_ignored_events_finish_without_running_and_their_key_continues(atomic: bool) -> None:
    batch = Batch(atomic=atomic)
    batch.add_claimed("a", is_recorded=True)
    batch.add("a", event_type="ignored")
    batch.add("a")

    assert batch.list_steps(APPLIED) == [Done, Done, Done]
    assert batch.list_attempted_ids() == ["2"]


@pytest.mark.parametrize("is_claimed", [False, True])
def test_unstored_failure_is_parked_as_it_is(is_claimed: bool) -> None:
    batch = Batch()
    if is_claimed:
        batch.add_claimed()
    else:
        batch.add()
    batch.jobs[0].failure = failure = Failure("It has failed in an earlier batch.", 1, None)

    assert batch.process() == [Park(failure)]


@pytest.mark.parametrize("was_parked_earlier", [False, True])
@pytest.mark.parametrize("cause", ["lost", "expired"])
def test_handler_without_a_transaction_does_not_start_without_a_valid_claim(
    cause: str, was_parked_earlier: bool
) -> None:
    batch = Batch(atomic=False)
    claim = batch.add_claimed()
    if not was_parked_earlier:
        batch.jobs[0].ownership = Claimed(claim)
    if cause == "lost":
        claim.is_lost = True
    else:
        claim.renewed_at -= batch.context.settings.lease

    assert batch.process() == [Park()]


def test_event_that_keeps_crashing_its_process_does_not_run_again() -> None:
    batch = Batch()
    batch.add_claimed().crashes = CRASHES_BEFORE_DEAD_LETTER

    (step,) = batch.process()

    assert step.failure.cause == "crash-loop"


def test_lack_of_memory_while_decoding_is_not_a_failure_of_the_event() -> None:
    def run_out_of_memory(_incoming: IncomingMessage) -> None:
        raise MemoryError

    batch = Batch()
    batch.context.handlers.parser = SimpleNamespace(prepare=run_out_of_memory)
    batch.add()

    with pytest.raises(MemoryError):
        batch.process()


def test_holds_on_the_id_and_on_the_key_apply_to_each_event_that_has_no_claim() -> None:
    batch = Batch()
    batch.add("a")
    batch.add(None)
    batch.add_claimed("b")

    batch.process(dict.fromkeys(range(3), Applied()))

    assert [event.hold_hashes for event in batch.transactions[0]] == [
        (hash_event_id("0"), hash_key("orders", "a")),
        (hash_event_id("1"), hash_event_id("1")),
        (),
    ]


def test_each_event_of_a_batch_gets_its_own_attempt_number() -> None:
    batch = Batch()
    batch.add()
    batch.add_claimed(attempts=2)

    batch.process({0: Applied(), 1: Applied()})

    assert [received.attempt for event in batch.transactions[0] for _, received in event.calls] == [1, 3]


def test_succeeded_handlers_of_the_parked_row_and_of_each_attempt_add_up() -> None:
    def fail_after_one_handler(events: Sequence[DecodedEvent]) -> Failed:
        events[0].succeeded_handlers.add("crm")
        return FAILED

    batch = Batch(atomic=False)
    batch.add_claimed(succeeded_handlers=["email"])
    batch.jobs[0].succeeded_handlers.add("sms")

    batch.process(fail_after_one_handler)

    assert batch.jobs[0].succeeded_handlers == {"email", "sms", "crm"}


# After the transaction


def test_each_event_of_a_batch_gets_the_step_for_its_own_result() -> None:
    batch = Batch()
    batch.add(event_type="ignored")
    batch.add_keys("abcd")

    steps = batch.list_steps({1: Held(), 3: Duplicate(), 0: Applied(), 2: Applied()})

    assert steps == [Done, Done, Park, Done, Done]


@pytest.mark.parametrize(("result", "step"), [(NeedsRecord(), NeedsRecord), (Held(), Park), (PARTLY_COMMITTED, Park)])
@pytest.mark.parametrize("size", [1, 2])
def test_event_without_a_finished_record_is_not_done(result: object, step: type, size: int) -> None:
    batch = Batch(failures=FailurePolicy(on_error={Exception: "drop"}))
    batch.add_keys("ab"[:size])

    assert batch.list_steps(dict.fromkeys(range(size), result)) == [step] * size


def test_unknown_task_follows_the_rule_for_unknown_types_instead_of_failing() -> None:
    batch = Batch()
    batch.add()

    assert batch.list_steps(Failed(UnknownTaskError("send_mail"))) == [Postpone]


def test_batch_is_not_split_during_an_outage() -> None:
    batch = Batch()
    batch.add_keys("abc")

    assert batch.list_steps(OUTAGE) == [WaitForDatabase, NotAttempted, NotAttempted]


@pytest.mark.parametrize(
    ("atomic", "result", "has_ended"),
    [
        (True, FAILED, True),
        (True, DatabaseFailure(OSError(), DatabaseFailureKind.CONNECTION_LOST), False),
        (False, {0: NeedsRecord()}, False),
    ],
)
def test_only_a_working_transaction_ends_an_outage(atomic: bool, result: object, has_ended: bool) -> None:
    batch = Batch(atomic=atomic)
    batch.outage.record_failure(OUTAGE.error)
    batch.add()

    batch.process(result)

    assert (batch.outage.reason == "") is has_ended


# After a failed batch

NOT_APPLIED: dict[str, tuple[object, type]] = {
    "failed": (FAILED, Park),
    "partly committed": (PARTLY_COMMITTED, Park),
    "unknown task": (Failed(UnknownTaskError("send_mail")), Postpone),
    "conflict": (DatabaseFailure(OSError(), DatabaseFailureKind.CONFLICT), Postpone),
    "locked record": (DatabaseFailure(OSError(), DatabaseFailureKind.RECORD_LOCKED), Park),
    "lost connection": (DatabaseFailure(OSError(), DatabaseFailureKind.CONNECTION_LOST), Park),
    "full disk": (DatabaseFailure(OSError(), DatabaseFailureKind.WRITES_REJECTED), Park),
}


@pytest.mark.parametrize("cause", NOT_APPLIED)
def test_event_that_also_fails_alone_stops_only_the_later_events_of_its_key(cause: str) -> None:
    result, step = NOT_APPLIED[cause]
    batch = Batch()
    batch.add_keys("aabcab")

    steps = batch.list_steps(result, APPLIED, result, result, APPLIED)

    assert steps == [Done, step, step, Done, NotAttempted, NotAttempted]
    assert batch.list_attempted_ids() == ["012345", "0", "1", "2", "3"]


def test_event_that_finds_a_hold_after_a_failed_batch_is_not_overtaken() -> None:
    batch = Batch()
    batch.add_keys("aa")

    assert batch.process(FAILED, {0: Held()}) == [Park(), NotAttempted()]


def test_claim_that_is_lost_during_a_failed_batch_stops_the_separate_attempts_of_its_key() -> None:
    def lose_claim(_events: object) -> Failed:
        claim.is_lost = True
        return FAILED

    batch = Batch()
    claim = batch.add_claimed("a")
    batch.add_keys("ab")

    assert batch.list_steps(lose_claim, APPLIED) == [Park, NotAttempted, Done]


def test_outage_ends_the_separate_attempts_of_a_failed_batch() -> None:
    batch = Batch()
    batch.add_keys("abc")

    assert batch.list_steps(FAILED, OUTAGE) == [WaitForDatabase, NotAttempted, NotAttempted]


def test_stopping_consumer_makes_only_one_separate_attempt() -> None:
    batch = Batch()
    batch.add_keys("abc")
    batch.is_stopping = True

    assert batch.list_steps(FAILED, APPLIED) == [Done, NotAttempted, NotAttempted]


def test_event_with_a_final_error_is_not_repeated_with_the_rest_of_its_batch() -> None:
    def fail_finally(events: Sequence[DecodedEvent]) -> Failed:
        events[1].final_error = LookupError("final")
        return FAILED

    batch = Batch(atomic=False)
    batch.add_keys("abc")

    steps = batch.process(fail_finally, {0: NeedsRecord()}, {0: NeedsRecord()})

    assert [type(step) for step in steps] == [NeedsRecord, Park, NeedsRecord]
    assert steps[1].failure.error == "LookupError: final"
    assert batch.list_attempted_ids() == ["012", "0", "2"]


def test_effect_in_doubt_keeps_only_its_own_event_from_being_dropped() -> None:
    def fail_after_a_call(_events: object) -> Failed:
        mark_unresolved("charge")
        return FAILED

    batch = Batch(failures=FailurePolicy(on_error={ValueError: "drop"}))
    batch.add_keys("ab")

    assert batch.list_steps(FAILED, fail_after_a_call, FAILED) == [Park, Done]

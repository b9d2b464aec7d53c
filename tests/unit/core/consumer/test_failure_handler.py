"""The outcome of each kind of failure, for a new event and for one that has failed before."""

from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy.exc import OperationalError

from pillarbox import FailurePolicy, RetryPolicy
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.handlers.decoding import OversizedMessageError, TombstoneError
from pillarbox.core.consumer.parking.failure_handling import (
    CONFLICT_GRACE_SECONDS,
    QUICK_CONFLICT_RETRIES,
    FailureHandler,
)
from pillarbox.core.consumer.reporting.error_reporting import DatabaseOutage
from pillarbox.core.consumer.scheduling.jobs import (
    Claim,
    Claimed,
    ClaimKind,
    Done,
    Job,
    KeyQueue,
    Park,
    Postpone,
    WaitForDatabase,
    WorkerResult,
)
from pillarbox.core.consumer.transactions.inbox_transaction import DatabaseFailure, DatabaseFailureKind
from pillarbox.core.inbox.sql.claims import ParkedEvent
from pillarbox.errors import (
    DatabaseUnavailableError,
    DeserializationError,
    EffectRefusedError,
    HandlerEndedTransactionError,
    MalformedMessageError,
    NewerSchemaVersionError,
    PartialCommitError,
    RetryLaterError,
    UncommittedWritesError,
)
from tests.support.consumer.queue_harness import create_context

DROP_ALL = {"on_error": {Exception: "drop"}}
CONFLICT = DatabaseFailure(ValueError("deadlock"), DatabaseFailureKind.CONFLICT)
NO_EFFECTS: Any = SimpleNamespace(read=lambda _: [])
new_and_retried = pytest.mark.parametrize("attempts", [0, 2], ids=["new", "retried"])


def create_handler(**policy: Any) -> FailureHandler:
    context = create_context(FailurePolicy(retry=RetryPolicy(base=10, max_attempts=4, jitter=False), **policy))
    return FailureHandler(context, DatabaseOutage("stock", context.clock.monotonic))


def create_job(attempts: int = 0, *, atomic: bool = True, **parked_fields: float) -> Job:
    """Return the job of a new event, or of a parked one if it has attempts."""
    job = Job(IncomingMessage("orders", {"id": "1"}, b"", "k", 0, redelivered=False), KeyQueue(None), 0, atomic)
    if attempts:
        parked = ParkedEvent("1", "orders", "", "k", {}, b"", "RETRY", attempts, age=0.0, is_recorded=False)
        job.ownership = Claimed(Claim(7, ClaimKind.RETRY, job.queue, 0.0, 0.0), parked._replace(**parked_fields))
    return job


def summarize(outcome: WorkerResult) -> tuple[str, int, bool]:
    """Return the state in which the event is parked, its attempts, and whether it holds its key."""
    assert isinstance(outcome, Park)
    assert outcome.failure
    return outcome.failure.state, outcome.failure.attempts, outcome.failure.holds_key


@new_and_retried
@pytest.mark.parametrize("cause", [DatabaseFailureKind.RECORD_LOCKED, DatabaseFailureKind.WRITES_REJECTED])
@pytest.mark.parametrize("atomic", [True, False])
def test_event_waits_without_an_attempt_if_its_record_cannot_be_written(
    attempts: int, cause: DatabaseFailureKind, atomic: bool
) -> None:
    job = create_job(attempts, atomic=atomic)

    outcome = create_handler(**DROP_ALL).after_database_failure(job, DatabaseFailure(ValueError(), cause))

    assert summarize(outcome) == ("RETRY", attempts, True)


@new_and_retried
def test_event_stays_in_memory_during_an_outage(attempts: int) -> None:
    outcome = create_handler(**DROP_ALL).after_database_failure(create_job(attempts), DatabaseFailure(OSError()))

    assert isinstance(outcome, WaitForDatabase)


@pytest.mark.parametrize(("attempts", "state"), [(0, "RETRY"), (3, "DEAD")])
def test_lost_connection_uses_an_attempt_unless_it_turns_out_to_be_an_outage(attempts: int, state: str) -> None:
    failure = DatabaseFailure(OSError(), DatabaseFailureKind.CONNECTION_LOST)

    outcome = create_handler(**DROP_ALL).after_database_failure(create_job(attempts), failure)

    assert summarize(outcome) == (state, attempts + 1, True)
    assert summarize(Park(outcome.during_outage)) == ("RETRY", attempts, True)


@new_and_retried
def test_conflict_is_retried_alone_from_memory_and_then_parked_without_an_attempt(attempts: int) -> None:
    handler, job = create_handler(**DROP_ALL), create_job(attempts)

    *quick, last = [handler.after_database_failure(job, CONFLICT) for _ in range(QUICK_CONFLICT_RETRIES + 1)]

    assert {type(outcome) for outcome in quick} == {Postpone}
    assert job.needs_own_transaction
    assert summarize(last) == ("RETRY", attempts, True)
    assert last.failure.is_conflict


@pytest.mark.parametrize(("action", "state"), [("drop", "RETRY"), ("retry", "RETRY"), ("dead_letter", "DEAD")])
@pytest.mark.parametrize(
    "job_options", [{"atomic": False}, {"seconds_conflicting": CONFLICT_GRACE_SECONDS}], ids=["no rollback", "too long"]
)
def test_conflict_that_uses_an_attempt_is_never_dropped(job_options: dict[str, Any], action: str, state: str) -> None:
    handler = create_handler(on_error={ValueError: action})

    outcome = handler.after_database_failure(create_job(2, **job_options), CONFLICT)

    assert summarize(outcome) == (state, 3, True)
    assert outcome.failure.is_conflict


@new_and_retried
@pytest.mark.parametrize("keep_order", [True, False])
@pytest.mark.parametrize(
    ("error", "state"),
    [
        (OversizedMessageError("?"), "DEAD"),
        (MalformedMessageError("?"), "DEAD"),
        (NewerSchemaVersionError("?"), "RETRY"),
        (DeserializationError("?"), "RETRY"),
    ],
    ids=["oversized", "malformed", "newer", "mismatch"],
)
def test_event_that_cannot_be_decoded_is_kept(attempts: int, keep_order: bool, error: Exception, state: str) -> None:
    handler = create_handler(keep_order=keep_order, **DROP_ALL)

    outcome = handler.after_decoding_failure(create_job(attempts), error)

    assert summarize(outcome) == (state, attempts + 1, keep_order)


@pytest.mark.parametrize(
    ("option", "dropped_class"),
    [("on_malformed", MalformedMessageError), ("on_newer_version", NewerSchemaVersionError)],
)
def test_option_drops_only_its_own_kind_of_message(option: str, dropped_class: type[Exception]) -> None:
    handler = create_handler(**{option: "drop"})

    for error_class in (MalformedMessageError, NewerSchemaVersionError, OversizedMessageError, DeserializationError):
        outcome = handler.after_decoding_failure(create_job(2), error_class("?"))
        assert (outcome == Done(is_dropped=True)) if error_class is dropped_class else isinstance(outcome, Park)


def test_dropped_event_is_not_reported_as_committed() -> None:
    """The release would look for its inbox record, and leave it parked."""
    handler = create_handler(**DROP_ALL)

    assert handler.after_handler_failure(create_job(2), ValueError(), NO_EFFECTS) == Done(is_dropped=True)
    assert handler.after_decoding_failure(create_job(2), TombstoneError("?")) == Done(is_dropped=True)


@new_and_retried
def test_event_is_not_dropped_if_it_has_an_effect_in_doubt_or_may_have_had_a_conflict(attempts: int) -> None:
    handler, job = create_handler(**DROP_ALL), create_job(attempts)
    with_effect: Any = SimpleNamespace(read=lambda _: ["charge"])

    in_doubt = handler.after_handler_failure(job, ValueError(), with_effect)
    ended = handler.after_handler_failure(job, HandlerEndedTransactionError("?"), NO_EFFECTS)
    delayed = handler.after_handler_failure(job, RetryLaterError("?", seconds=1), NO_EFFECTS)

    assert summarize(in_doubt) == summarize(ended) == summarize(delayed) == ("RETRY", attempts + 1, True)


@pytest.mark.parametrize(
    ("read_error", "is_dropped"),
    [
        pytest.param(OperationalError("SELECT", None, Exception(1142, "denied")), True, id="table denied"),
        pytest.param(OperationalError(None, None, Exception(1045, "denied")), False, id="login denied"),
        pytest.param(OperationalError("SELECT", None, Exception(2013, "lost")), False, id="connection lost"),
        pytest.param(RuntimeError(), False, id="connection hook"),
    ],
)
def test_event_whose_effects_cannot_be_read_is_dropped_only_if_the_user_has_no_access_to_them(
    read_error: Exception, is_dropped: bool
) -> None:
    def read(_: object) -> None:
        raise read_error

    outcome = create_handler(**DROP_ALL).after_handler_failure(create_job(), ValueError(), SimpleNamespace(read=read))

    assert isinstance(outcome, Done if is_dropped else Park)


@pytest.mark.parametrize(
    ("error", "atomic", "state", "may_be_outage"),
    [
        (ValueError(), True, "RETRY", False),
        (ValueError(), False, "RETRY", True),
        (DatabaseUnavailableError("?"), True, "RETRY", True),
        (UncommittedWritesError("?"), True, "RETRY", False),
        (UncommittedWritesError("?"), False, "DEAD", False),
        (KeyError(), False, "DEAD", False),
    ],
)
def test_outage_excuses_only_a_failure_that_it_can_have_caused_and_that_may_be_retried(
    error: Exception, atomic: bool, state: str, may_be_outage: bool
) -> None:
    handler = create_handler(on_error={KeyError: "dead_letter"})

    outcome = handler.after_handler_failure(create_job(2, atomic=atomic), error, NO_EFFECTS)

    assert summarize(outcome) == (state, 3, True)
    assert (outcome.during_outage is not None) == may_be_outage


@pytest.mark.parametrize("seconds_early", [0, 100], ids=["regular retry", "early try"])
def test_error_that_forbids_a_retry_makes_a_dead_letter(seconds_early: float) -> None:
    handler, job = create_handler(), create_job(2, seconds_early=seconds_early)

    partly_committed = handler.after_partial_commit(job, PartialCommitError("?"))
    refused = handler.after_handler_failure(job, EffectRefusedError("?"), NO_EFFECTS)

    assert (summarize(partly_committed), summarize(refused)) == (("DEAD", 3, True), ("DEAD", 3, False))
    assert partly_committed.failure.cause == "partial-commit"


@pytest.mark.parametrize("keep_order", [True, False])
def test_failed_early_try_keeps_its_attempts_its_delay_and_its_place_in_the_key(keep_order: bool) -> None:
    handler = create_handler(keep_order=keep_order)

    outcome = handler.after_handler_failure(create_job(3, seconds_early=100), ValueError(), NO_EFFECTS)

    assert summarize(outcome) == ("RETRY", 3, keep_order)
    assert outcome.failure.delay == 100


def test_failed_early_try_waits_as_long_as_its_error_requests() -> None:
    error = RetryLaterError("?", seconds=500)

    outcome = create_handler().after_handler_failure(create_job(3, seconds_early=100), error, NO_EFFECTS)

    assert (outcome.failure.delay, outcome.failure.min_delay) == (500, 500)


def test_refused_call_holds_its_key_while_it_is_retried() -> None:
    handler = create_handler(on_error={EffectRefusedError: "retry"})

    outcome = handler.after_handler_failure(create_job(), EffectRefusedError("?"), NO_EFFECTS)

    assert summarize(outcome) == ("RETRY", 1, True)

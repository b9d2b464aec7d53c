"""How claimed and checked events run, and what the parking worker has to store for them."""

import pytest

from pillarbox.consumer.jobs import Mode
from pillarbox.consumer.outcomes import Crashed, Finished, Park, Postpone, Succeeded
from pillarbox.consumer.scheduling.pending_work import TURN_SECONDS
from pillarbox.consumer.scheduling.quick_handlers import CLAIM_AFTER_SECONDS, CheckRound
from pillarbox.inbox.checks import CheckResult
from pillarbox.inbox.claims import ClaimedHold, ParkedEvent
from tests.unit.consumer.test_work_queue import DEAD_LETTER, QueueHarness


def claim(harness: QueueHarness, *event_ids: str, attempts: int = 0, crashes: int = 0) -> None:
    state, now = "RETRY" if attempts else "HELD", harness.clock.monotonic()
    events = [ParkedEvent(event_id, "orders", "", "k", {}, b"", state, attempts, 0.0, False) for event_id in event_ids]
    hold = ClaimedHold(len(harness.work.claims), crashes, events)
    harness.work.add_claimed([hold], lambda _: Mode(harness.atomic), now, now)


def begin_checks(harness: QueueHarness) -> CheckRound:
    return harness.work.begin_checks(harness.clock.monotonic(), may_start=True)


@pytest.fixture
def checked() -> QueueHarness:
    """A queue with one event that may run without a transaction or a claim, because its partition is leased."""
    harness = QueueHarness(atomic=False)
    harness.work.quick_handlers.is_leased = lambda _: True
    harness.put("a")
    checks = begin_checks(harness)
    ((event_id, _),) = checks.to_check
    harness.work.complete_checks(checks, {event_id: CheckResult.NEW}, harness.clock.monotonic())
    return harness


@pytest.mark.parametrize(("attempts", "crashes", "batch_size"), [(0, 0, 2), (1, 0, 1), (0, 1, 1)])
def test_parked_event_shares_no_transaction_after_a_failure_or_crash(
    attempts: int, crashes: int, batch_size: int
) -> None:
    harness = QueueHarness(batch=10)
    for event_id in "ab":
        claim(harness, event_id, attempts=attempts, crashes=crashes)
    assert len(harness.take()) == batch_size


def test_failure_ends_a_claim_without_running_or_acknowledging_its_other_events() -> None:
    harness = QueueHarness()
    claim(harness, "a", "b")
    harness.settle(DEAD_LETTER)
    harness.store_writes()
    assert (harness.take(), harness.finished(), harness.work.claims) == ([], [], {})


def test_claim_starts_no_further_event_after_its_turn() -> None:
    harness = QueueHarness()
    harness.clock.advance(100)
    claim(harness, "a", "b", "c")
    harness.settle(Finished())
    harness.clock.advance(2 * TURN_SECONDS)
    harness.settle(Finished())
    (release,) = harness.list_writes()
    assert (release.job.parked.event_id, harness.take()) == ("b", [])


def test_claim_of_a_crashed_handler_is_neither_renewed_nor_released() -> None:
    harness = QueueHarness()
    claim(harness, "a", "b")
    harness.settle(Crashed())
    assert (harness.work.claims, harness.list_writes(), harness.take()) == ({}, [], [])


def test_next_event_of_a_claim_is_checked_before_it_runs_without_a_transaction() -> None:
    harness = QueueHarness(atomic=False)
    claim(harness, "a", "b")
    harness.settle(Succeeded())
    assert [job.parked.event_id for _, job in begin_checks(harness).to_check] == ["b"]


def test_message_that_was_acknowledged_with_its_claim_is_not_acknowledged_again() -> None:
    harness = QueueHarness(atomic=False)
    harness.put("a")
    harness.store_writes()
    harness.settle(Succeeded())
    harness.store_writes()
    assert harness.finished() == [0]


def test_second_failure_of_a_key_in_one_batch_is_parked_with_its_error() -> None:
    harness = QueueHarness(batch=2)
    harness.put("a", "a")
    harness.queue.settle([(job, DEAD_LETTER) for job in harness.take()])
    (write,) = harness.list_writes()
    assert [job.failure for job in write.later_jobs] == [DEAD_LETTER.failure]


def test_write_that_is_repeated_after_an_outage_still_parks_the_rest_of_its_key() -> None:
    harness = QueueHarness()
    harness.put("a", "a", "a")
    harness.settle(DEAD_LETTER)
    harness.list_writes()
    harness.store_writes()
    assert harness.finished() == [0, 1, 2]


def test_one_write_parks_no_more_of_a_held_key_than_the_backlog_limit() -> None:
    harness = QueueHarness()
    harness.work.capacity.max_backlog = 3
    harness.put(*"aaaaaa")
    harness.settle(Park())
    harness.store_writes()
    assert harness.finished() == [0, 1, 2]


def test_postponed_event_runs_again_when_it_is_due() -> None:
    harness = QueueHarness()
    harness.put("a")
    harness.settle(Postpone(60.0))
    harness.clock.advance(60)
    harness.settle(Finished())
    assert harness.finished() == [0]


def test_process_does_not_claim_the_hold_of_an_event_that_it_runs_without_a_claim(checked: QueueHarness) -> None:
    (job,) = checked.take()
    checked.clock.advance(2 * CLAIM_AFTER_SECONDS)
    checked.put()
    (write,) = checked.list_writes()
    assert checked.work.relies_on_lease()
    checked.work.complete(write, claim=None, now=checked.clock.monotonic())
    assert checked.work.list_busy_hashes() == {job.key_hash}


def test_handler_that_succeeded_does_not_run_again_if_its_record_cannot_be_written(checked: QueueHarness) -> None:
    checked.settle(Succeeded())
    checked.work.abandon_checks(begin_checks(checked), checked.clock.monotonic(), is_outage=False)
    assert checked.work.relies_on_lease()
    assert checked.finished() == []
    checked.store_writes()
    (release,) = checked.list_writes()
    assert isinstance(release.outcome, Succeeded)
    assert checked.take() == []


@pytest.mark.parametrize(("is_outage", "claims", "checks"), [(True, 0, 1), (False, 1, 0)])
def test_failed_check_is_repeated_after_an_outage_and_otherwise_replaced_by_a_claim(
    is_outage: bool, claims: int, checks: int
) -> None:
    harness = QueueHarness(atomic=False)
    harness.work.quick_handlers.is_leased = lambda _: True
    harness.put("a")
    harness.work.abandon_checks(begin_checks(harness), harness.clock.monotonic(), is_outage=is_outage)
    assert (len(harness.list_writes()), len(begin_checks(harness).to_check)) == (claims, checks)

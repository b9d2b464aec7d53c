"""What the parking worker stores, and that no job continues before its write is committed."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, delete, insert, select, text, update
from sqlalchemy.exc import OperationalError

from pillarbox import FailurePolicy, Received
from pillarbox.core.consumer.handlers.decoding import FailedEvent
from pillarbox.core.consumer.handlers.registry import make_dead_letter_callback, make_handler
from pillarbox.core.consumer.handlers.signatures import HandlerKind
from pillarbox.core.consumer.parking.dead_letter_callback import NoConnectionError
from pillarbox.core.consumer.parking.poison_detection import CRASHES_BEFORE_DEAD_LETTER
from pillarbox.core.consumer.scheduling.jobs import Done, NeedsRecord, Park
from pillarbox.core.consumer.scheduling.workflow import SUCCESSOR_SECONDS
from pillarbox.core.consumer.transactions import own_statements
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import parking
from pillarbox.core.inbox.sql.claims import Release
from pillarbox.core.inbox.sql.holds import lock_holds
from pillarbox.core.inbox.sql.parking import NewEvent, hash_event_id, hash_key
from pillarbox.core.inbox.sql.records import insert_records, start_records
from pillarbox.db.schema import inbox_erasure, inbox_event, inbox_hold, inbox_parked
from pillarbox.support import faultpoints
from tests.support.consumer.holds import Key
from tests.support.consumer.parking_harness import ParkingHarness
from tests.support.consumer.shared_database import shared_database
from tests.support.deadlines import FOREVER

RETRY, DEAD = Failure("broken", 1, delay=600), Failure("broken", 1, delay=None)
CreateProcess = Callable[..., ParkingHarness]


def create_lock_conflict() -> Exception:
    driver_error = sqlite3.OperationalError("database is locked")
    driver_error.sqlite_errorcode = sqlite3.SQLITE_BUSY
    return OperationalError("UPDATE", None, driver_error)


ERRORS: dict[str, Callable[[], Exception]] = {
    "outage": ConnectionResetError,
    "rejection": sqlite3.DataError,
    "lock": create_lock_conflict,
    "bug": TypeError,
}
each_error = pytest.mark.parametrize("create_error", ERRORS.values(), ids=ERRORS)
each_point = pytest.mark.parametrize("point", ["error_before_commit", "error_after_commit"])
with_row_locks = pytest.mark.parametrize("database", ["postgres"], indirect=True)


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, getattr(request, "param", "sqlite"), tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def create_process(database: Engine) -> Iterator[CreateProcess]:
    with database.begin() as connection:
        for table in (inbox_hold, inbox_parked, inbox_event, inbox_erasure):
            connection.execute(delete(table))

    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(ParkingHarness(database, **options)))


def new_events(*event_ids: str, failure: Failure | None = None) -> list[NewEvent]:
    return [
        NewEvent(hash_key("orders", event_id[0]), event_id, "orders", "", event_id[0], {"id": event_id}, b"", failure)
        for event_id in event_ids
    ]


def claim_parked(process: ParkingHarness, *event_ids: str) -> None:
    """Park events as another process would, and let this process claim them."""
    process.write(parking.park, new_events(*event_ids))
    make_holds_due(process)
    process.work_later()


def make_holds_due(process: ParkingHarness) -> None:
    with process.engine.begin() as connection:
        connection.execute(update(inbox_hold).values(due_at=datetime(2020, 1, 1, tzinfo=UTC)))


def take_over(process: ParkingHarness, key: str) -> None:
    with process.engine.begin() as connection:
        replace(process.claimant, token="other").claim(connection, [hash_key("orders", key)], lambda _: 0.0, 10)


def read_delay(hold: Any) -> int:
    return round((hold.due_at - hold.scheduled_at) / timedelta(seconds=1))


# Parking


@each_error
@each_point
def test_failed_event_and_its_successors_are_acknowledged_only_after_a_confirmed_commit(
    create_process: CreateProcess, point: str, create_error: Callable[[], Exception]
) -> None:
    process = create_process()
    process.receive("a1", "a2", "a3")
    process.end("a1", Park(RETRY))

    setattr(process.inbox, point, create_error())
    process.work()
    assert (process.acknowledged(), process.start()) == ([], [])

    process.work_later()
    assert process.acknowledged() == ["a1", "a2", "a3"]
    assert process.parked() == ["a1 RETRY 1", "a2 HELD 0", "a3 HELD 0"]


@pytest.mark.parametrize("rejected", ["a1", "b1", "c1", "b2"])
def test_event_that_the_database_rejects_blocks_only_its_own_key(
    create_process: CreateProcess, database: Engine, request: pytest.FixtureRequest, rejected: str
) -> None:
    def execute(sql: str) -> None:
        with database.begin() as connection:
            connection.execute(text(sql))

    process, event_ids = create_process(), ["a1", "b1", "b2", "c1"]
    process.receive(*event_ids)
    for event_id in process.start():
        process.end(event_id, Park(RETRY))
    execute(f"""
        CREATE TRIGGER reject BEFORE INSERT ON pillarbox_inbox_parked WHEN NEW.event_id = '{rejected}'
        BEGIN SELECT RAISE(ABORT, 'rejected'); END
    """)
    request.addfinalizer(lambda: execute("DROP TRIGGER IF EXISTS reject"))

    for _ in range(3):
        process.work_later()
        assert process.acknowledged() == [event_id for event_id in event_ids if event_id[0] != rejected[0]]
        assert "rejected" in process.queue.snapshot().errors[0]

    execute("DROP TRIGGER reject")
    process.work_later()
    assert process.acknowledged() == event_ids
    assert process.parked() == ["a1 RETRY 1", "b1 RETRY 1", "b2 HELD 0", "c1 RETRY 1"]


@pytest.mark.parametrize("database", ["mysql"], indirect=True)
def test_event_that_is_too_large_for_mysql_is_not_sent_with_the_other_writes(create_process: CreateProcess) -> None:
    """MySQL would close the connection, which looks like an outage and stops all keys."""
    process = create_process()
    claim_parked(process, "c1")
    process.receive("a1", "b1")
    process.start()
    for event_id in ("b1", "c1"):  # A release does not send its event again.
        process.running[event_id].size = 1 << 30

    for event_id in ("a1", "b1", "c1"):
        process.end(event_id, Park(RETRY))
    process.work()

    assert (process.acknowledged(), process.parked()) == (["a1"], ["a1 RETRY 1", "c1 RETRY 1"])


@with_row_locks
def test_large_event_is_parked_on_postgresql_before_the_later_events_of_its_key(create_process: CreateProcess) -> None:
    process = create_process()
    process.receive("a1", "a2")
    process.start()
    process.running["a1"].size = 1 << 30

    process.end("a1", Park(RETRY))
    process.work()

    assert (process.acknowledged(), process.parked()) == (["a1", "a2"], ["a1 RETRY 1", "a2 HELD 0"])


def test_failures_behind_the_first_event_of_a_batch_are_stored_with_their_events(create_process: CreateProcess) -> None:
    process = create_process()
    process.receive("a1", "a2", "a3", "a4", "b1")
    process.start()
    _, malformed, failed, _ = process.running["a1"].queue.jobs
    malformed.failure, failed.failure = DEAD._replace(holds_key=False), DEAD
    process.running["b1"].failure = DEAD

    process.end("a1", Park(RETRY))
    process.end("b1", Park())
    process.work()

    assert sorted(process.parked()) == ["a1 RETRY 1", "a2 DEAD 1", "a3 DEAD 1", "a4 HELD 0", "b1 DEAD 1"]
    hashes = {hash_key("orders", "a"), hash_event_id("a2"), hash_key("orders", "b")}
    assert {hold.key_hash for hold in process.holds()} == hashes


@pytest.mark.parametrize("is_parked", [False, True], ids=["new", "parked"])
@pytest.mark.parametrize(
    ("outage", "may_be_outage", "attempts"),
    [("during", True, 0), ("during", False, 1), ("before", True, 1), ("only a lock conflict", True, 1)],
)
def test_failure_uses_no_attempt_only_if_an_outage_may_have_caused_it(
    create_process: CreateProcess, is_parked: bool, outage: str, may_be_outage: bool, attempts: int
) -> None:
    process = create_process()
    if is_parked:
        claim_parked(process, "a1")
    else:
        process.receive("a1")
    if outage == "before":
        process.outage.record_failure(ConnectionResetError())
    process.clock.advance(1)

    process.start()
    if outage != "before":
        process.outage.record_failure(ConnectionResetError() if outage == "during" else create_lock_conflict())
    process.outage.record_success()
    process.end("a1", Park(RETRY, during_outage=RETRY._replace(attempts=0) if may_be_outage else None))
    process.work()

    assert process.parked() == [f"a1 RETRY {attempts}"]


def test_succeeded_handlers_are_stored_with_each_unfinished_event(
    create_process: CreateProcess, database: Engine
) -> None:
    process = create_process()
    with database.begin() as connection:
        parking.park(connection, "mail", new_events("a1"))
    claim_parked(process, "a1", "a2", "b1")
    process.receive("c1", "c2")

    for event_id in process.start():
        for job in process.running[event_id].queue.jobs:
            job.succeeded_handlers.add(f"sms-{job.event_id}")
        process.end(event_id, Park(RETRY))
    process.work()

    with database.connect() as connection:
        rows = connection.execute(select(inbox_parked)).all()
    stored = {(row.consumer, row.event_id): row.succeeded_handlers for row in rows}
    assert stored.pop(("mail", "a1")) is None
    assert stored == {("stock", event_id): f'["sms-{event_id}"]' for event_id in ("a1", "a2", "b1", "c1", "c2")}


def test_handler_that_succeeds_in_a_retry_is_added_to_the_stored_ones(
    create_process: CreateProcess, database: Engine
) -> None:
    process = create_process()
    process.write(parking.park, new_events("a1"))
    with database.begin() as connection:
        connection.execute(update(inbox_parked).values(succeeded_handlers='["email"]'))
    claim_parked(process, "a1")

    process.start()
    process.running["a1"].succeeded_handlers.update(["email", "sms"])
    process.end("a1", Park(RETRY))
    process.work()

    with database.connect() as connection:
        assert connection.scalar(select(inbox_parked.c.succeeded_handlers)) == '["email","sms"]'


def test_events_that_are_erased_while_they_are_being_stored_are_removed(
    create_process: CreateProcess, database: Engine
) -> None:
    def erase() -> None:
        rows = [{"event_id": event_id, "erased_at": datetime.now(UTC)} for event_id in ("a1", "b1", "c1", "c3")]
        with database.begin() as connection:
            connection.execute(insert(inbox_erasure), rows)

    process = create_process()
    claim_parked(process, "a1", "b1")
    process.receive("c1", "c2", "c3")
    for event_id in process.start():
        process.end(event_id, Park(DEAD))

    process.inbox.after_commit = erase
    process.work()

    assert process.parked() == ["c2 HELD 0"]


def test_backlog_without_room_stays_unacknowledged_but_failures_are_parked(create_process: CreateProcess) -> None:
    process = create_process(failures=FailurePolicy(max_parked=12))
    process.write(parking.park, new_events("a1", "b1") + new_events("c1", failure=DEAD))
    take_over(process, "a")
    take_over(process, "b")
    process.receive("a2", "a3", "b2", "c2")
    process.end("a2", Park())
    process.end("b2", Park(RETRY))
    process.end("c2", Park())

    process.work()

    assert process.acknowledged() == ["b2", "c2"]
    assert process.parked() == ["a1 HELD 0", "b1 HELD 0", "b2 RETRY 1", "c1 DEAD 1", "c2 HELD 0"]
    process.clock.advance(1)
    assert process.start() == ["a2"]


# Claims on new events


def test_new_event_starts_only_if_it_gets_its_claim(create_process: CreateProcess) -> None:
    process = create_process(atomic=False)
    process.write(parking.park, new_events("b0", failure=RETRY) + new_events("e1"))
    take_over(process, "e")
    process.write(insert_records, ["c1"])
    process.write(start_records, ["d1"])
    process.receive("a1", "b1", "c1", "d1", "e1", "f1")

    process.work()

    assert process.start() == ["a1", "f1"]
    assert process.acknowledged() == ["a1", "b1", "c1", "d1", "e1", "f1"]


@pytest.mark.parametrize("arrives_together", [True, False])
def test_only_one_copy_of_an_unordered_event_starts(create_process: CreateProcess, arrives_together: bool) -> None:
    process = create_process(atomic=False)
    process.receive("a1", is_ordered=False)
    if not arrives_together:
        process.work()
    process.receive("a1", is_ordered=False)

    process.inbox.error_after_commit = ConnectionResetError()
    process.work()
    process.work_later()

    assert (process.start(), process.acknowledged()) == (["a1"], ["a1", "a1"])


def test_event_that_arrives_from_two_sources_at_once_starts_once(create_process: CreateProcess) -> None:
    process = create_process(atomic=False)
    process.receive("a1")
    process.receive("a1", source="audit")

    process.work()

    assert (process.start(), process.acknowledged()) == (["a1"], ["a1", "a1"])
    assert [hold.source for hold in process.holds()] == ["orders"]


def test_event_that_is_parked_without_a_claim_is_not_claimed_for_its_copy_from_another_source(
    create_process: CreateProcess,
) -> None:
    process = create_process()
    process.receive("a1")
    process.end("a1", Park(DEAD))
    process.receive("a1", source="audit", claim_first=True)

    process.work()

    assert (process.start(), process.parked()) == ([], ["a1 DEAD 1"])
    assert [(hold.source, hold.due_at) for hold in process.holds()] == [("orders", None)]


@each_error
@each_point
@pytest.mark.parametrize("event_ids", [["a1"], ["a1", "b1"]], ids=["alone", "together"])
def test_claimed_event_starts_once_after_an_error(
    create_process: CreateProcess, event_ids: list[str], point: str, create_error: Callable[[], Exception]
) -> None:
    process = create_process(atomic=False)
    process.receive(*event_ids)

    setattr(process.inbox, point, create_error())
    process.work()
    process.work_later()

    assert process.start() == process.acknowledged() == event_ids


def test_claimed_event_starts_after_an_internal_error_that_follows_the_commit(create_process: CreateProcess) -> None:
    def fail(point: str) -> None:
        if point == "consumer.after-park":
            raise TypeError

    process = create_process(atomic=False)
    process.receive("a1")

    previous = faultpoints.attach(fail)
    try:
        process.work()
    finally:
        faultpoints.attach(previous)
    process.work_later()

    assert process.start() == ["a1"]


def test_claim_whose_response_was_lost_is_not_used_after_a_takeover(create_process: CreateProcess) -> None:
    process = create_process(atomic=False)
    process.receive("a1", "b1")
    process.inbox.error_after_commit = ConnectionResetError()
    process.work()

    take_over(process, "a")
    process.work_later()

    assert process.start() == ["b1"]


def test_new_event_does_not_use_the_claim_of_an_earlier_event_after_an_error(create_process: CreateProcess) -> None:
    """The process has not added that claim to its queue, because the response was lost."""
    process = create_process(atomic=False)
    process.write(parking.park, new_events("a1"), {"a1": process.claimant.lease_schedule})
    process.receive("a2")

    process.inbox.error_before_commit = ConnectionResetError()
    process.work()
    process.work_later()

    assert (process.start(), process.parked()) == ([], ["a1 HELD 0", "a2 HELD 0"])


def test_lease_of_a_new_claim_is_measured_from_before_its_transaction(create_process: CreateProcess) -> None:
    process = create_process(atomic=False)
    process.receive("a1")

    process.inbox.after_commit = lambda: process.clock.advance(5000)
    process.work()

    assert [claim.renewed_at for claim in process.workflow.claims.values()] == [0]


def test_claim_for_a_lost_partition_is_released_with_a_delay_for_the_new_owner(create_process: CreateProcess) -> None:
    process = create_process(atomic=False)
    process.workflow.quick_handlers.is_lost = lambda _: True
    process.receive("a1")

    process.work()
    process.work()

    (hold,) = process.holds()
    assert (hold.claim, read_delay(hold), process.parked()) == ("", SUCCESSOR_SECONDS, ["a1 HELD 0"])


# Claims on due holds


@pytest.mark.parametrize("failure", [RETRY, DEAD], ids=["retry", "dead"])
def test_hold_is_not_claimed_if_its_event_has_failed_in_another_process_since_the_search(
    create_process: CreateProcess, database: Engine, failure: Failure
) -> None:
    def fail_in_other_process() -> None:
        take_over(process, "a")
        release = Release(hash_key("orders", "a"), failed=("a1", failure))
        with database.begin() as connection:
            replace(process.claimant, token="other").release(connection, [release])

    process = create_process()
    process.inbox.before_write = fail_in_other_process

    claim_parked(process, "a1", "b1")

    assert process.start() == ["b1"]


def test_owner_of_an_expired_claim_gets_its_grace_period_again_after_an_outage(create_process: CreateProcess) -> None:
    process = create_process()
    grace_period = process.claimant.grace_period
    process.write(parking.park, new_events("a1"))
    take_over(process, "a")
    make_holds_due(process)
    process.work()

    process.clock.advance(grace_period / 2)
    process.outage.record_failure(ConnectionResetError())
    process.outage.record_success()
    process.clock.advance(grace_period / 2)
    process.work_later()
    assert process.start() == []

    process.clock.advance(grace_period / 2)
    process.work_later()
    assert process.start() == ["a1"]


def test_process_has_work_if_it_has_the_handler_that_an_event_waits_for(create_process: CreateProcess) -> None:
    def handle(event: Received[Any]) -> None: ...

    process = create_process()
    process.write(parking.park, new_events("a1", failure=RETRY._replace(missing_handler="paid")))
    process.context.handlers.add(make_handler("paid", handle, {}))

    assert process.inbox.read(process.claimer.has_work)


# Releases


@pytest.mark.parametrize(
    ("outcome", "parked", "recorded"),
    [
        pytest.param(Done(), ["a4 HELD 0"], ["a1"], id="lost commit"),
        pytest.param(Done(is_dropped=True), [], ["a1"], id="dropped"),
        pytest.param(NeedsRecord(), [], ["a1", "a4"], id="without a transaction"),
        pytest.param(Park(RETRY), ["a4 RETRY 1"], ["a1"], id="failed"),
        pytest.param(Park(), ["a4 HELD 0"], ["a1"], id="not started"),
    ],
)
def test_release_stores_the_earlier_events_of_the_claim_with_each_outcome_of_its_last_event(
    create_process: CreateProcess, outcome: Any, parked: list[str], recorded: list[str]
) -> None:
    process = create_process()
    claim_parked(process, "a1", "a2", "a3", "a4")
    process.write(insert_records, ["a1"])

    process.end("a1", Done())
    process.end("a2", Done(is_dropped=True))
    process.end("a3", Done())  # A failover has lost its commit.
    process.end("a4", outcome)
    process.work()

    assert (process.parked(), process.recorded()) == (["a3 HELD 0", *parked], recorded)
    assert not any(hold.claim for hold in process.holds())


def test_one_round_stores_a_release_together_with_new_events(create_process: CreateProcess) -> None:
    process = create_process()
    claim_parked(process, "a1")
    process.receive("b1", "b2")
    process.end("a1", Park(RETRY))
    process.end("b1", Park(RETRY))

    process.work()

    assert process.acknowledged() == ["b1", "b2"]
    assert process.parked() == ["a1 RETRY 1", "b1 RETRY 1", "b2 HELD 0"]


@each_error
@each_point
def test_key_continues_only_after_a_confirmed_release(
    create_process: CreateProcess, point: str, create_error: Callable[[], Exception]
) -> None:
    process = create_process(atomic=False)
    process.receive("a1", "a2")
    process.work()
    process.end("a1", NeedsRecord())

    setattr(process.inbox, point, create_error())
    process.work()
    assert process.workflow.has_unstored_results()

    process.work_later()
    assert (process.recorded(), process.parked(), process.start()) == (["a1"], [], [])
    process.work()
    assert process.start() == ["a2"]


# Screening and records of quick handlers


@each_error
def test_quick_handlers_are_acknowledged_only_with_their_records(
    create_process: CreateProcess, create_error: Callable[[], Exception]
) -> None:
    process = create_process(atomic=False, has_leases=True)
    process.receive("a1", "a2", "b1")
    process.work()
    process.end("a1", NeedsRecord())
    process.end("b1", NeedsRecord())

    process.inbox.error_before_commit = create_error()
    process.work()
    assert (process.acknowledged(), process.start()) == ([], [])

    for _ in range(2):
        process.work_later()
    assert process.acknowledged() == process.recorded() == ["a1", "b1"]
    assert process.start() == ["a2"]


def test_check_finds_the_hold_or_the_record_of_each_event(create_process: CreateProcess) -> None:
    process = create_process(atomic=False, has_leases=True)
    process.write(parking.park, new_events("b0", failure=DEAD))
    process.write(insert_records, ["c1"])
    process.receive("a1", "b1", "c1", "d1")

    process.work()

    assert (process.start(), process.acknowledged(), process.recorded()) == (["a1", "d1"], ["c1"], ["c1"])


# Shutdown


def test_shutdown_stores_a_write_that_waits_for_its_backoff(create_process: CreateProcess) -> None:
    process = create_process(atomic=False)
    claim_parked(process, "a1")
    process.end("a1", NeedsRecord())
    process.inbox.error_before_commit = sqlite3.DataError()
    process.work()

    process.stop()

    assert (process.recorded(), process.holds()) == (["a1"], [])


def test_shutdown_stores_the_result_of_a_quick_handler_even_if_it_was_being_claimed(
    create_process: CreateProcess,
) -> None:
    process = create_process(atomic=False, has_leases=True)
    process.receive("a1", "b1")
    process.work()
    process.end("a1", NeedsRecord())
    process.workflow.claim_long_handlers(now=60)
    process.end("b1", NeedsRecord())

    process.stop()

    assert process.acknowledged() == process.recorded() == ["a1", "b1"]
    assert process.holds() == []


@with_row_locks
def test_shutdown_releases_each_claim_with_its_finished_events_and_delays_only_the_running_key(
    create_process: CreateProcess,
) -> None:
    process = create_process()
    claim_parked(process, "a1", "a2", "b1", "b2", "b3")
    process.write(insert_records, ["a1", "b1"])
    process.end("a1", Done())
    process.end("b1", Done())
    process.start()
    process.end("b2", Done())  # A failover has lost its commit.

    process.stop()

    assert process.parked() == ["a2 HELD 0", "b2 HELD 0", "b3 HELD 0"]
    holds = {hold.key_hash: (hold.claim, read_delay(hold)) for hold in process.holds()}
    assert holds == {hash_key("orders", "a"): ("", 3600), hash_key("orders", "b"): ("", 0)}


# Locked holds


@with_row_locks
def test_locked_holds_delay_only_their_own_keys_and_no_inbox_record(
    create_process: CreateProcess, database: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(own_statements, "LOCK_WAIT_SECONDS", FOREVER)
    process = create_process()
    claim_parked(process, "a1", "b1", "c1", "d1", "e1")
    process.write(parking.park, new_events("f1", failure=DEAD))
    process.receive("f2", "g1")
    outcomes = {"a1": NeedsRecord(), "b1": NeedsRecord(), "c1": Done(), "d1": Park(DEAD), "e1": NeedsRecord()}
    for event_id, outcome in {**outcomes, "f2": Park(), "g1": Park(DEAD)}.items():
        process.end(event_id, outcome)

    with database.begin() as frozen:
        lock_holds(frozen, "stock", [hash_key("orders", key) for key in "abcdf"])
        process.work()
    assert (process.recorded(), process.acknowledged()) == (["a1", "b1", "e1"], ["g1"])

    process.work_later()
    assert process.acknowledged() == ["f2", "g1"]
    assert process.parked() == ["c1 HELD 0", "d1 DEAD 1", "f1 DEAD 1", "f2 HELD 0", "g1 DEAD 1"]


@with_row_locks
def test_shutdown_waits_for_a_locked_hold_to_store_a_failure(
    create_process: CreateProcess, database: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(own_statements, "LOCK_WAIT_SECONDS", FOREVER)
    process = create_process()
    claim_parked(process, "a1")
    process.end("a1", Park(DEAD))

    Key(database).overlap(
        lambda connection: lock_holds(connection, "stock", [hash_key("orders", "a")]), lambda _: process.stop()
    )

    assert process.parked() == ["a1 DEAD 1"]


# The dead-letter callback


def report_dead_letters(process: ParkingHarness) -> list[str]:
    """Register a callback, and return the list to which it adds each event's ID."""
    reported = list[str]()

    def report(event: FailedEvent) -> None:
        reported.append(event.id)

    process.context.handlers.dead_letter_callback = make_dead_letter_callback(report, {}, HandlerKind())
    return reported


def test_callback_gets_each_dead_letter_that_a_round_has_stored(create_process: CreateProcess) -> None:
    process = create_process()
    reported = report_dead_letters(process)
    claim_parked(process, "a1", "b1", "c1")
    process.receive("d1", "d2", "d3", "e1", "f1", "g1", "h1")
    process.start()
    for job in (*process.running["d1"].queue.jobs[1:], process.running["h1"]):
        job.failure = DEAD
    take_over(process, "c")
    process.write(insert_records, ["f1"])

    outcomes = {"a1": RETRY, "b1": DEAD, "c1": DEAD, "d1": RETRY, "e1": DEAD, "f1": DEAD, "g1": RETRY, "h1": None}
    for event_id, failure in outcomes.items():
        process.end(event_id, Park(failure))
    process.work()

    assert sorted(reported) == ["b1", "d2", "d3", "e1", "h1"]
    assert process.acknowledged() == ["d1", "d2", "d3", "e1", "f1", "g1", "h1"]


@pytest.mark.parametrize("error", [NoConnectionError(), ConnectionResetError()], ids=["no connection", "outage"])
def test_dead_letter_waits_until_its_callback_can_commit(create_process: CreateProcess, error: Exception) -> None:
    process = create_process()
    report_dead_letters(process)
    process.receive("a1")
    process.end("a1", Park(DEAD))

    process.callback_inbox.error_before_commit = error
    process.work()
    assert (process.acknowledged(), process.parked()) == ([], [])

    process.work_later()
    assert (process.acknowledged(), process.parked()) == (["a1"], ["a1 DEAD 1"])


@with_row_locks
def test_dead_letter_waits_after_a_lock_conflict_at_the_commit_of_its_callback(create_process: CreateProcess) -> None:
    process = create_process()
    report_dead_letters(process)
    process.receive("a1")
    process.end("a1", Park(DEAD))

    process.callback_inbox.error_before_commit = create_lock_conflict()
    process.work()

    assert (process.acknowledged(), process.parked()) == ([], [])


def test_dead_letter_is_stored_without_a_callback_whose_commit_is_rejected(create_process: CreateProcess) -> None:
    process = create_process()
    reported = report_dead_letters(process)
    process.receive("a1")
    process.end("a1", Park(DEAD))

    process.callback_inbox.error_before_commit = sqlite3.IntegrityError()
    process.work()

    assert (reported, process.acknowledged(), process.parked()) == (["a1"], ["a1"], ["a1 DEAD 1"])


def test_callback_is_tried_three_times_if_it_keeps_meeting_lock_conflicts(create_process: CreateProcess) -> None:
    process, calls = create_process(), list[str]()

    def report(event: FailedEvent) -> None:
        calls.append(event.id)
        raise create_lock_conflict()

    process.context.handlers.dead_letter_callback = make_dead_letter_callback(report, {}, HandlerKind())
    process.receive("a1")
    process.end("a1", Park(DEAD))

    for _ in range(3):
        assert process.acknowledged() == []
        process.work_later()

    assert (len(calls), process.acknowledged(), process.parked()) == (3, ["a1"], ["a1 DEAD 1"])


@pytest.mark.parametrize(("extra_crashes", "expected"), [(0, ["a1"]), (1, [])])
def test_callback_is_skipped_after_it_has_crashed_a_process(
    create_process: CreateProcess, extra_crashes: int, expected: list[str]
) -> None:
    process = create_process()
    reported = report_dead_letters(process)
    claim_parked(process, "a1")
    (claim,) = process.workflow.claims.values()
    claim.crashes = CRASHES_BEFORE_DEAD_LETTER + extra_crashes

    process.end("a1", Park(DEAD))
    process.work()

    assert (reported, process.parked()) == (expected, ["a1 DEAD 1"])

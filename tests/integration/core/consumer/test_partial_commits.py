"""A handler ends its transaction where no guard can see it. The two steps of the inbox record reveal that."""

import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.event import listens_for
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from pillarbox import Inbox, PillarboxError, Received
from pillarbox.core.inbox.once import OnceHandler
from pillarbox.core.inbox.sql.screening import ScreeningResult, record_and_screen
from pillarbox.core.retention.sql.inbox_selection import read_page
from pillarbox.ops.sql import inbox as inbox_queries
from pillarbox_lab.conformance.consumer_harness import WAIT, Thing, write_effect
from services.access import unique
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

on_each_dialect = pytest.mark.parametrize(
    "driver", ["sqlite+pysqlite", "postgres+psycopg", "mysql+pymysql"], indirect=True
)

TRANSFER = """CREATE PROCEDURE transfer(fails BOOL) BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;
    START TRANSACTION;
    IF fails THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'try again'; END IF;
    COMMIT;
END"""


@pytest.fixture(scope="module", autouse=True)
def _procedure(database: Engine) -> None:
    if database.name == "mysql":
        with database.begin() as connection:
            connection.exec_driver_sql(TRANSFER)


def transfer(session: Session, event_id: str, *, fails: bool) -> None:
    """Write, commit in a stored procedure or through the driver, and write again unless that step fails."""
    write_effect(session, event_id, "before")
    connection = session.connection()
    if connection.dialect.name == "mysql":
        connection.exec_driver_sql(f"CALL transfer({fails})")
    else:
        connection.connection.commit()
        connection.connection.cursor().execute("DELETE FROM conformance_only_once")
        if fails:
            raise TimeoutError("try again")
    write_effect(session, event_id, "after")


def fail_once() -> Callable[[Session, Received[Thing]], None]:
    failures = iter([True])
    return lambda session, event: transfer(session, event.id, fails=next(failures, False))


def leave_unfinished(database: Engine, consumer: str, event_id: str) -> None:
    with database.begin() as connection:
        sql = text("INSERT INTO pillarbox_inbox_event (consumer, event_id) VALUES (:consumer, :id)")
        connection.execute(sql, {"consumer": consumer, "id": event_id})


@pytest.mark.matrix("once")
def test_partial_commit_becomes_a_dead_letter_that_a_replay_runs_again(service: Service) -> None:
    harness = service.harness
    consumer = service.consume(service.consumer(fail_once(), database=service.engine, on_error={Exception: "drop"}))
    (dead,) = harness.dead_letters(consumer)
    assert re.search(r"PB-054.*partly applied.*try again", dead.error)
    assert "in transfer" in dead.traceback
    assert (dead.attempts, harness.notes(), harness.inbox_count(consumer)) == (1, ["before"], 0)

    harness.act(consumer, "replay", dead.event_id)
    service.consume(consumer, 0)
    assert (harness.notes(), harness.inbox_count(consumer)) == (["before", "before", "after"], 1)
    assert not harness.parked(consumer)


@on_each_dialect
def test_event_is_not_dropped_if_the_check_for_a_partial_commit_fails(service: Service) -> None:
    failing_threads = set[int]()

    @listens_for(service.engine, "begin")
    def fail_after_the_handler(_connection: object) -> None:
        if threading.get_ident() in failing_threads:
            failing_threads.clear()
            raise OperationalError("BEGIN", None, OSError("connection reset"))

    def work(session: Session, event: Received[Thing]) -> None:
        try:
            transfer(session, event.id, fails=True)
        finally:
            failing_threads.add(threading.get_ident())

    consumer = service.consume(service.consumer(work, on_error={Exception: "drop"}))
    (dead,) = service.harness.dead_letters(consumer)
    assert (dead.cause, service.harness.notes(), failing_threads) == ("partial-commit", ["before"], set())


@pytest.mark.parametrize("batched", [True, False], ids=["on_batch", "shared transaction"])
def test_partial_commit_in_a_batch_loses_and_repeats_no_event(service: Service, batched: bool) -> None:
    harness = service.harness
    consumer = service.consumer(fail_once(), batched=batched, database=service.engine, batch=50, workers=1)
    harness.send(*[harness.message(n, key=f"k{n % 10}") for n in range(50)])
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 50)
    assert (len(harness.parked(consumer)), harness.notes(), harness.inbox_count(consumer)) == (50, ["before"], 0)
    assert {dead.cause for dead in harness.dead_letters(consumer)} == {"partial-commit"}


def test_one_events_commit_and_anothers_rollback_do_not_lose_the_event_between_them(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id, str(event.payload.n))
        if event.payload.n == 0:
            session.connection().connection.commit()
        elif event.payload.n == 2:
            session.connection().connection.rollback()

    consumer = service.consume(service.consumer(work, batch=3, workers=1), 3)
    assert (service.harness.notes(), consumer.stats.applied, consumer.stats.dead) == (["0"], 0, 3)


def test_rollback_through_the_driver_fails_the_attempt(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id, "before")
        if event.attempt == 1:
            session.connection().connection.rollback()
        write_effect(session, event.id, "after")

    consumer = service.consume(service.consumer(work))
    assert (service.harness.notes(), consumer.stats.retried, consumer.stats.applied) == (["before", "after"], 1, 1)


def test_error_that_is_swallowed_on_a_raw_cursor_loses_no_write(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id, "written")
        if event.attempt == 1:
            with suppress(Exception):
                session.connection().connection.cursor().execute("SELECT * FROM no_such_table")

    consumer = service.consume(service.consumer(work))
    assert (service.harness.notes(), consumer.stats.applied) == (["written"], 1)


KILLED_AFTER_A_COMMIT = """
import os, signal, sys
from sqlalchemy.orm import Session
from pillarbox import Consumer, Received
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.testing.delivery import deliver
from pillarbox_lab.conformance.consumer_harness import make_message, write_effect

url, name, event_id = sys.argv[1:]
consumer = Consumer(name, database=url, broker="database", sources=["things"])

@consumer.on("thing.happened")
def handle(event: Received, session: Session):
    write_effect(session, event.id, "before")
    session.connection().connection.commit()
    os.kill(os.getpid(), signal.SIGKILL)

deliver(runtime_of(consumer), [make_message("things", event_id=event_id)])
"""


@pytest.mark.matrix("once")
@on_each_dialect
def test_partial_commit_is_detected_after_the_process_was_killed(service: Service, database: Engine) -> None:
    harness = service.harness
    consumer, message = harness.recording_consumer(), harness.message()
    arguments = [database.url.render_as_string(hide_password=False), consumer.name, message.event_id]
    assert subprocess.call([sys.executable, "-c", KILLED_AFTER_A_COMMIT, *arguments], timeout=WAIT) == -signal.SIGKILL
    harness.send(message, harness.message(2))
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 2)
    assert [(row.state, row.cause) for row in harness.parked(consumer)] == [("DEAD", "partial-commit"), ("HELD", None)]
    assert harness.notes() == ["before"]


@on_each_dialect
@pytest.mark.parametrize(("action", "atomic"), [("discard", True), ("erase", False)])
def test_no_handler_runs_for_an_unfinished_record_until_an_operator_resolves_it(
    service: Service, database: Engine, action: Any, atomic: bool
) -> None:
    harness, calls = service.harness, list[object]()
    consumer, message = harness.consumer(), harness.message()
    consumer.on("thing.happened", atomic=atomic)(lambda event: calls.append(event))
    leave_unfinished(database, consumer.name, message.event_id)
    harness.send(message)
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 1)
        assert [dead.cause for dead in harness.dead_letters(consumer)] == ["partial-commit"]
        harness.act(consumer, action, message.event_id)
        harness.send(message)
        harness.wait_until_finished(running, consumer, 2)
    assert (calls, harness.parked(consumer), harness.inbox_count(consumer)) == ([], [], 1)


@on_each_dialect
def test_replay_runs_a_partly_committed_event_whose_handler_has_finished_later(service: Service) -> None:
    """A redelivery can make the dead letter while the handler still runs. The operator then undoes its writes."""
    harness = service.harness
    consumer = service.consume(service.consumer(fail_once()))
    with harness.database.begin() as connection:
        connection.exec_driver_sql("UPDATE pillarbox_inbox_event SET applied_at = CURRENT_TIMESTAMP")
        connection.exec_driver_sql("DELETE FROM conformance_effect")
    harness.act(consumer, "replay", harness.dead_letters(consumer)[0].event_id)
    service.consume(consumer, 0)
    assert harness.notes() == ["before", "after"]


@on_each_dialect
def test_replay_reports_a_partial_commit_that_the_dead_letter_did_not_mention(service: Service) -> None:
    """For example, the last attempt lost its connection, so the consumer could not look for the record."""
    harness = service.harness
    consumer = service.consume(service.consumer(lambda session, event: 1 / 0))
    (dead,) = harness.dead_letters(consumer)
    leave_unfinished(harness.database, consumer.name, dead.event_id)
    harness.act(consumer, "replay", dead.event_id)
    service.consume(consumer, 0)
    assert [dead.cause for dead in harness.dead_letters(consumer)] == ["partial-commit"]


@on_each_dialect
@pytest.mark.matrix("each_case_and_database")
def test_unfinished_record_is_neither_counted_as_applied_nor_pruned(database: Engine) -> None:
    name = unique("stock")
    leave_unfinished(database, name, "e-1")
    with database.begin() as connection:
        assert inbox_queries.read_applied_times(connection, "e-1", [name]) == {}
        assert not inbox_queries.find_received(connection, name, ["e-1"])
        assert record_and_screen(connection, name, [], {"e-1": 7}, 1) == {"e-1": ScreeningResult.HELD}
        assert Inbox(name).once(connection, "e-2")
        assert read_page(connection, name, " ", keep=-60).expired == ["e-2"]
        with pytest.raises(PillarboxError, match="PB-054"):
            Inbox(name).once(connection, "e-1")
        with pytest.raises(PillarboxError, match="PB-054"):
            Inbox(name).once_each(connection, ["e-1", "e-2"])


@on_each_dialect
@pytest.mark.matrix("each_case_and_database")
@pytest.mark.parametrize(
    ("statement", "task_id", "notes"),
    [("DELETE", "t-1", ["before", "before", "after"]), ("UPDATE", "\\' OR ''='é", ["before"])],
    ids=["run again", "mark as applied"],
)
def test_once_refuses_a_partly_committed_task_until_its_printed_sql_has_run(
    service: Service, statement: str, task_id: str, notes: list[str]
) -> None:
    handler = OnceHandler(Inbox(unique("tasks")), transfer)

    def run_task(*, fails: bool) -> None:
        with service.sessions() as session, handler.transaction(session, [task_id]) as new_ids:
            if new_ids:
                transfer(session, "task", fails=fails)

    with pytest.raises(PillarboxError, match="PB-054") as first:
        run_task(fails=True)
    assert "try again" in str(first.value.__cause__)
    with pytest.raises(PillarboxError, match="PB-054") as retry:
        run_task(fails=False)
    with service.harness.database.begin() as connection:
        (sql,) = re.findall(rf"{statement} .*? IS NULL", str(retry.value))
        assert connection.exec_driver_sql(sql).rowcount == 1
    run_task(fails=False)
    run_task(fails=False)
    assert service.harness.notes() == notes


@pytest.mark.parametrize("driver", ["postgres+psycopg"], indirect=True)
def test_role_that_a_handler_selects_needs_only_the_documented_privileges(service: Service, database: Engine) -> None:
    role = unique("tenant").replace("-", "_")
    with database.begin() as connection:
        connection.exec_driver_sql(f"CREATE ROLE {role}")
    consumer = service.consumer(lambda session, event: session.execute(text(f"SET LOCAL ROLE {role}")))
    try:
        (dead,) = service.harness.dead_letters(service.consume(consumer))
        assert "permission denied for table pillarbox_inbox_event" in dead.error
        with database.begin() as connection:
            connection.exec_driver_sql(f"GRANT SELECT, INSERT, UPDATE ON pillarbox_inbox_event TO {role}")
        service.harness.act(consumer, "replay", dead.event_id)
        assert service.consume(consumer, 0).stats.applied == 1
    finally:
        with database.begin() as connection:
            connection.exec_driver_sql(f"DROP OWNED BY {role}; DROP ROLE {role}")

"""A handler with a transaction cannot write to its database on another connection by accident."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from sqlalchemy import Engine, NullPool, create_engine, func, insert, select, text
from sqlalchemy.event import listen
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Event, FailedEvent, FailurePolicy, Inbox, Outbox, Received, RetryPolicy, separate_transaction
from pillarbox.core.inbox.once import OnceHandler
from pillarbox.effects import SAME_KEY, Effects
from pillarbox.errors import SecondConnectionError
from pillarbox.frameworks.celery import once
from pillarbox_lab.conformance.consumer_harness import WAIT, Thing, write_effect
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service
from tests.support.consumer.notes import Note, on_async_drivers, on_sync_drivers, on_sync_servers, save
from tests.support.consumer.stored_functions import writing_function

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

on_each_database = pytest.mark.matrix("each_case_and_database")


def write_in_session(engine: Engine) -> None:
    with Session(engine) as session:
        save(session, "second")


def write_many(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execute(insert(Note), [{"event_id": "", "note": "second"}] * 2)


def write_without_parameters(engine: Engine) -> None:
    with engine.begin() as connection:
        connection.execution_options(no_parameters=True).exec_driver_sql(f"DELETE FROM {Note.__table__}")


def write_on_new_engine(engine: Engine) -> None:
    url = engine.url.set(host="localhost") if engine.name == "postgresql" else engine.url
    with create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        write_effect(connection, "", "second")


def add_event(engine: Engine) -> None:
    with Session(engine) as session, session.begin():
        Outbox().add(session, Event({}, type="note.saved"), to="notes")


WRITES: dict[str, Callable[[Engine], object]] = {
    "session": write_in_session,
    "many": write_many,
    "no parameters": write_without_parameters,
    "engine": write_on_new_engine,
    "event": add_event,
    "to_thread": lambda engine: asyncio.run(asyncio.to_thread(write_in_session, engine)),
}


def fail_once(work: Callable[[Any], object]) -> Callable[[Session, Any], None]:
    def handle(session: Session, event: Received[Thing]) -> None:
        work(event)
        if event.attempt == 1:
            raise TimeoutError

    return handle


def list_codes(service: Service, consumer: Any) -> list[str]:
    return [dead.error.partition("[")[2][:6] for dead in service.harness.dead_letters(consumer)]


@on_sync_drivers
@pytest.mark.parametrize("write", WRITES)
def test_write_is_refused_and_the_event_is_kept_although_the_handler_catches_the_error(
    service: Service, write: str
) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id, "own")
        with suppress(Exception):
            WRITES[write](service.harness.database)

    consumer = service.consume(service.consumer(work))
    assert (list_codes(service, consumer), service.harness.notes()) == (["PB-064"], [])


@on_sync_servers
@pytest.mark.parametrize("prefix", ["SELECT ';'; /* why */", "EXPLAIN (ANALYZE)", "SET STATEMENT sql_mode = '' FOR"])
def test_write_behind_a_reading_keyword_is_refused(service: Service, prefix: str) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with service.sessions.begin() as second:
            second.execute(text(f"{prefix} DELETE FROM {Note.__table__}"))

    assert list_codes(service, service.consume(service.consumer(work))) == ["PB-064"]


@on_sync_servers
def test_on_error_does_not_drop_the_event(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        try:
            write_in_session(service.harness.database)
        except SecondConnectionError:
            raise LookupError from None

    failures = FailurePolicy(retry=RetryPolicy(max_attempts=1), on_error={Exception: "drop"})
    assert list_codes(service, service.consume(service.consumer(work, failures=failures))) == ["PB-064"]


@on_sync_servers
@on_each_database
def test_query_that_calls_a_writing_function_is_refused(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with service.sessions.begin() as second:
            second.execute(text(call))

    with writing_function(service.harness.database) as call:
        consumer = service.consume(service.consumer(work))
    assert (list_codes(service, consumer), service.harness.notes()) == (["PB-064"], [])


@on_sync_servers
@on_each_database
def test_reads_and_other_databases_are_allowed(service: Service, tmp_path: Path) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with Session(create_engine(service.engine.url, poolclass=NullPool)) as second:
            second.execute(text("RESET ROLE" if service.engine.name == "postgresql" else "DO 1"))
            second.execute(select(func.length(Note.note)))
            second.execute(text("SELECT 'a; delete it' /* ; update it */;"))
            second.execute(text("WITH actions AS (SELECT 'delete' AS name) SELECT name FROM actions"))
            second.execute(text(f"EXPLAIN DELETE FROM {Note.__table__}"))
        with create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql("CREATE TABLE log (n INT)")

    stats = service.consume(service.consumer(work)).stats
    assert (stats.applied, stats.retried) == (1, 0)


@on_sync_servers
def test_audit_log_survives_the_rollback_and_the_block_allows_nothing_after_it(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        with separate_transaction():
            write_in_session(service.harness.database)
        if event.attempt == 1:
            write_in_session(service.harness.database)

    assert service.consume(service.consumer(work)).stats.retried == 1
    assert service.harness.notes() == ["second"] * 2


@on_sync_servers
def test_effects_and_their_functions_need_no_block(service: Service) -> None:
    def charge(event: Received[Thing]) -> None:
        effects.call(event, "charge", lambda _key: write_in_session(service.harness.database), in_doubt=SAME_KEY)

    consumer = service.consumer(fail_once(charge))
    effects = Effects(consumer.name, service.engine)
    assert (service.consume(consumer).stats.applied, service.harness.notes()) == (1, ["second"])


@on_sync_servers
def test_listeners_after_the_commit_and_the_rollback_need_no_block(service: Service) -> None:
    def log(_session: Session) -> None:
        with service.harness.database.begin() as connection:
            write_effect(connection, "", "logged")

    listen(service.sessions, "after_commit", log)
    listen(service.sessions, "after_rollback", log)
    service.consume(service.consumer(fail_once(lambda _: None)))
    assert service.harness.notes() == ["logged"] * 2


@on_async_drivers
def test_task_of_a_failed_attempt_stays_refused_and_that_of_a_committed_one_may_write(service: Service) -> None:
    consumer = service.harness.consumer(database=service.sessions, workers=1)
    may_write, tasks, results = asyncio.Event(), list[Any](), list[Any]()

    async def write_later(note: str) -> None:
        await may_write.wait()
        async with service.sessions() as second:
            await second.run_sync(save, note)

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: AsyncSession) -> None:
        if len(tasks) == 2:
            may_write.set()
            results.extend(await asyncio.gather(*tasks, return_exceptions=True))
            return

        tasks.append(asyncio.create_task(write_later(f"attempt {event.attempt}")))
        if event.attempt == 1:
            raise TimeoutError

    service.harness.send(*[service.harness.message(n, key="same") for n in range(2)])
    with consumer.start() as running:
        service.harness.wait_until_finished(running, consumer, 2)
    assert ([type(result) for result in results], service.harness.notes()) == (
        [SecondConnectionError, type(None)],
        ["attempt 2"],
    )


@on_async_drivers
def test_refusal_between_the_call_and_the_commit_fails_the_attempt(service: Service) -> None:
    consumer = service.harness.consumer(database=service.sessions)
    tasks: list[Any] = []

    async def write() -> None:
        async with service.sessions() as second:
            await second.run_sync(save, "second")

    @consumer.on("thing.happened")
    async def start(event: Received[Thing], session: AsyncSession) -> None:
        tasks.append(asyncio.create_task(write()))

    @consumer.on("thing.happened")
    async def wait(event: Received[Thing], session: AsyncSession) -> None:
        await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), WAIT)

    assert (list_codes(service, service.consume(consumer)), service.harness.notes()) == (["PB-064"], [])


@on_sync_servers
def test_dead_letter_callback_is_guarded_too(service: Service) -> None:
    consumer, errors = service.consumer(lambda session, event: 1 / 0), []

    @consumer.on_dead_letter
    def report(event: FailedEvent, session: Session) -> None:
        if not errors:
            with pytest.raises(SecondConnectionError) as raised:
                write_in_session(service.harness.database)
            errors.append(raised.value)

    service.consume(consumer)
    assert (len(errors), service.harness.notes()) == (1, [])


# Tasks with @once


@contextmanager
def run_task(service: Service, consumer: str, ids: list[str]) -> Iterator[Session]:
    with service.sessions() as session, OnceHandler(Inbox(consumer), save).transaction(session, ids):
        yield session


@on_sync_servers
def test_task_with_once_fails_and_leaves_no_record(service: Service) -> None:
    name = service.harness.source
    with pytest.raises(SecondConnectionError), run_task(service, name, ["t-1"]), suppress(SecondConnectionError):
        write_in_session(service.harness.database)

    with run_task(service, name, ["t-1"]) as session:
        write_effect(session, "", "own")
    assert service.harness.notes() == ["own"]


@on_async_drivers
def test_async_function_with_once_is_guarded_too(service: Service) -> None:
    async def run() -> None:
        handler = OnceHandler(Inbox(service.harness.source), run)
        async with service.sessions() as session, handler.async_transaction(session, ["t-1"]):
            await session.run_sync(write_effect, "", "own")
            with suppress(SecondConnectionError):
                async with service.sessions() as second:
                    await second.run_sync(save, "second")

    with pytest.raises(SecondConnectionError):
        asyncio.run(run())
    assert service.harness.notes() == []


@on_sync_servers
def test_nested_once_may_write_only_with_a_record_of_its_own(service: Service) -> None:
    name = service.harness.source
    with run_task(service, name, ["t-1"]), run_task(service, f"{name}-inner", ["t-1"]) as inner:
        write_effect(inner, "", "recorded")

    with pytest.raises(SecondConnectionError), run_task(service, name, ["t-2"]), run_task(service, name, []) as inner:
        write_effect(inner, "", "direct call")
    assert service.harness.notes() == ["recorded"]


@on_sync_servers
def test_celerys_database_backend_needs_no_block(service: Service) -> None:
    url = service.engine.url.render_as_string(hide_password=False)
    app = Celery(broker="memory://", backend=f"db+{url}", set_as_current=False)

    @app.task(bind=True, name=service.harness.source, shared=False)
    @once("tasks", sessionmaker(service.harness.database))
    def report_progress(task: Any, session: Session) -> None:
        task.update_state(state="PROGRESS")
        write_effect(session, "", "own")

    task_id = report_progress.apply(throw=True).id
    assert (app.backend.get_state(task_id), service.harness.notes()) == ("PROGRESS", ["own"])

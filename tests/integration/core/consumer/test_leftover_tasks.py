"""A task or thread that outlasts its handler cannot use that handler's session or connection."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Connection, ExceptionContext, insert, text
from sqlalchemy.event import listen
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from pillarbox import Consumer, Event, Outbox, Received
from pillarbox.errors import SessionClosedError
from pillarbox_lab.conformance.consumer_harness import WAIT, Thing, write_effect
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service
from tests.support.consumer.notes import Note, on_async_drivers, on_sync_drivers, on_sync_servers

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

LATE_WRITE = insert(Note).values(event_id="", note="late")

SLOW_QUERIES = {
    "postgresql": "SELECT pg_sleep(0.2)",
    "mysql": "SELECT SLEEP(0.2)",
    "sqlite": "WITH RECURSIVE t(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM t WHERE n < 1000000) SELECT MAX(n) FROM t",
}

on_each_async_driver = pytest.mark.parametrize(
    "driver", ["sqlite+aiosqlite", "postgres+asyncpg", "mysql+asyncmy", "mysql57+aiomysql"], indirect=True
)


def assert_each_event_needed_one_retry(service: Service, consumer: Consumer, count: int) -> None:
    stats = service.consume(consumer, count).stats
    assert (stats.applied, stats.retried, service.harness.notes()) == (count, count, ["attempt 2"] * count)


@pytest.mark.matrix("once")
@on_async_drivers
@pytest.mark.parametrize("route", ["connection", "session", "session.connection()", "sync_connection", "other task"])
def test_step_of_a_failed_gather_does_not_write_into_the_next_transaction(service: Service, route: str) -> None:
    consumer = service.harness.consumer(database=service.sessions, workers=1)
    next_call_started, steps, errors = asyncio.Event(), list[Any](), list[Any]()

    async def write_late(target: Any) -> None:
        await next_call_started.wait()
        if isinstance(target, Connection):
            await AsyncSession().run_sync(lambda _: target.execute(LATE_WRITE))
        else:
            await target.execute(LATE_WRITE)

    async def handle(event: Received[Thing], own: Any, target: Any) -> None:
        if event.attempt == 1:
            step = write_late(target)
            steps.append(step if route == "other task" else asyncio.create_task(step))
            raise TimeoutError

        next_call_started.set()
        errors.extend(await asyncio.gather(*steps, return_exceptions=True))
        await own.run_sync(write_effect, event.id, "attempt 2")

    async def with_session(event: Received[Thing], session: AsyncSession) -> None:
        await handle(event, session, session if route == "session" else await session.connection())

    async def with_connection(event: Received[Thing], connection: AsyncConnection) -> None:
        await handle(event, connection, connection.sync_connection if route == "sync_connection" else connection)

    consumer.on("thing.happened")(with_session if route.startswith("session") else with_connection)
    assert_each_event_needed_one_retry(service, consumer, 1)
    assert [type(error) for error in errors] == [InvalidRequestError if route == "session" else SessionClosedError]


@on_each_async_driver
@pytest.mark.matrix("each_combination")
@pytest.mark.parametrize("ending", ["raise", "return"])
def test_statements_that_are_running_when_the_handler_ends_cost_one_attempt(service: Service, ending: str) -> None:
    consumer, steps = service.harness.consumer(database=service.sessions, workers=1), list[Any]()

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: AsyncSession) -> None:
        if event.attempt == 2:
            await asyncio.wait_for(asyncio.gather(*steps, return_exceptions=True), WAIT)
            await session.run_sync(write_effect, event.id, "attempt 2")
            return

        is_running = asyncio.Event()
        listen((await session.connection()).sync_connection, "before_cursor_execute", lambda *_: is_running.set())
        for statement in (text(SLOW_QUERIES[service.engine.name]), LATE_WRITE, LATE_WRITE):
            steps.append(asyncio.create_task(session.execute(statement)))
        await is_running.wait()
        if ending == "raise":
            raise TimeoutError

    assert_each_event_needed_one_retry(service, consumer, 2)


@on_each_async_driver
@pytest.mark.matrix("each_combination")
def test_handler_does_not_commit_while_a_cancelled_statement_closes_its_connection(service: Service) -> None:
    consumer, steps = service.harness.consumer(database=service.sessions, workers=1), list[Any]()
    is_cancelled, may_close = asyncio.Event(), asyncio.Event()

    def delay_closing(context: ExceptionContext) -> None:
        if isinstance(context.original_exception, asyncio.CancelledError):
            context.execution_context.cursor.close()  # Otherwise SQLite would keep its lock.
            is_cancelled.set()
            await_only(may_close.wait())

    listen(service.engine.sync_engine, "handle_error", delay_closing)

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: AsyncSession) -> None:
        await session.run_sync(write_effect, event.id, f"attempt {event.attempt}")
        if event.attempt == 1:
            is_running = asyncio.Event()
            listen((await session.connection()).sync_connection, "before_cursor_execute", lambda *_: is_running.set())
            steps.append(asyncio.create_task(session.execute(text(SLOW_QUERIES[service.engine.name]))))
            await is_running.wait()
            steps[0].cancel()
            await is_cancelled.wait()
        else:  # The cancelled task must not close this attempt's connection.
            may_close.set()
            await asyncio.gather(*steps, return_exceptions=True)

    assert_each_event_needed_one_retry(service, consumer, 1)


@pytest.mark.long
@pytest.mark.parametrize("driver", ["sqlite+aiosqlite"], indirect=True)
def test_slow_statement_does_not_leave_sqlite_locked(service: Service) -> None:
    """SQLite keeps the write lock of a connection that is closed while it has an unfinished statement."""
    consumer, steps = service.harness.consumer(database=service.sessions, workers=1), list[Any]()

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: AsyncSession) -> None:
        if event.attempt == 2:
            await session.run_sync(write_effect, event.id, "attempt 2")
            return

        connection, is_running = await session.connection(), asyncio.Event()
        await (await connection.get_raw_connection()).driver_connection.create_function("sleep", 1, time.sleep)
        listen(connection.sync_connection, "before_cursor_execute", lambda *_: is_running.set())
        steps.append(asyncio.create_task(session.execute(text("SELECT sleep(7)"))))
        await is_running.wait()

    assert_each_event_needed_one_retry(service, consumer, 1)
    assert (consumer.stats.database_unavailable, steps[0].done()) == (0, True)


LATE_USES: dict[str, Callable[[Any], Callable[[], object]]] = {
    "connection": lambda connection: partial(connection.execute, LATE_WRITE),
    "options": lambda connection: partial(connection.execution_options(a=1).execute, LATE_WRITE),
    "add": lambda connection: partial(Outbox().add, connection, Event({}, type="late"), to="notes"),
    "session": lambda session: partial(session.execute, LATE_WRITE),
}


@on_sync_drivers
@pytest.mark.parametrize("use", LATE_USES)
def test_thread_without_the_handlers_context_is_refused_in_the_same_transaction(service: Service, use: str) -> None:
    consumer, jobs, errors = service.harness.consumer(database=service.sessions), list[Any](), list[Any]()

    def with_connection(event: Received[Thing], connection: Connection) -> None:
        leave_job(connection)

    def with_session(event: Received[Thing], session: Session) -> None:
        leave_job(session)

    def leave_job(target: Any) -> None:
        pool.submit(write_effect, target, "", "in time").result()
        jobs.append(LATE_USES[use](target))

    consumer.on("thing.happened")(with_session if use == "session" else with_connection)

    @consumer.on("thing.happened")
    def run_job(event: Received[Thing], session: Session) -> None:
        errors.append(pool.submit(jobs[0]).exception())

    with ThreadPoolExecutor(1) as pool:
        service.consume(consumer)
    assert ([type(error) for error in errors], service.harness.notes()) == ([SessionClosedError], ["in time"])


@on_sync_servers
def test_failed_rollback_counts_as_an_attempt(service: Service) -> None:
    def break_rollback(_connection: Connection) -> None:
        raise RuntimeError("another task is reading")

    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id, f"attempt {event.attempt}")
        if event.attempt == 1:
            listen(session.connection(), "rollback", break_rollback)
            raise TimeoutError

    assert_each_event_needed_one_retry(service, service.consumer(work), 2)

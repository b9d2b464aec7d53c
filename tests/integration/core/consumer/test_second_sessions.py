"""A handler uses a session besides the one that it receives, such as a global ``scoped_session``."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any

import pytest
from sqlalchemy import StaticPool, create_engine, select, text
from sqlalchemy.event import listen
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, close_all_sessions, scoped_session

from pillarbox import Consumer, Event, Outbox, PillarboxError, Received, separate_transaction
from pillarbox.testing import OutboxRecorder
from pillarbox_lab.conformance.consumer_harness import WAIT, Thing, write_effect
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service
from tests.support.consumer.notes import Note, on_async_drivers, on_sync_servers, save
from tests.support.consumer.stored_functions import writing_function

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

on_each_database = pytest.mark.matrix("each_case_and_database")


@pytest.fixture
def scoped(service: Service) -> Iterator[scoped_session[Session]]:
    yield scoped_session(service.sessions)
    close_all_sessions()


def create_consumer(service: Service, work: Callable[[Received[Thing]], object], *, atomic: bool = True) -> Consumer:
    """Create a consumer with one worker. Its handler ignores its session, and may write through others."""
    consumer = service.harness.consumer(database=service.sessions, workers=1)

    @consumer.on("thing.happened", atomic=atomic)
    def handle(event: Received[Thing]) -> None:
        with separate_transaction():
            work(event)

    return consumer


def list_codes(service: Service, consumer: Consumer) -> list[str]:
    return [dead.error.partition("[")[2][:6] for dead in service.harness.dead_letters(consumer)]


# Uncommitted writes


@on_sync_servers
@on_each_database
@pytest.mark.parametrize("atomic", [True, False], ids=["with a transaction", "without a transaction"])
def test_write_that_nobody_commits_fails_the_attempt_and_a_middleware_can_commit_it(
    service: Service, scoped: Any, atomic: bool
) -> None:
    consumer = create_consumer(service, lambda _: scoped.add(Note(event_id="", note="saved")), atomic=atomic)
    service.consume(consumer)
    assert (list_codes(service, consumer), service.harness.inbox_count(consumer)) == (["PB-061"], 0)

    @consumer.add_middleware
    @contextmanager
    def commit(_call: object) -> Iterator[None]:
        yield
        with separate_transaction():
            scoped.commit()

    service.harness.act(consumer, "replay", service.harness.dead_letters(consumer)[0].event_id)
    service.consume(consumer, 0)
    assert (service.harness.notes(), service.harness.inbox_count(consumer)) == (["saved"], 1)


@on_sync_servers
@on_each_database
@pytest.mark.parametrize("atomic", [True, False], ids=["with a transaction", "without a transaction"])
def test_write_of_a_stored_function_is_not_rolled_back_silently(service: Service, scoped: Any, atomic: bool) -> None:
    with writing_function(service.harness.database) as call:
        consumer = service.consume(create_consumer(service, lambda _: scoped.execute(text(call)), atomic=atomic))
    assert (list_codes(service, consumer), service.harness.notes()) == (["PB-061"], [])


WRITES: dict[str, Callable[[Any, Any], object]] = {
    "add": lambda session, _: session.add(Note(event_id="", note="lost")),
    "modify": lambda _, row: setattr(row, "note", "lost"),
    "delete": lambda session, row: session.delete(row),
    "statement": lambda session, _: write_effect(session.connection(), "", "lost"),
    "event": lambda session, _: Outbox().add(session, Event({}, type="note.saved"), to="notes"),
}


@on_sync_servers
@pytest.mark.parametrize("write", WRITES)
def test_write_is_noticed_in_a_session_that_an_earlier_event_has_used(
    service: Service, scoped: Any, write: str
) -> None:
    rows = []

    def work(event: Received[Thing]) -> None:
        if event.payload.n == 0:
            rows.append(save(scoped, "saved"))
        elif event.attempt == 1:
            WRITES[write](scoped, rows[0])
        else:
            scoped.commit()

    consumer = service.consume(create_consumer(service, work), 2)
    assert (consumer.stats.applied, consumer.stats.retried, service.harness.notes()) == (2, 1, ["saved"])


@on_sync_servers
def test_write_is_noticed_in_a_transaction_that_a_listener_has_begun_between_calls(
    service: Service, scoped: Any
) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        if event.attempt == 1:
            listen(session, "after_rollback", lambda _: scoped.execute(select(Note)))
            raise TimeoutError
        with separate_transaction():
            write_effect(scoped, event.id)

    assert list_codes(service, service.consume(service.consumer(work, workers=1))) == ["PB-061"]


@on_sync_servers
def test_change_is_noticed_after_expunge_all(service: Service, scoped: Any) -> None:
    def work(event: Received[Thing]) -> None:
        scoped.execute(text("SELECT 1"))
        scoped.expunge_all()
        scoped.scalars(select(Note)).one().note = "lost"

    with service.sessions() as session:
        save(session, "saved")
    assert list_codes(service, service.consume(create_consumer(service, work))) == ["PB-061"]


@on_sync_servers
def test_change_is_noticed_in_an_object_that_was_loaded_at_start_up(service: Service) -> None:
    with service.sessions() as session:
        row = save(session, "saved")
        session.commit()
        consumer = service.consume(create_consumer(service, lambda _: setattr(row, "note", "lost")))
    assert list_codes(service, consumer) == ["PB-061"]


@on_sync_servers
def test_failed_handler_keeps_its_error_and_leaves_no_write_for_the_next_commit(service: Service, scoped: Any) -> None:
    def work(event: Received[Thing]) -> None:
        write_effect(scoped, event.id, f"{event.payload.n} {event.attempt}")
        if event.payload.n == 0:
            raise LookupError("no such order")
        scoped.commit()

    (dead,) = service.harness.dead_letters(service.consume(create_consumer(service, work), 2))
    assert (dead.error, service.harness.notes()) == ("LookupError: no such order", ["1 1"])


@on_sync_servers
def test_sessions_without_uncommitted_writes_stay_as_they_are(service: Service, scoped: Any) -> None:
    rows = []

    def work(event: Received[Thing]) -> None:
        rows.append(save(scoped, "committed"))
        rows[0].note = "committed"
        with service.sessions() as closed:
            write_effect(closed, event.id, "discarded")
        autocommit = service.sessions(bind=service.engine.execution_options(isolation_level="AUTOCOMMIT"))
        write_effect(autocommit, event.id, "autocommit")

    assert service.consume(create_consumer(service, work)).stats.retried == 0
    assert (service.harness.notes(), vars(rows[0])["note"]) == (["committed", "autocommit"], "committed")


@on_async_drivers
@on_each_database
@pytest.mark.parametrize("atomic", [True, False], ids=["with a transaction", "without a transaction"])
def test_async_write_that_nobody_commits_is_rolled_back(service: Service, atomic: bool) -> None:
    scoped, sessions = async_scoped_session(service.sessions, asyncio.current_task), list[AsyncSession]()
    consumer = service.harness.consumer(database=service.sessions)

    @consumer.on("thing.happened", atomic=atomic)
    async def handle(event: Received[Thing]) -> None:
        sessions.append(scoped())
        with separate_transaction():
            await scoped().run_sync(write_effect, event.id)

    assert list_codes(service, service.consume(consumer)) == ["PB-061"]
    assert [session.in_transaction() for session in sessions] == [False] * (3 if atomic else 1)


@on_async_drivers
def test_concurrent_handlers_that_write_to_one_session_both_fail(service: Service) -> None:
    shared, barrier = service.sessions(), asyncio.Barrier(2)
    consumer = service.harness.consumer(database=service.sessions)

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing]) -> None:
        if event.attempt == 1:
            shared.add(Note(event_id="", note="lost"))
            await asyncio.wait_for(barrier.wait(), WAIT)

    assert (service.consume(consumer, 2).stats.dead, list(shared.new)) == (2, [])


@on_sync_servers
@on_each_database
@pytest.mark.parametrize("batched", [False, True], ids=["single", "batch"])
def test_finished_handler_without_a_transaction_is_not_repeated(service: Service, scoped: Any, batched: bool) -> None:
    consumer, emails = service.harness.consumer(database=service.sessions, workers=1), list[int]()

    def send(event: Received[Thing]) -> None:
        emails.append(event.payload.n)
        write_effect(scoped, event.id)

    def send_all(events: list[Received[Thing]]) -> None:
        for event in events:
            send(event)

    if batched:
        consumer.on_batch("thing.happened")(send_all)
    else:
        consumer.on("thing.happened")(send)
    service.consume(consumer, 5)
    assert (sorted(emails), list_codes(service, consumer)) == ([0, 1, 2, 3, 4], ["PB-061"] * 5)
    error = service.harness.dead_letters(consumer)[0].error
    assert all(text in error for text in ("has finished", "a replay repeats", "Commit the session"))


@on_sync_servers
def test_statement_of_an_after_begin_listener_is_not_a_write_of_the_handler(service: Service, scoped: Any) -> None:
    prepare = "RESET ROLE" if service.engine.name == "postgresql" else "DO 1"
    listen(service.sessions, "after_begin", lambda _session, _transaction, bind: bind.exec_driver_sql(prepare))
    consumer = create_consumer(service, lambda _: scoped.execute(select(Note)), atomic=False)
    assert service.consume(consumer, 2).stats.applied == 2


# Transactions that have only read


@on_sync_servers
@on_each_database
@pytest.mark.parametrize("ending", ["return", "error", "open savepoint"])
def test_next_event_does_not_inherit_a_snapshot_or_a_connection(service: Service, ending: str) -> None:
    engine: Any = create_engine(service.engine.url, isolation_level="REPEATABLE READ")
    second, seen = Session(engine), []

    def work(event: Received[Thing]) -> None:
        if ending == "open savepoint":
            second.begin_nested()
        seen.append((engine.pool.checkedout(), len(second.scalars(select(Note)).all())))
        with service.sessions() as other:
            save(other, "new price")
        if ending == "error":
            raise TimeoutError

    try:
        service.consume(create_consumer(service, work, atomic=False), 1 if ending == "error" else 3)
        assert (seen, second.in_nested_transaction()) == ([(0, 0), (0, 1), (0, 2)], False)
    finally:
        second.close()
        engine.dispose()


@on_sync_servers
def test_row_lock_ends_with_the_handler_and_a_cached_object_can_still_be_changed(service: Service) -> None:
    rows: list[Any] = []
    with service.sessions() as second, service.sessions() as other:
        save(other, "old")
        lock = select(Note).with_for_update(nowait=True)
        service.consume(create_consumer(service, lambda _: rows.extend(second.scalars(lock)), atomic=False))
        other.execute(lock)
        other.rollback()
        rows[0].note = "new"
        second.commit()
    assert service.harness.notes() == ["new"]


@on_async_drivers
@on_each_database
def test_async_transaction_ends_without_expiring_a_cached_object(service: Service) -> None:
    second, rows, seen = service.sessions(), list[Any](), []
    consumer = service.harness.consumer(database=service.sessions, workers=1)

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing]) -> None:
        if rows:
            seen.append((second.in_transaction(), rows[0].note))
            await second.close()
        else:
            with separate_transaction():
                rows.append(await second.run_sync(save, "cached"))

    service.consume(consumer, 2)
    assert seen == [(False, "cached")]


@on_sync_servers
def test_read_on_a_connection_that_all_sessions_share_does_not_roll_back_their_writes(service: Service) -> None:
    engine = create_engine(service.engine.url, poolclass=StaticPool)
    with Session(engine) as writer, Session(engine) as reader:
        write_effect(writer, "", "saved")
        service.consume(create_consumer(service, lambda _: reader.execute(select(Note)), atomic=False))
        writer.commit()
    engine.dispose()
    assert service.harness.notes() == ["saved"]


@on_sync_servers
def test_thread_that_also_reads_keeps_the_transaction(service: Service) -> None:
    def work(event: Received[Thing]) -> None:
        second.execute(select(Note))
        pool.submit(second.execute, select(Note)).result()

    with ThreadPoolExecutor() as pool, service.sessions() as second:
        service.consume(create_consumer(service, work, atomic=False))
        assert second.in_transaction()


# Sessions of other threads, tasks and tests


@on_sync_servers
@pytest.mark.parametrize("opened_by", ["thread", "handler"])
def test_background_thread_keeps_its_session(service: Service, opened_by: str) -> None:
    has_changed, handlers_ended, jobs = threading.Event(), threading.Event(), list[Any]()

    def open_session() -> tuple[Session, Any]:
        session = service.sessions()
        return session, save(session, "new")

    def run_job(opened: tuple[Session, Any] | None) -> None:
        session, row = opened or open_session()
        with session:
            row.note = "first half"
            has_changed.set()
            assert handlers_ended.wait(WAIT)
            save(session, "second half")

    def work(event: Received[Thing]) -> None:
        if not jobs:
            jobs.append(pool.submit(copy_context().run, run_job, open_session() if opened_by == "handler" else None))
            assert has_changed.wait(WAIT)

    with ThreadPoolExecutor() as pool:
        consumer = service.consume(create_consumer(service, work), 2)
        handlers_ended.set()
        jobs[0].result()
    assert (service.harness.notes(), consumer.stats.retried) == (["first half", "second half"], 0)


@on_async_drivers
@pytest.mark.parametrize("opened_by", ["task", "handler"])
def test_background_task_keeps_its_session(service: Service, opened_by: str) -> None:
    has_written, handler_ended, jobs = asyncio.Event(), asyncio.Event(), list[Any]()
    consumer = service.harness.consumer(database=service.sessions, workers=1)

    async def run_job(session: AsyncSession) -> None:
        async with session:
            await session.run_sync(write_effect, "", "first half")
            has_written.set()
            await handler_ended.wait()
            await session.run_sync(save, "second half")

    @consumer.on("thing.happened")
    async def handle(event: Received[Thing], session: AsyncSession) -> None:
        if jobs:
            handler_ended.set()
            await jobs[0]
            return
        second = service.sessions()
        if opened_by == "handler":
            second.add(Note(event_id="", note="job"))
        with separate_transaction():
            jobs.append(asyncio.create_task(run_job(second)))
        await has_written.wait()

    assert service.consume(consumer, 2).stats.retried == 0
    assert {"first half", "second half", *["job"] * (opened_by == "handler")} == set(service.harness.notes())


@on_sync_servers
@pytest.mark.parametrize("route", ["bind", "get_bind"])
def test_session_on_the_handlers_connection_is_part_of_its_transaction(service: Service, route: str) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        class JoinedSession(Session):
            def get_bind(self, *_args: Any, **_kwargs: Any) -> Any:
                return session.connection()

        write_effect(Session(session.connection()) if route == "bind" else JoinedSession(), event.id, "saved")

    service.consume(service.consumer(work))
    assert service.harness.notes() == ["saved"]


@on_sync_servers
def test_deliver_to_leaves_the_sessions_of_the_test_and_reports_those_of_the_handler(
    service: Service, scoped: Any, pillarbox_outbox: OutboxRecorder
) -> None:
    with service.engine.connect() as connection, connection.begin() as transaction:
        joined = service.sessions(bind=connection)
        Outbox().add(joined, Event({"n": 0}, type="thing.happened"), to=service.harness.source)
        joined.commit()
        scoped.add(pending := Note(event_id="", note="the test's"))
        consumer = create_consumer(service, lambda event: write_effect(joined, event.id, "saved"))
        assert pillarbox_outbox.deliver_to(consumer).applied == 1
        assert (pending in scoped.new, [row.note for row in joined.scalars(select(Note))]) == (True, ["saved"])

        forgetful = create_consumer(service, lambda _: service.sessions().add(Note(event_id="", note="lost")))
        with pytest.raises(PillarboxError, match="PB-061"):
            pillarbox_outbox.deliver_to(forgetful)
        transaction.rollback()


@on_sync_servers
def test_session_of_a_request_is_not_changed(service: Service) -> None:
    service.consumer(lambda session, event: None)
    with service.sessions() as session:
        save(session, "saved")
        added_attributes = [name for name in vars(session) if "pillarbox" in name or "attach" in name]
        assert added_attributes == ["_pillarbox_work"]  # Every session has this one, to report discarded events.
        assert not session.connection().dispatch.after_cursor_execute

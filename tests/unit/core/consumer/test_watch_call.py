"""Which uses of second sessions fail a handler's call. Each connection has its own SQLite database in memory."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, Pool, SingletonThreadPool, create_engine, event, select
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.core.consumer.handlers.registry import make_handler
from pillarbox.errors import UncommittedWritesError
from pillarbox.guards.handling.second_sessions import WatchedCall
from pillarbox_lab.conformance.consumer_harness import write_effect
from tests.support.consumer.notes import Note
from tests.support.databases.savepoints import PLACES, Place


def handle(received: Received[Any]) -> None: ...


def watch() -> AbstractContextManager[None]:
    return WatchedCall(make_handler("plain", handle, {}), create_engine("sqlite://"))


@contextmanager
def watch_failing_call() -> Iterator[None]:
    with pytest.raises(UncommittedWritesError), watch():
        yield


def create_database(pool_class: type[Pool] = NullPool) -> Engine:
    engine = create_engine("sqlite://", poolclass=pool_class, connect_args={"check_same_thread": False})
    create_table = "CREATE TABLE conformance_effect (seq INTEGER PRIMARY KEY, event_id, note)"
    event.listen(engine, "connect", lambda connection, _record: connection.execute(create_table))
    return engine


@pytest.fixture
def session() -> Iterator[Session]:
    with Session(create_database()) as session:
        yield session


def write(session: Session) -> None:
    write_effect(session, "")


def read(session: Session) -> None:
    session.execute(select(Note))


def add(session: Session) -> None:
    session.add(Note(event_id="", note=""))


def read_in_a_thread(session: Session) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(read, session).result()


LATER_STEPS: dict[str, Callable[[Session], object]] = {
    "read": read,
    "flush": lambda session: (add(session), session.flush()),
    "open savepoint": lambda session: (session.begin_nested(), read(session)),
    "released savepoint": lambda session: session.begin_nested().commit(),
    "rolled back savepoint": lambda session: session.begin_nested().rollback(),
    "read of another database": lambda session: session.execute(select(1), bind_arguments={"bind": create_database()}),
    "thread that has ended": read_in_a_thread,
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("step", LATER_STEPS)
def test_later_step_does_not_hide_an_uncommitted_write(session: Session, step: str, place: Place) -> None:
    with watch_failing_call():
        with place(session):
            write(session)
        LATER_STEPS[step](session)

    assert not session.in_transaction()


@pytest.mark.parametrize("place", PLACES)
def test_read_or_committed_write_in_a_savepoint_does_not_fail_the_call(session: Session, place: Place) -> None:
    with watch():
        with place(session):
            write(session)
        session.commit()

        with place(session):
            read(session)

    assert not session.in_transaction()


def test_task_that_has_ended_does_not_hide_a_write_although_its_thread_still_runs(session: Session) -> None:
    async def read_in_a_task() -> None:
        read(session)

    with ThreadPoolExecutor(1) as pool, watch_failing_call():
        write(session)
        pool.submit(asyncio.run, read_in_a_task()).result()


@pytest.mark.parametrize("change", [write, add])
@pytest.mark.parametrize("step", [Session.commit, Session.rollback, Session.close, Session.begin_nested])
def test_write_is_noticed_in_a_later_transaction_or_savepoint(
    session: Session, step: Callable[[Session], object], change: Callable[[Session], None]
) -> None:
    with watch_failing_call():
        read(session)
        step(session)
        change(session)

    assert not session.in_transaction()


@pytest.mark.parametrize("writer_count", [1, 10])
def test_each_of_many_sessions_is_checked_and_ended(writer_count: int) -> None:
    """The sessions are kept in sets, so there are enough of them to meet the different kinds in any order."""
    sessions = [Session(create_database()) for _ in range(writer_count + 20)]
    writers, committers, readers = sessions[:-20], sessions[-20:-10], sessions[-10:]

    with watch_failing_call():
        for session in writers + committers:
            write(session)
        for session in committers:
            session.commit()
        for session in readers:
            read(session)

    assert not any(session.in_transaction() for session in sessions)


def test_failed_rollback_still_fails_the_call_and_the_other_sessions_follow() -> None:
    sessions, rolled_back = [Session(create_database()) for _ in range(2)], list[Session]()

    def fail(session: Session) -> None:
        rolled_back.append(session)
        raise ConnectionError

    with watch_failing_call():
        for session in sessions:
            event.listen(session, "after_rollback", fail)
            write(session)

    assert set(rolled_back) == set(sessions)


def test_write_is_noticed_after_the_session_has_left_a_connection_of_someone_else(session: Session) -> None:
    with create_database().connect() as connection:
        with watch():
            session.execute(Note.__table__.insert(), bind_arguments={"bind": connection})
        assert session.in_transaction()
        session.close()

    with watch_failing_call():
        write(session)


@pytest.mark.parametrize("has_pending_object", [False, True])
def test_session_that_has_joined_a_connection_of_someone_else_stays_open(
    session: Session, has_pending_object: bool
) -> None:
    with create_database().connect() as connection:
        with watch():
            read(session)
            session.connection(bind_arguments={"bind": connection})
            if has_pending_object:
                add(session)

        assert session.in_transaction()
        session.close()


def test_session_whose_tables_are_bound_to_a_connection_keeps_its_pending_objects() -> None:
    with create_database().connect() as connection, Session(binds={Note: connection}) as session:
        with watch():
            add(session)

        assert session.new


def test_write_is_noticed_after_a_nested_call_has_ended(session: Session) -> None:
    with watch_failing_call():
        with watch():
            pass
        write(session)


def test_writer_fails_while_another_handler_reads_from_its_session(session: Session) -> None:
    with watch():
        read(session)
        with watch_failing_call():
            write(session)

        assert not session.in_transaction()


def test_reader_does_not_discard_the_writes_of_a_thread_that_has_ended(session: Session) -> None:
    with watch():
        read(session)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(write, session).result()

    assert len(session.scalars(select(Note)).all()) == 1


def test_reader_does_not_discard_the_writes_of_a_session_that_shares_its_connection() -> None:
    engine = create_database(SingletonThreadPool)
    with Session(engine) as writer, Session(engine) as reader:
        write(writer)
        with watch():
            read(reader)

        assert len(writer.scalars(select(Note)).all()) == 1

    engine.dispose()

"""A session that discards events without any data logs an error, and raises it if it has committed before."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, cast

import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Connection, Engine, event, insert, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from pillarbox import AsyncInbox, AsyncOutbox, Inbox, Outbox
from pillarbox.errors import EventsDiscardedError, NotAwaitedError
from tests.support.databases.savepoints import roll_back_nested_savepoints, run_at_each_depth, with_each_nesting
from tests.support.outbox.shop import Order, count_events, on_drivers, order_created, unique_order_name

pytestmark = pytest.mark.filterwarnings("ignore::pillarbox.PillarboxWarning", "ignore:.*was never awaited")

ON_SQLITE = on_drivers("sqlite-pysqlite")
ON_EACH_DIALECT = on_drivers("sqlite-pysqlite", "postgres-psycopg", "mysql-pymysql")
ON_AIOSQLITE = on_drivers("sqlite-aiosqlite", fixture="async_engine")

Program = Callable[[Session], object]


class RequestFailedError(Exception):
    pass


def list_errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


def add(session: Any, name: str = "unused") -> str:
    return str(Outbox().add(session, order_created(name), to="orders").id)


def save_order(session: Any) -> Order:
    order = Order(name="saved")
    session.add(order)
    session.commit()
    return order


# Programs that lose an event. Each returns its ID.


def add_after_the_commit(session: Session) -> str:
    save_order(session)
    return add(session)


def add_after_the_commit_and_a_read(session: Session) -> str:
    order = save_order(session)
    return add(session, order.name)


def add_after_another_sessions_commit(session: Session) -> str:
    with Session(session.get_bind()) as other:
        save_order(other)
    return add(session)


def add_after_a_rollback(session: Session) -> str:
    add(session)
    session.rollback()
    return add(session)


def add_in_a_released_savepoint(session: Session) -> str:
    with session.begin_nested():
        return add(session)


def add_in_two_released_savepoints(session: Session) -> str:
    with session.begin_nested(), session.begin_nested():
        return add(session)


def add_in_an_open_savepoint(session: Session) -> str:
    session.begin_nested()
    return add(session)


def add_before_a_savepoint_that_rolls_back(session: Session) -> str:
    event_id = add(session)
    with suppress(RequestFailedError), session.begin_nested():
        add(session)
        raise RequestFailedError
    return event_id


def add_in_a_savepoint_whose_inner_savepoints_roll_back(session: Session) -> str:
    with session.begin_nested():
        event_id = add(session)
        for _ in range(2):
            with suppress(RequestFailedError), session.begin_nested():
                add(session)
                raise RequestFailedError
    return event_id


def add_before_a_savepoint_that_rolls_back_with_an_open_inner_one(session: Session) -> str:
    event_id = add(session)
    outer = session.begin_nested()
    add(session)
    session.begin_nested()
    add(session)
    outer.rollback()
    return event_id


def add_a_scheduled_event(session: Session) -> str:
    due = datetime(2100, 1, 1, tzinfo=UTC)
    return str(Outbox().add(session, order_created("unused"), to=["orders", "audit"], available_at=due).id)


def add_on_the_sessions_connection_after_the_commit(session: Session) -> str:
    save_order(session)
    return add(session.connection())


def add_in_an_open_savepoint_after_the_commit(session: Session) -> str:
    save_order(session)
    return add_in_an_open_savepoint(session)


def add_after_a_commit_and_a_rollback(session: Session) -> str:
    save_order(session)
    return add_after_a_rollback(session)


def add_after_a_released_savepoint_and_a_rollback(session: Session) -> str:
    add_in_a_released_savepoint(session)
    session.rollback()
    return add(session)


LATE_PROGRAMS = [
    add_after_the_commit,
    add_after_the_commit_and_a_read,
    add_on_the_sessions_connection_after_the_commit,
    add_in_an_open_savepoint_after_the_commit,
]
LOSING_PROGRAMS = [
    add_after_a_commit_and_a_rollback,
    add_after_a_released_savepoint_and_a_rollback,
    add_after_another_sessions_commit,
    add_after_a_rollback,
    add_in_a_released_savepoint,
    add_in_two_released_savepoints,
    add_in_an_open_savepoint,
    add_before_a_savepoint_that_rolls_back,
    add_in_a_savepoint_whose_inner_savepoints_roll_back,
    add_before_a_savepoint_that_rolls_back_with_an_open_inner_one,
    add_a_scheduled_event,
]


# Correct programs. Most stand for a request that fails before its commit.


def flush_and_add(session: Session) -> None:
    session.add(Order(name="discarded"))
    session.flush()
    add(session)


def flush_and_add_in_a_released_savepoint(session: Session) -> None:
    with session.begin_nested():
        flush_and_add(session)


def flush_and_add_before_nested_savepoints_roll_back(session: Session) -> None:
    flush_and_add(session)
    roll_back_nested_savepoints(session)


def add_after_a_new_object(session: Session) -> None:
    session.add(Order(name="discarded"))
    add(session)


def add_before_a_new_object(session: Session) -> None:
    add(session)
    session.add(Order(name="discarded"))


def add_before_a_modification(session: Session) -> None:
    order = save_order(session)
    add(session, order.name)
    order.name = "discarded"


def add_before_a_deletion(session: Session) -> None:
    order = save_order(session)
    add(session, order.name)
    session.delete(order)


def add_before_a_bulk_insert(session: Session) -> None:
    add(session)
    session.execute(insert(Order), [{"name": "first"}, {"name": "second"}])


def add_after_a_statement_without_parameters(session: Session) -> None:
    session.connection().exec_driver_sql("DELETE FROM orders WHERE id = 0", execution_options={"no_parameters": True})
    add(session)


def add_before_a_write_that_fails(session: Session) -> None:
    add(session)
    with pytest.raises(IntegrityError):
        session.execute(text("INSERT INTO orders (name) VALUES (NULL)"))


def add_after_an_inbox_record(session: Session) -> None:
    assert Inbox("billing").once(session, unique_order_name())
    add(session)


def add_and_roll_back(session: Session) -> None:
    add(session)
    session.rollback()


def add_in_a_savepoint_that_rolls_back(session: Session) -> None:
    with suppress(RequestFailedError), session.begin_nested():
        with session.begin_nested():
            add(session)
        raise RequestFailedError


def add_and_commit(session: Session) -> None:
    add(session)
    session.commit()


def add_and_commit_with_an_open_savepoint(session: Session) -> None:
    with session.begin():
        session.begin_nested()
        add(session)


def add_and_commit_the_connection(session: Session) -> None:
    add(session)
    session.connection().commit()


def add_and_fail_to_commit(session: Session) -> None:
    @event.listens_for(session, "before_commit")
    def refuse(_session: Session) -> None:
        raise RequestFailedError

    add(session)
    with pytest.raises(RequestFailedError):
        session.commit()


CORRECT_PROGRAMS = [
    flush_and_add,
    flush_and_add_in_a_released_savepoint,
    flush_and_add_before_nested_savepoints_roll_back,
    add_after_a_new_object,
    add_before_a_new_object,
    add_before_a_modification,
    add_before_a_deletion,
    add_before_a_bulk_insert,
    add_after_a_statement_without_parameters,
    add_before_a_write_that_fails,
    add_after_an_inbox_record,
    add_and_roll_back,
    add_in_a_savepoint_that_rolls_back,
    add_and_commit,
    add_and_commit_with_an_open_savepoint,
    add_and_fail_to_commit,
]


def close_after(program: Program, engine: Engine) -> object:
    with Session(engine) as session:
        return program(session)


def abandon_after(program: Program, engine: Engine) -> object:
    result = program(Session(engine))
    gc.collect()
    return result


# Each test has a new engine and outbox, so these are also the first transactions that the outbox sees.
@ON_EACH_DIALECT
@pytest.mark.parametrize("end_after", [close_after, abandon_after])
@pytest.mark.parametrize("program", LOSING_PROGRAMS)
def test_an_event_that_is_discarded_without_data_is_reported_once(
    engine: Engine, program: Program, end_after: Callable[..., object], caplog: pytest.LogCaptureFixture
) -> None:
    event_id = end_after(program, engine)
    gc.collect()

    (error,) = list_errors(caplog)
    assert error.startswith("[PB-032]")
    assert f"1 event(s) or task(s) will never be sent: order.created ({event_id})." in error
    assert "Move the call before the commit()" in error


def raises_for_the_late_event() -> Any:
    return pytest.raises(EventsDiscardedError, match=r"PB-032.* 1 event\(s\) .* order.created")


@ON_EACH_DIALECT
@pytest.mark.parametrize("program", LATE_PROGRAMS)
def test_closing_a_session_raises_for_an_event_after_its_commit(
    engine: Engine, program: Program, caplog: pytest.LogCaptureFixture
) -> None:
    with raises_for_the_late_event(), Session(engine) as session:
        event_id = program(session)

    (error,) = list_errors(caplog)
    assert str(event_id) in error
    assert cast("Any", engine.pool).checkedout() == 0

    with session:  # The error does not recur.
        add_and_commit(session)


@ON_SQLITE
def test_a_late_event_is_only_logged_if_the_session_fails_or_is_abandoned(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with suppress(RequestFailedError), Session(engine) as session:
        add_after_the_commit(session)
        raise RequestFailedError
    abandon_after(add_after_the_commit, engine)

    assert len(list_errors(caplog)) == 2


@ON_SQLITE
@pytest.mark.parametrize("program", [*CORRECT_PROGRAMS, add_and_commit_the_connection])
def test_a_correct_program_may_follow_a_commit(
    engine: Engine, program: Program, caplog: pytest.LogCaptureFixture
) -> None:
    with Session(engine) as session:
        session.execute(select(1))
        session.commit()
        program(session)

    assert list_errors(caplog) == []


def write_order(connection: Connection) -> None:
    connection.execute(insert(Order).values(name="saved"))


def add_after_the_connections_commit(connection: Connection) -> None:
    write_order(connection)
    connection.commit()
    add(connection)


@ON_EACH_DIALECT
def test_closing_a_connection_raises_for_an_event_after_its_commit(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):  # The guards are installed only during the first time.
        with raises_for_the_late_event(), engine.connect() as connection:
            add_after_the_connections_commit(connection)
            connection.execute(select(Order))
            with connection.begin_nested() as savepoint:
                add(connection)
                savepoint.rollback()

    assert len(list_errors(caplog)) == 2
    assert connection.closed
    assert cast("Any", engine.pool).checkedout() == 0


@ON_SQLITE
@pytest.mark.parametrize("steps", ["add commit", "add rollback", "add write", "write add", "add commit write"])
def test_a_connection_that_ends_or_writes_in_its_next_transaction_closes_as_usual(
    engine: Engine, steps: str, caplog: pytest.LogCaptureFixture
) -> None:
    actions: Any = {"add": add, "write": write_order, "commit": Connection.commit, "rollback": Connection.rollback}
    with engine.connect() as connection:
        for step in ["add", "commit", *steps.split()]:
            actions[step](connection)

    assert list_errors(caplog) == []


@ON_SQLITE
@pytest.mark.parametrize("is_closed", [True, False], ids=["closed", "abandoned"])
@pytest.mark.parametrize("follows_rollback", [True, False])
def test_a_connection_that_discards_only_events_logs_that_once_and_does_not_raise(
    engine: Engine, is_closed: bool, follows_rollback: bool, caplog: pytest.LogCaptureFixture
) -> None:
    connection = engine.connect()
    if follows_rollback:
        add(connection)
        write_order(connection)
        connection.rollback()

    add(connection)
    if is_closed:
        connection.close()
    del connection
    gc.collect()

    assert len(list_errors(caplog)) == 1
    assert f"A connection was {'closed' if is_closed else 'abandoned'} without a commit, so 1 event" in caplog.text


@on_drivers("sqlite-aiosqlite", "postgres-asyncpg", fixture="async_engine")
@pytest.mark.parametrize("open_target", [AsyncSession, AsyncEngine.connect])
@pytest.mark.parametrize("failure", [None, RequestFailedError, asyncio.CancelledError])
def test_an_async_close_raises_for_a_late_event_unless_that_hides_an_exception(
    async_engine: AsyncEngine, open_target: Any, failure: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def place_order() -> None:
        async with open_target(async_engine) as target:
            await target.execute(insert(Order).values(name="saved"))
            await target.commit()
            await AsyncOutbox().add(target, order_created("unused"), to="orders")
            if failure is not None:
                raise failure

    with pytest.raises(failure or EventsDiscardedError):
        asyncio.run(place_order())

    assert len(list_errors(caplog)) == 1


@ON_SQLITE
def test_a_loss_is_logged_after_the_application_has_disabled_the_existing_loggers(engine: Engine) -> None:
    script = f"""if True:
        import logging.config
        from sqlalchemy import create_engine, orm
        from pillarbox import Event, Outbox

        logging.config.dictConfig({{"version": 1}})
        with orm.Session(create_engine("{engine.url}")) as session:
            Outbox().add(session, Event({{}}, type="order.created"), to="orders")
    """
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)

    assert result.stderr.count("[PB-032]") == 1


@ON_SQLITE
@with_each_nesting
def test_exactly_the_events_that_nested_savepoints_keep_are_reported(
    engine: Engine, endings: tuple[str, ...], caplog: pytest.LogCaptureFixture
) -> None:
    with Session(engine) as session:
        kept_ids = run_at_each_depth(session, endings, lambda: add(session))

    (error,) = list_errors(caplog)
    assert f"{len(kept_ids)} event(s)" in error
    assert all(event_id in error for event_id in kept_ids)


@ON_EACH_DIALECT
@pytest.mark.parametrize("end_after", [close_after, abandon_after])
@pytest.mark.parametrize("program", [*CORRECT_PROGRAMS, add_and_commit_the_connection])
def test_a_correct_program_causes_no_report(
    engine: Engine, program: Program, end_after: Callable[..., object], caplog: pytest.LogCaptureFixture
) -> None:
    end_after(program, engine)

    assert list_errors(caplog) == []


@ON_SQLITE
def test_a_report_of_a_thousand_events_still_has_its_remedy(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    with Session(engine) as session:
        add(session)
        Outbox().add_all(session, [order_created("unused")] * 999, to="orders")

    (error,) = list_errors(caplog)
    assert "1000 event(s)" in error
    assert error.endswith("call rollback().")


@ON_SQLITE
def test_a_script_that_exits_without_a_commit_reports_its_event_once(engine: Engine) -> None:
    script = f"""if True:
        import os, sys
        from sqlalchemy import create_engine, orm
        from pillarbox import Event, Outbox

        session = orm.Session(create_engine("{engine.url}"))
        Outbox().add(session, Event({{}}, type="order.created"), to="orders")

        if os.fork() == 0:
            sys.exit()  # The event belongs to the parent process.
        os.wait()
    """
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)

    assert result.stderr.count("[PB-032] A session was abandoned without a commit") == 1


# Frameworks


@ON_SQLITE
def test_removing_a_scoped_session_reports_its_event(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    session: Any = scoped_session(sessionmaker(engine))
    event_id = add_after_the_commit(session)
    with raises_for_the_late_event():
        session.remove()

    (error,) = list_errors(caplog)
    assert event_id in error


@ON_SQLITE
def test_flask_reports_each_request_that_adds_after_its_commit(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    session: Any = SQLAlchemy(app).session

    @app.post("/wrong")
    def commit_and_add() -> str:
        return add_after_the_commit(session)

    @app.post("/invalid")
    def fail_before_the_commit() -> tuple[str, int]:
        flush_and_add(session)
        return "", 400

    assert app.test_client().post("/invalid").status_code == 400
    for _ in range(20):
        with raises_for_the_late_event():
            app.test_client().post("/wrong")

    assert len(set(list_errors(caplog))) == 20


@on_drivers("sqlite-aiosqlite", "postgres-asyncpg", "mysql-aiomysql", fixture="async_engine")
def test_fastapi_reports_a_request_that_adds_after_its_commit(
    async_engine: AsyncEngine, caplog: pytest.LogCaptureFixture
) -> None:
    app = FastAPI()

    async def get_session() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(async_engine) as session:
            yield session

    @app.post("/")
    async def place_order(fails: bool, session: Any = Depends(get_session)) -> str:
        session.add(Order(name="saved"))
        if not fails:
            await session.commit()

        queued = await AsyncOutbox().add(session, order_created("unused"), to="orders")
        if fails:
            raise RequestFailedError
        return str(queued.id)

    with TestClient(app, raise_server_exceptions=False) as client:
        assert client.post("/?fails=true").status_code == 500
        event_id = client.post("/?fails=false").json()

    (error,) = list_errors(caplog)
    assert event_id in error


# Sessions in an outer transaction

JOIN_MODES = pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])


def run_in_outer_transaction(program: Program, engine: Engine, mode: Any) -> object:
    """Do as a test's fixture does, which has written its own rows."""
    with engine.connect() as connection:
        connection.execute(insert(Order).values(name="fixture"))
        with Session(connection, join_transaction_mode=mode) as session:
            result = program(session)
        connection.rollback()

    return result


# Without a savepoint, only the pytest plugin can tell a fixture's transaction from the application's.
@ON_SQLITE
def test_a_lost_event_is_reported_inside_a_tests_outer_transaction(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    event_id = run_in_outer_transaction(add_after_another_sessions_commit, engine, "create_savepoint")

    (error,) = list_errors(caplog)
    assert str(event_id) in error


@ON_SQLITE
def test_an_event_that_a_sessions_savepoint_discards_is_reported_although_the_outer_transaction_commits(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        engine.begin() as connection,
        raises_for_the_late_event(),
        Session(connection, join_transaction_mode="create_savepoint") as session,
    ):
        event_id = add_after_the_commit(session)

    (error,) = list_errors(caplog)
    assert event_id in error


@ON_SQLITE
def test_a_session_closes_as_usual_if_the_connections_owner_decides(engine: Engine) -> None:
    name = unique_order_name()
    with engine.begin() as connection, Session(connection) as session:
        save_order(session)
        add(session, name)

    with engine.connect() as connection, Session(connection) as session:
        save_order(session)
        add(session, name)
        connection.rollback()

    assert count_events(engine, name) == 1


def write_after_another_session_has_ended(session: Session) -> None:
    add(session)
    with Session(session.get_bind()) as other:
        other.execute(select(Order))
    session.execute(insert(Order).values(name="discarded"))


@ON_SQLITE
@JOIN_MODES
@pytest.mark.parametrize("program", [*CORRECT_PROGRAMS, write_after_another_session_has_ended])
def test_a_correct_program_causes_no_report_inside_a_tests_outer_transaction(
    engine: Engine, program: Program, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    run_in_outer_transaction(program, engine, mode)

    assert list_errors(caplog) == []


@ON_SQLITE
@pytest.mark.parametrize("is_closed", [True, False])
def test_an_event_that_the_outer_transaction_commits_is_not_reported(
    engine: Engine, is_closed: bool, caplog: pytest.LogCaptureFixture
) -> None:
    name = unique_order_name()
    with engine.connect() as connection:
        with connection.begin():
            session = Session(connection)
            add(session, name)
            if is_closed:
                session.close()

            del session
            gc.collect()

        connection.begin().rollback()

    assert count_events(engine, name) == 1
    assert list_errors(caplog) == []


@ON_SQLITE
def test_a_session_that_always_restarts_its_savepoint_can_commit_and_roll_back(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with engine.connect() as connection, Session(connection) as session:
        connection.begin()
        session.begin_nested()

        @event.listens_for(session, "after_transaction_end")
        def restart_savepoint(_session: Session, transaction: Any) -> None:
            if transaction.nested and not transaction.parent.nested:
                session.begin_nested()

        for end_transaction in (session.commit, session.rollback, session.commit):
            add(session)
            end_transaction()

    assert list_errors(caplog) == []


# Other applications are unaffected


@on_drivers("postgres-psycopg")
def test_a_session_still_runs_a_statement_that_is_not_a_string(engine: Engine) -> None:
    statement: Any = b"SELECT 7"
    with Session(engine) as session:
        assert session.connection().exec_driver_sql(statement).scalar_one() == 7


@ON_SQLITE
def test_an_abandoned_session_that_its_own_object_refers_to_returns_its_connection(engine: Engine) -> None:
    def fail_request(session: Session) -> None:
        order = Order(name="discarded")
        vars(order)["repository"] = session
        session.add(order)
        add(session)

    abandon_after(fail_request, engine)

    pool: Any = engine.pool
    assert pool.checkedout() == 0


@on_drivers("mysql-pymysql")
def test_a_two_phase_session_reports_its_event_too(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    with raises_for_the_late_event(), Session(engine, twophase=True) as session:
        event_id = add_after_the_commit(session)

    (error,) = list_errors(caplog)
    assert event_id in error


# Calls without `await`


@ON_AIOSQLITE
@pytest.mark.parametrize("ending", ["close", "rollback"])
def test_a_call_that_is_never_awaited_is_reported_without_a_commit(
    async_engine: AsyncEngine, ending: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def place_order() -> None:
        async with AsyncSession(async_engine) as session:
            AsyncOutbox().add(session, order_created("unused"), to="orders")  # type: ignore[unused-coroutine]
            await getattr(session, ending)()

    with pytest.warns(RuntimeWarning, match=r"'pillarbox add\(\)' was never awaited") as caught:
        asyncio.run(place_order())

    (error,) = list_errors(caplog)
    assert error.startswith("[PB-026] add() was never awaited")
    assert caught.pop(RuntimeWarning).filename == __file__


@ON_AIOSQLITE
@pytest.mark.parametrize("feature", ["outbox", "inbox"])
def test_a_connections_first_transaction_does_not_commit_after_a_call_without_await(
    async_engine: AsyncEngine, feature: str
) -> None:
    name = unique_order_name()

    async def place_order() -> None:
        async with async_engine.connect() as connection:
            await connection.execute(insert(Order).values(name=name))
            if feature == "outbox":
                AsyncOutbox().add(connection, order_created(name), to="orders")  # type: ignore[unused-coroutine]
            else:
                AsyncInbox("billing").once(connection, name)  # type: ignore[unused-coroutine]

            with pytest.raises(NotAwaitedError):
                await connection.commit()

            await connection.rollback()
            assert await connection.scalar(select(Order.id).where(Order.name == name)) is None
            await connection.commit()

    asyncio.run(place_order())

"""An ``after_commit`` hook runs once after the outermost commit, and its errors never reach the caller."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.orm.session import JoinTransactionMode

from pillarbox import after_commit, sqlite_engine
from pillarbox.errors import ConfigError, SessionTypeError
from tests.support.outbox.shop import Order, count_orders, on_drivers, unique_order_name

SYNC = on_drivers("sqlite-pysqlite", "postgres-psycopg", "mysql-pymysql")
ASYNC = on_drivers("sqlite-aiosqlite", "postgres-asyncpg", "mysql-aiomysql", fixture="async_engine")


@SYNC
def test_a_hook_runs_once_after_the_commit_and_sees_what_was_committed(engine: Engine) -> None:
    name, seen = unique_order_name(), list[int]()
    with Session(engine) as session:
        session.add(Order(name=name))
        session.flush()
        assert after_commit(session, lambda: seen.append(count_orders(engine, name)))
        assert seen == []
        session.commit()
        assert seen == [1]
        session.add(Order(name=name))
        session.commit()  # this second commit must not run the hook again
    assert seen == [1]


@SYNC
def test_hooks_run_in_order_and_belong_to_one_transaction(engine: Engine) -> None:
    seen: list[str] = []
    with Session(engine) as session:
        for round_ in ("first", "second"):
            session.add(Order(name=unique_order_name()))
            after_commit(session, lambda r=round_: seen.append(f"{r} a"))  # type: ignore[misc]
            after_commit(session, lambda r=round_: seen.append(f"{r} b"))  # type: ignore[misc]
            session.commit()
    assert seen == ["first a", "first b", "second a", "second b"]


@SYNC
@pytest.mark.parametrize("ending", ["rollback", "close", "exception", "failed flush"])
def test_a_hook_does_not_run_when_the_transaction_does_not_commit(engine: Engine, ending: str) -> None:
    seen: list[str] = []
    with Session(engine) as session:
        session.add(Order(name=unique_order_name()))
        session.flush()
        after_commit(session, lambda: seen.append("ran"))
        if ending == "rollback":
            session.rollback()
        elif ending == "close":
            session.close()
        elif ending == "exception":
            with pytest.raises(RuntimeError), session:
                raise RuntimeError
        else:
            session.add(Order(name=None))
            with pytest.raises(IntegrityError):
                session.commit()
            session.rollback()
        session.add(Order(name=unique_order_name()))
        session.commit()
    assert seen == []


@SYNC
def test_a_savepoint_drops_its_hooks_on_rollback_and_keeps_them_on_release(
    engine: Engine,
) -> None:
    seen: list[str] = []

    def hook(name: str) -> None:
        after_commit(session, lambda: seen.append(name))

    with Session(engine) as session:
        session.add(Order(name=unique_order_name()))
        hook("before")
        with session.begin_nested():
            hook("released")
            with session.begin_nested() as inner:
                hook("rolled back")
                inner.rollback()
        with session.begin_nested() as outer:
            hook("in the outer savepoint")
            with session.begin_nested():
                hook("released inside the outer savepoint")
            session.begin_nested()
            hook("still open inside the outer savepoint")
            outer.rollback()
        savepoint = session.begin_nested()
        hook("rolled back after an error")
        session.add(Order(name=None))
        with pytest.raises(IntegrityError):
            session.flush()
        savepoint.rollback()
        hook("after")
        assert seen == []
        session.commit()
    assert seen == ["before", "released", "after"]


@SYNC
def test_a_hook_error_is_logged_and_affects_neither_the_caller_nor_the_next_hook(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    name, seen = unique_order_name(), list[str]()

    def broken() -> None:
        raise RuntimeError("the cache is unavailable")

    with Session(engine) as session, session.begin():
        session.add(Order(name=name))
        after_commit(session, broken)
        after_commit(session, lambda: seen.append("next"))
    assert (count_orders(engine, name), seen) == (1, ["next"])
    assert "the cache is unavailable" in caplog.text
    assert "broken" in caplog.text


@SYNC
def test_without_a_transaction_a_hook_runs_only_with_fallback_run(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[str] = []
    with Session(engine) as session:
        assert not after_commit(session, lambda: seen.append("skipped"))
        assert "is not called" in caplog.text
        assert not after_commit(session, lambda: seen.append("run"), fallback="run")
        assert seen == ["run"]
        session.add(Order(name=unique_order_name()))
        session.commit()
    assert seen == ["run"]


@SYNC
def test_hooks_of_a_session_in_an_external_transaction_run_only_if_the_session_controls_it(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[str] = []
    with engine.connect() as connection:
        modes: list[JoinTransactionMode] = ["create_savepoint", "control_fully", "rollback_only"]
        for mode in modes:
            outer = connection.begin()
            with Session(connection, join_transaction_mode=mode) as session:
                session.execute(text("SELECT 1"))
                after_commit(session, lambda m=mode: seen.append(m))  # type: ignore[misc]
                session.commit()
            if outer.is_active:
                outer.rollback()
        assert seen == ["control_fully"]  # only in this mode does session.commit() commit the connection
        assert "its connection is in an outer transaction" in caplog.text
        with Session(connection) as session:
            session.execute(text("SELECT 1"))
            after_commit(session, lambda: seen.append("its own"))
            session.commit()
    assert seen[1:] == ["its own"]


@SYNC
def test_a_hook_cannot_register_another_hook_on_the_finished_transaction(engine: Engine) -> None:
    seen: list[bool] = []
    with Session(engine) as session, session.begin():
        session.add(Order(name=unique_order_name()))
        after_commit(session, lambda: seen.append(after_commit(session, lambda: seen.append(True))))
    assert seen == [False]


@SYNC
def test_hooks_work_with_scoped_sessions_and_without_autobegin(engine: Engine) -> None:
    seen: list[str] = []
    scoped = scoped_session(sessionmaker(engine))
    scoped.add(Order(name=unique_order_name()))
    scoped.flush()
    after_commit(scoped, lambda: seen.append("scoped"))
    scoped.commit()
    scoped.remove()
    with Session(engine, autobegin=False) as session:
        assert not after_commit(session, lambda: seen.append("never"))
        with session.begin():
            after_commit(session, lambda: seen.append("begun"))
    assert seen == ["scoped", "begun"]


@ASYNC
def test_an_async_hook_is_awaited_within_the_commit(async_engine: AsyncEngine, reader: Engine) -> None:
    name, seen = unique_order_name(), list[int]()

    async def count() -> None:
        async with AsyncSession(async_engine) as other:
            result = await other.execute(text("SELECT count(*) FROM orders WHERE name = :n"), {"n": name})
            seen.append(result.scalar_one())

    async def sell() -> None:
        async with async_sessionmaker(async_engine)() as session:
            session.add(Order(name=name))
            await session.flush()
            after_commit(session, count)
            after_commit(session, lambda: seen.append(count_orders(reader, name)))
            await session.commit()

    asyncio.run(sell())
    assert seen == [1, 1]


@ASYNC
def test_async_sessions_handle_rollback_close_and_savepoints_like_sync_ones(
    async_engine: AsyncEngine, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[str] = []

    async def broken() -> None:
        raise RuntimeError("the cache is unavailable")

    async def sell() -> None:
        async with AsyncSession(async_engine) as session:
            assert not after_commit(session, broken)
            await insert("rolled back", session)
            await session.rollback()
            await insert("kept", session)
            after_commit(session, broken)
            async with session.begin_nested() as inner:
                await insert("undone", session)
                await inner.rollback()
            await session.commit()
            await insert("closed", session)

    async def insert(name: str, session: AsyncSession) -> None:
        session.add(Order(name=unique_order_name()))
        await session.flush()
        after_commit(session, lambda: seen.append(name))

    asyncio.run(sell())
    assert seen == ["kept"]
    assert "the cache is unavailable" in caplog.text


@SYNC
def test_invalid_sessions_hooks_and_fallbacks_are_refused(engine: Engine) -> None:
    async def async_hook() -> None: ...

    not_a_session: Any = engine
    with pytest.raises(SessionTypeError):
        after_commit(not_a_session, print)
    with Session(engine) as session, pytest.raises(SessionTypeError):
        after_commit(session, async_hook)
    with Session(engine) as session, pytest.raises(ConfigError):
        after_commit(session, print, fallback="perhaps")  # type: ignore[arg-type]
    with pytest.raises(SessionTypeError):
        after_commit(AsyncSession(), async_hook, fallback="run")


def test_a_plain_function_that_returns_an_awaitable_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def async_hook() -> None: ...

    caplog.set_level(logging.ERROR)
    with Session(sqlite_engine("sqlite://")) as session, session.begin():
        after_commit(session, lambda: async_hook())
    assert "cannot await the function's result" in caplog.text

"""Atomic adds through AsyncSession, async_scoped_session and AsyncConnection, on each asynchronous driver."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import pytest
from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncEngine,
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)

from pillarbox import AsyncInbox, AsyncOutbox, Inbox, Outbox
from pillarbox.errors import NotAwaitedError, PillarboxError, SessionClosedError, SessionTypeError
from tests.support.databases.savepoints import roll_back_nested_savepoints
from tests.support.outbox.shop import (
    Order,
    count_events,
    count_orders,
    insert_order,
    on_drivers,
    order_created,
    unique_order_name,
    with_driver,
)

Caller = Callable[[AsyncEngine], AbstractAsyncContextManager["Any"]]


@asynccontextmanager
async def open_session(engine: AsyncEngine) -> AsyncIterator[AsyncSession]:
    async with AsyncSession(engine) as session:
        yield session


@asynccontextmanager
async def open_scoped_session(engine: AsyncEngine) -> AsyncIterator[async_scoped_session[AsyncSession]]:
    session = async_scoped_session(async_sessionmaker(engine), scopefunc=asyncio.current_task)
    yield session
    await session.remove()


@asynccontextmanager
async def open_connection(engine: AsyncEngine) -> AsyncIterator[AsyncConnection]:
    async with engine.connect() as connection:
        yield connection


CALLERS = [open_session, open_scoped_session, open_connection]


async def save(caller: Any, name: str) -> None:
    if isinstance(caller, AsyncConnection):
        await caller.run_sync(insert_order, name)
    else:
        caller.add(Order(name=name))
        await caller.flush()


def run(engine: AsyncEngine, scenario: Callable[[], Awaitable[None]]) -> None:
    async def run_and_dispose() -> None:
        try:
            await scenario()
        finally:
            await engine.dispose()

    asyncio.run(run_and_dispose())


@pytest.mark.parametrize(("open_caller", "bound"), [*((opener, True) for opener in CALLERS), (open_session, False)])
def test_after_a_commit_both_rows_exist_and_after_a_rollback_neither(
    async_engine: AsyncEngine, reader: Engine, bound: bool, open_caller: Caller
) -> None:
    outbox = AsyncOutbox(async_engine if bound else None)
    kept, rolled_back = unique_order_name(), unique_order_name()

    async def scenario() -> None:
        async with open_caller(async_engine) as caller:
            await save(caller, kept)
            await outbox.add(caller, order_created(kept), to="orders")
            await caller.commit()
            await save(caller, rolled_back)
            await outbox.add_all(caller, [order_created(rolled_back)], to="orders")
            await caller.rollback()

    run(async_engine, scenario)
    assert (count_orders(reader, kept), count_events(reader, kept)) == (1, 1)
    assert (count_orders(reader, rolled_back), count_events(reader, rolled_back)) == (0, 0)


@pytest.mark.parametrize("open_caller", CALLERS)
def test_rolling_back_a_savepoint_removes_its_events(
    async_engine: AsyncEngine, reader: Engine, open_caller: Caller
) -> None:
    """An event exists if and only if every transaction and savepoint around it commits."""
    outbox = AsyncOutbox(async_engine)
    inside, after = unique_order_name(), unique_order_name()

    async def scenario() -> None:
        async with open_caller(async_engine) as caller:
            savepoint = await caller.begin_nested()
            await outbox.add(caller, order_created(inside), to="orders")
            await savepoint.rollback()
            await outbox.add(caller, order_created(after), to="orders")
            await caller.commit()

    run(async_engine, scenario)
    assert (count_events(reader, inside), count_events(reader, after)) == (0, 1)


def test_add_all_and_an_add_in_a_separate_task_are_both_stored(async_engine: AsyncEngine, reader: Engine) -> None:
    outbox = AsyncOutbox(async_engine)
    names = [unique_order_name() for _ in range(20)]

    async def scenario() -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            await outbox.add_all(session, map(order_created, names[1:]), to="orders")
            await asyncio.create_task(outbox.add(session, order_created(names[0]), to="orders"))

    run(async_engine, scenario)
    assert [count_events(reader, name) for name in names] == [1] * 20


def test_concurrent_adds_on_one_session_do_not_mix_up_their_rows(async_engine: AsyncEngine, reader: Engine) -> None:
    """SQLAlchemy advises against concurrent use of a session, but some drivers allow it. No event may be lost."""
    outbox = AsyncOutbox(async_engine)
    names = [unique_order_name() for _ in range(5)]

    async def scenario() -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            await outbox.add(session, order_created(names[0]), to="orders")
            await asyncio.gather(*(outbox.add(session, order_created(name), to="orders") for name in names[1:]))

    run(async_engine, scenario)
    assert [count_events(reader, name) for name in names] == [1] * 5


@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_an_unawaited_add_outside_a_transaction_does_not_affect_the_next_user_of_the_connection(shops: Any) -> None:
    engine = create_async_engine(with_driver(shops.url("sqlite"), "sqlite+aiosqlite"), pool_size=1, max_overflow=0)
    outbox = AsyncOutbox(engine)

    async def scenario() -> None:
        async with engine.connect() as connection:
            outbox.add(connection, order_created(unique_order_name()), to="orders")
        async with engine.begin() as connection:
            await connection.run_sync(insert_order, unique_order_name())

    run(engine, scenario)


@pytest.mark.parametrize("open_caller", CALLERS)
@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_an_unawaited_add_fails_the_commit_and_nothing_is_committed(
    async_engine: AsyncEngine, reader: Engine, open_caller: Caller
) -> None:
    outbox = AsyncOutbox(async_engine)
    name, later = unique_order_name(), unique_order_name()

    async def scenario() -> None:
        async with open_caller(async_engine) as caller:
            await save(caller, name)
            outbox.add(caller, order_created(name), to="orders")
            with pytest.raises(NotAwaitedError, match=r"PB-026.*add\(\).*Fix: Write `await"):
                await caller.commit()
            await caller.rollback()
            await outbox.add(caller, order_created(later), to="orders")
            await caller.commit()

    run(async_engine, scenario)
    assert (count_orders(reader, name), count_events(reader, name), count_events(reader, later)) == (0, 0, 1)


@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_an_unawaited_add_fails_the_commit_of_an_otherwise_unused_session(
    async_engine: AsyncEngine,
) -> None:
    async def scenario() -> None:
        with pytest.raises(NotAwaitedError):
            async with AsyncSession(async_engine) as session, session.begin():
                AsyncOutbox(async_engine).add_all(session, [order_created("x")], to="orders")

    run(async_engine, scenario)


def test_an_add_that_was_awaited_and_failed_is_not_pending(async_engine: AsyncEngine) -> None:
    async def scenario() -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            with pytest.raises(PillarboxError, match="PB-014"):
                await AsyncOutbox(async_engine).add(session, order_created("x"))

    run(async_engine, scenario)


@pytest.mark.parametrize("open_caller", [open_session, open_connection])
@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_a_rollback_clears_an_unawaited_add(async_engine: AsyncEngine, reader: Engine, open_caller: Caller) -> None:
    outbox = AsyncOutbox(async_engine)
    name = unique_order_name()

    async def scenario() -> None:
        async with open_caller(async_engine) as caller:
            await caller.begin()
            outbox.add(caller, order_created(name), to="orders")
            await caller.rollback()
            await outbox.add(caller, order_created(name), to="orders")
            await caller.commit()

    run(async_engine, scenario)
    assert count_events(reader, name) == 1


def add(caller: Any) -> Any:
    return AsyncOutbox().add(caller, order_created("unused"), to="orders")


async def forget_one_of_two_calls(caller: Any) -> None:
    add(caller)
    await add(caller)


async def forget_a_call_beside_a_task(caller: Any) -> None:
    add(caller)
    await asyncio.create_task(add(caller))


async def forget_a_call_in_a_released_savepoint(caller: Any) -> None:
    async with caller.begin_nested():
        add(caller)


async def forget_a_call_before_a_savepoint_that_rolls_back(caller: Any) -> None:
    add(caller)
    savepoint = await caller.begin_nested()
    await savepoint.rollback()


async def forget_a_call_before_nested_savepoints_roll_back(caller: Any) -> None:
    add(caller)
    await caller.run_sync(roll_back_nested_savepoints)


async def forget_a_call_in_a_savepoint_whose_inner_one_rolls_back(caller: Any) -> None:
    async with caller.begin_nested():
        await forget_a_call_before_a_savepoint_that_rolls_back(caller)


async def forget_a_call_in_the_second_transaction(caller: Any) -> None:
    await add(caller)
    await caller.commit()
    add(caller)


async def forget_a_call_and_await_one_from_before_a_rollback(caller: Any) -> None:
    earlier = add(caller)
    await caller.rollback()
    add(caller)
    await earlier


@on_drivers("sqlite-aiosqlite", fixture="async_engine")
@pytest.mark.parametrize("open_caller", [open_session, open_connection])
@pytest.mark.parametrize(
    "program",
    [
        forget_one_of_two_calls,
        forget_a_call_beside_a_task,
        forget_a_call_in_a_released_savepoint,
        forget_a_call_before_a_savepoint_that_rolls_back,
        forget_a_call_before_nested_savepoints_roll_back,
        forget_a_call_in_a_savepoint_whose_inner_one_rolls_back,
        forget_a_call_in_the_second_transaction,
        forget_a_call_and_await_one_from_before_a_rollback,
    ],
)
@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_no_later_step_hides_an_unawaited_add(
    async_engine: AsyncEngine, reader: Engine, open_caller: Caller, program: Callable[[Any], Awaitable[None]]
) -> None:
    name = unique_order_name()

    async def scenario() -> None:
        async with open_caller(async_engine) as caller:
            await caller.begin()
            await program(caller)
            await save(caller, name)
            with pytest.raises(NotAwaitedError, match=r"1 call\(s\)"):
                await caller.commit()

    run(async_engine, scenario)
    assert count_orders(reader, name) == 0


@on_drivers("mysql-asyncmy", fixture="async_engine")
@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_an_unawaited_add_fails_a_two_phase_commit_but_not_the_next_one(
    async_engine: AsyncEngine, reader: Engine
) -> None:
    name = unique_order_name()

    async def scenario() -> None:
        async with async_engine.connect() as connection, AsyncSession(connection, twophase=True) as session:
            await save(session, name)
            add(connection)
            with pytest.raises(NotAwaitedError):
                await session.commit()

            await session.rollback()
            await save(session, name)
            await session.commit()

    run(async_engine, scenario)
    assert count_orders(reader, name) == 1


@on_drivers("mysql-asyncmy", fixture="async_engine")
@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_an_unawaited_add_fails_a_two_phase_commit_without_prepare(async_engine: AsyncEngine, reader: Engine) -> None:
    name = unique_order_name()

    async def scenario() -> None:
        async with async_engine.connect() as connection:
            transaction = await connection.run_sync(Connection.begin_twophase)
            await save(connection, name)
            add(connection)
            with pytest.raises(NotAwaitedError):
                await connection.run_sync(lambda _: transaction.commit())

    run(async_engine, scenario)
    assert count_orders(reader, name) == 0


@on_drivers("mysql-asyncmy", fixture="async_engine")
@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_an_unawaited_add_does_not_roll_back_a_prepared_transaction(async_engine: AsyncEngine, reader: Engine) -> None:
    name = unique_order_name()

    async def scenario() -> None:
        async with async_engine.connect() as connection:
            transaction = await connection.run_sync(Connection.begin_twophase)
            await save(connection, name)
            await connection.run_sync(lambda _: transaction.prepare())
            add(connection)
            await connection.run_sync(lambda _: transaction.commit())

            with pytest.raises(NotAwaitedError):
                async with connection.begin():
                    await save(connection, name)

    run(async_engine, scenario)
    assert count_orders(reader, name) == 1


def test_a_sync_async_mismatch_names_the_class_to_use(async_engine: AsyncEngine) -> None:
    async def scenario() -> None:
        async with AsyncSession(async_engine) as session:
            with pytest.raises(
                SessionTypeError, match=r"PB-027.*Outbox takes a Session.*got AsyncSession.*Use AsyncOutbox"
            ):
                Outbox().add(session, order_created("x"), to="orders")  # type: ignore[arg-type]
            with pytest.raises(SessionTypeError, match=r"AsyncOutbox takes an AsyncSession.*got Session.*Use Outbox"):
                AsyncOutbox().add(session.sync_session, order_created("x"), to="orders")  # type: ignore[arg-type]
            with pytest.raises(SessionTypeError, match=r"Use AsyncInbox"):
                Inbox("stock").once(session, "e")  # type: ignore[arg-type]
            with pytest.raises(SessionTypeError, match=r"Use Inbox"):
                AsyncInbox("stock").once(session.sync_session, "e")  # type: ignore[arg-type]

    run(async_engine, scenario)


def test_the_sync_outbox_works_inside_run_sync(async_engine: AsyncEngine, reader: Engine) -> None:
    name = unique_order_name()

    async def scenario() -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            await session.run_sync(lambda sync: Outbox(async_engine).add(sync, order_created(name), to="orders"))

    run(async_engine, scenario)
    assert count_events(reader, name) == 1


def test_a_closed_async_connection_is_refused(async_engine: AsyncEngine) -> None:
    async def scenario() -> None:
        connection = async_engine.connect()
        with pytest.raises(SessionClosedError, match="PB-022"):
            AsyncOutbox().add(connection, order_created("x"), to="orders")
        await connection.start()
        await connection.close()
        with pytest.raises(SessionClosedError, match="PB-022"):
            AsyncOutbox().add(connection, order_created("x"), to="orders")

    run(async_engine, scenario)


@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_the_async_inbox_records_an_event_once(async_engine: AsyncEngine) -> None:
    inbox, name = AsyncInbox("stock"), unique_order_name()
    results: list[bool] = []

    async def scenario() -> None:
        async with AsyncSession(async_engine) as session:
            for _ in range(2):
                results.append(await inbox.once(session, name))
                await session.commit()
            results.append(await AsyncInbox("mail").once(session, name))
            await session.rollback()
            results.append(await AsyncInbox("mail").once(session, name))
            inbox.once(session, "another")
            with pytest.raises(NotAwaitedError, match=r"once\(\)"):
                await session.commit()

    run(async_engine, scenario)
    assert results == [True, False, True, True]


@pytest.mark.parametrize(("sync_class", "async_class"), [(Outbox, AsyncOutbox), (Inbox, AsyncInbox)])
def test_the_sync_and_async_classes_have_the_same_signatures(sync_class: type, async_class: type) -> None:
    def signatures(cls: type) -> dict[str, list[tuple[str, Any, Any]]]:
        methods = {name: method for name, method in vars(cls).items() if not name.startswith("_") or name == "__init__"}
        return {
            name: [
                (parameter.name, parameter.kind, parameter.default)
                for parameter in inspect.signature(method).parameters.values()
            ]
            for name, method in methods.items()
        }

    assert signatures(sync_class) == signatures(async_class)

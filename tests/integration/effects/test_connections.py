"""The connections on which `Effects` writes its records, in production and in an application's tests."""

from __future__ import annotations

import asyncio
import multiprocessing
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, create_engine, event, func, make_url, select
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.pool import Pool

from pillarbox import Event, Pillarbox, Received, install
from pillarbox.db.schema import inbox_effect
from pillarbox.effects import Effects
from pillarbox.errors import ConfigError
from pillarbox.support import test_mode
from pillarbox.testing import OutboxRecorder
from tests.support.outbox.shop import on_drivers, unique_order_name

on_postgres_and_mysql = on_drivers("postgres-psycopg", "mysql-pymysql")
WAIT = 30.0


def charge(_key: str) -> str:
    return "paid"


def count_records(connection: Connection, event_id: object) -> int:
    return connection.scalars(select(func.count()).where(inbox_effect.c.event_id == str(event_id))).one()


def count_committed_records(engine: Engine, event_id: object) -> int:
    with engine.connect() as connection:
        return count_records(connection, event_id)


@pytest.fixture
def in_production(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(test_mode, "enabled", False)


@pytest.fixture
def open_connections() -> Iterator[set[object]]:
    """The connections that any engine has opened during the test, and has not closed."""
    connections = set[object]()
    listeners = {
        "connect": lambda connection, _: connections.add(connection),
        "close": lambda connection, _: connections.discard(connection),
    }
    for name, listener in listeners.items():
        event.listen(Pool, name, listener)
    yield connections
    for name, listener in listeners.items():
        event.remove(Pool, name, listener)


@on_postgres_and_mysql
def test_the_database_can_be_named_as_for_pillarbox(engine: Engine) -> None:
    forms: list[Any] = [engine.url, sessionmaker(engine), lambda: engine, lambda: sessionmaker(engine)]
    for database in forms:
        Effects("billing", database).call(event_id := unique_order_name(), "charge", charge)
        assert count_committed_records(engine, event_id) == 1
    with pytest.raises(ConfigError, match="not a session"):
        Effects("billing", Session(engine))  # type: ignore[arg-type]


@on_postgres_and_mysql
@pytest.mark.usefixtures("in_production")
def test_handlers_that_hold_the_whole_application_pool_can_record_effects(
    engine: Engine, open_connections: set[object]
) -> None:
    application, barrier = create_engine(engine.url, pool_timeout=1), threading.Barrier(15)
    effects = Effects("billing", application)

    def handle(event_id: str) -> object:
        with application.connect():
            barrier.wait(WAIT)
            return effects.call(event_id, "charge", charge)

    with ThreadPoolExecutor(15) as threads:
        assert [*threads.map(handle, [unique_order_name() for _ in range(15)])] == ["paid"] * 15
    application.dispose()
    assert 1 <= len(open_connections) <= 3


@on_postgres_and_mysql
@pytest.mark.usefixtures("in_production")
@pytest.mark.skipif("fork" not in multiprocessing.get_all_start_methods(), reason="needs fork()")
def test_a_forked_process_opens_its_own_connections(engine: Engine, open_connections: set[object]) -> None:
    effects, in_child = Effects("billing", engine), unique_order_name()
    assert not open_connections
    effects.call(unique_order_name(), "charge", charge)
    before = open_connections.copy()
    child = multiprocessing.get_context("fork").Process(target=effects.call, args=(in_child, "charge", charge))
    child.start()
    child.join(WAIT)
    assert child.exitcode == 0
    assert effects.call(in_child, "charge", lambda key: "again") == "paid"
    assert open_connections == before


@on_postgres_and_mysql
def test_no_connection_stays_open_in_a_test(engine: Engine, open_connections: set[object]) -> None:
    effects = Effects("billing", engine)
    effects.call(unique_order_name(), "charge", charge)
    assert not open_connections


@on_postgres_and_mysql
def test_a_test_that_rolls_back_leaves_no_record(engine: Engine, pillarbox_outbox: OutboxRecorder) -> None:
    pillarbox = Pillarbox(engine, broker="database")
    billing, effects = pillarbox.consumer("billing", sources=["orders"]), Effects("billing", engine)

    @billing.on("order.placed")
    def pay(event: Received[Any], session: Session) -> None:
        effects.call(event, "charge", charge)

    with engine.connect() as connection, connection.begin() as outer:
        with Session(connection, join_transaction_mode="create_savepoint") as session, session.begin():
            queued = pillarbox.add(session, Event({}, type="order.placed"), to="orders")
        pillarbox_outbox.deliver_to(billing)
        assert count_records(connection, queued.id) == 1
        outer.rollback()
    assert count_committed_records(engine, queued.id) == 0


@on_drivers("postgres-asyncpg", fixture="async_engine")
def test_an_async_test_that_rolls_back_leaves_no_record(
    async_engine: AsyncEngine, reader: Engine, pillarbox_outbox: OutboxRecorder
) -> None:
    sessions = async_sessionmaker(async_engine)
    pillarbox = Pillarbox(sessions, broker="database")
    billing, effects = pillarbox.consumer("billing", sources=["orders"]), Effects("billing", sessions)

    @billing.on("order.placed")
    async def pay(event: Received[Any], session: AsyncSession) -> None:
        await asyncio.to_thread(effects.call, event, "charge", charge)
        await effects.call_async(event, "notify", lambda key: asyncio.sleep(0))

    async def run_test() -> object:
        async with async_engine.connect() as connection, connection.begin() as outer:
            async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session, session.begin():
                queued = await pillarbox.add(session, Event({}, type="order.placed"), to="orders")
            await pillarbox_outbox.deliver_to_async(billing)
            assert await connection.run_sync(count_records, queued.id) == 2
            await outer.rollback()
        return queued.id

    assert count_committed_records(reader, asyncio.run(run_test())) == 0


@pytest.fixture
def rolled_back(engine: Engine) -> Iterator[Connection]:
    with engine.connect() as connection, connection.begin() as outer:
        yield connection
        outer.rollback()


@on_postgres_and_mysql
def test_a_direct_call_writes_in_the_transaction_of_a_fixture(engine: Engine, rolled_back: Connection) -> None:
    Effects("billing", engine).call(event_id := unique_order_name(), "charge", charge)
    assert (count_records(rolled_back, event_id), count_committed_records(engine, event_id)) == (1, 0)


def test_an_in_memory_database_in_a_transaction_is_rejected_with_advice() -> None:
    install(engine := create_engine("sqlite://"))
    with engine.begin() as connection:
        connection.execute(inbox_effect.delete())
        with pytest.raises(ConfigError, match="separate SQLite file"):
            Effects("billing", engine).call("e-1", "charge", charge)
    engine.dispose()


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_a_search_path_in_connect_args_applies_to_the_records(database_url: str) -> None:
    install(database_url, ["inbox"])
    engine = create_engine(database_url, connect_args={"options": "-csearch_path=shop"})
    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER SCHEMA public RENAME TO shop")
    async_url = make_url(database_url).set(drivername="postgresql+asyncpg")
    async_engine = create_async_engine(async_url, connect_args={"server_settings": {"search_path": "shop"}})
    for database in (engine, async_engine):
        Effects("billing", database).call(event_id := unique_order_name(), "charge", charge)
        assert count_committed_records(engine, event_id) == 1
    engine.dispose()

"""Scenarios that need a new process. Usage: ``python -m tests.support.outbox.new_process SCENARIO URL ORDER``."""

import asyncio
import gc
import os
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from ctypes import PyDLL
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, StaticPool, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Outbox, Pillarbox, install
from pillarbox.errors import UsedAfterForkError
from tests.support.outbox.shop import count_events, insert_order, open_engine, order_created


def run_in_child(work: Callable[[], object], fork: Callable[[], int] = os.fork) -> None:
    if fork() == 0:
        try:
            work()
            gc.collect()
        except BaseException:  # noqa: BLE001 - the child must not continue in the parent's code
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 0


def place_order(connection: Connection, name: str) -> None:
    insert_order(connection, name)
    Outbox().add(connection, order_created(name), to="orders")


def commit_order(engine: Engine, name: str) -> None:
    with engine.begin() as connection:
        place_order(connection, name)


def fork_with_an_idle_connection(url: str, name: str) -> None:
    """The parent keeps its connection, and no child sends anything on it."""
    engine = create_engine(url, pool_pre_ping=True)
    with engine.begin() as first, engine.begin() as second:
        for connection in (first, second):
            connection.execute(text("CREATE TEMPORARY TABLE only_on_this_connection (n int)"))

    def work() -> None:
        vars(engine.dialect)["do_ping"] = lambda _: pytest.fail("pinged the parent's connection")
        with engine.connect():
            commit_order(engine, name)

    run_in_child(work)
    run_in_child(work)
    with engine.begin() as connection:
        connection.execute(text("SELECT * FROM only_on_this_connection"))
        place_order(connection, name)


def fork_without_hooks(url: str, name: str) -> None:
    engine = create_engine(url)
    commit_order(engine, name)
    run_in_child(partial(commit_order, engine, name), fork=PyDLL(None).fork)
    commit_order(engine, name)


def fork_with_an_async_engine(url: str, name: str) -> None:
    engine = create_async_engine(url, pool_pre_ping=True)

    async def work() -> None:
        async with engine.begin() as connection:
            await connection.run_sync(place_order, name)

    with asyncio.Runner() as runner:
        runner.run(work())
        run_in_child(lambda: asyncio.run(work()))
        runner.run(work())
        runner.run(engine.dispose())


def fork_inside_a_transaction(url: str, name: str) -> None:
    connection = create_engine(url).connect()
    insert_order(connection, name)

    def work() -> None:
        with pytest.raises(UsedAfterForkError):
            place_order(connection, name)
        connection.rollback()
        place_order(connection, name)
        connection.commit()

    run_in_child(work)
    with pytest.raises(DBAPIError):
        connection.commit()


def fork_after_an_add(url: str, name: str) -> None:
    outbox = Outbox()
    session = Session(create_engine(url))
    outbox.add(session, order_created(name), to="orders")

    def work() -> None:
        with pytest.raises(UsedAfterForkError):
            outbox.add(session, order_created(name), to="orders")

    run_in_child(work)
    with pytest.raises(DBAPIError):
        session.commit()


def fork_with_a_connection_from_before_the_import(url: str, name: str) -> None:
    connection = create_engine(url).connect()
    connection.info.clear()  # Pillarbox has seen nothing of such a connection.
    insert_order(connection, name)

    def work() -> None:
        with pytest.raises(UsedAfterForkError):
            place_order(connection, name)

    run_in_child(work)


def fork_inside_a_plain_transaction(url: str, name: str) -> None:
    connection = create_engine(url).connect()
    insert_order(connection, name)
    plain: Any = connection.connection.driver_connection
    add = partial(Outbox().add, plain, to="orders")
    add(order_created(name))

    def work() -> None:
        with pytest.raises(UsedAfterForkError):
            add(order_created(name))

    run_in_child(work)
    with pytest.raises(DBAPIError):
        connection.commit()


def fork_with_sqlite(url: str, name: str) -> None:
    engine, in_memory = open_engine(url), create_engine("sqlite://", poolclass=StaticPool)
    install(in_memory)
    commit_order(engine, name)

    def work() -> None:
        with in_memory.begin() as connection:
            Outbox().add(connection, order_created(name), to="orders")
        with pytest.raises(UsedAfterForkError), engine.begin() as connection:
            Outbox().add(connection, order_created(name), to="orders")

    def work_after_dispose() -> None:
        engine.dispose(close=False)
        commit_order(engine, name)

    run_in_child(work)
    run_in_child(work_after_dispose)
    commit_order(engine, name)


def fork_inside_an_sqlite_transaction(url: str, name: str) -> None:
    engine = create_engine(f"{url}.without-wal")  # The child could delete the parent's rollback journal.
    install(engine)
    connection = engine.connect()
    add = partial(Outbox().add, connection, order_created(name), to="orders")
    add()

    def work() -> None:
        with pytest.raises(UsedAfterForkError):
            add()

    run_in_child(work)
    connection.commit()
    assert count_events(engine, name) == 1


def add_while_a_request_is_in_a_listener(url: str, name: str) -> None:
    sessions, barrier = sessionmaker(create_engine(url)), threading.Barrier(3, timeout=60)
    pause_in = threading.local()

    def pause(event_name: str, *_: object) -> None:
        if getattr(pause_in, "name", None) == event_name:
            barrier.wait()
            barrier.wait()

    def request(event_name: str) -> None:
        pause_in.name = event_name
        with sessions() as session:
            session.execute(text("SELECT 1"))

    event_names = ("after_transaction_create", "after_begin")
    for event_name in event_names:
        event.listen(sessions, event_name, partial(pause, event_name))
    with ThreadPoolExecutor() as pool:
        requests = pool.map(request, event_names)
        barrier.wait()
        with sessions.begin() as session:
            insert_order(session.connection(), name)
            Pillarbox(sessions, broker="database").add(session, order_created(name), to="orders")
        barrier.wait()
        list(requests)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])

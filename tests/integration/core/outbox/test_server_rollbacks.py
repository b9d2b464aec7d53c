"""After MySQL has rolled back a transaction, the rest of that transaction cannot commit an event.

Each program saves an order and adds its event. Between them, it tries to update a locked row, and catches the error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from sqlalchemy import Connection, Engine, NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError, OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Consumer, Outbox, Pillarbox, Received
from pillarbox.errors import HandlerEndedTransactionError, TransactionAbortedError
from pillarbox.testing import OutboxRecorder
from services.access import fresh_database
from services.mysql import mariadb, mysql
from services.own_mysql import own_mysql
from tests.support.databases.savepoints import IN_SAVEPOINTS, Place, roll_back_nested_savepoints
from tests.support.frameworks.django_example import Project, run_script
from tests.support.outbox.shop import (
    count_events,
    count_orders,
    insert_order,
    installed,
    on_drivers,
    order_created,
    unique_order_name,
)
from tests.support.plugins.services_fixtures import require_server

pytestmark = [pytest.mark.services, pytest.mark.matrix("each_case_and_database")]

WAIT = "SELECT id FROM orders WHERE id = 1 FOR UPDATE"
NOWAIT = f"{WAIT} NOWAIT"


class Conflict(NamedTuple):
    """A database with a locked row, a statement that fails on that row, and whether that ends the transaction."""

    engine: Engine
    statement: str
    rolls_back: bool

    def count(self, name: str) -> tuple[int, int]:
        return count_orders(self.engine, name), count_events(self.engine, name)

    @property
    def expected_counts(self) -> tuple[int, int]:
        return (0, 0) if self.rolls_back else (1, 1)


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(("mariadb", "ON", NOWAIT, True), id="mariadb-nowait-rolls-back"),
        pytest.param(("mariadb", "OFF", NOWAIT, False), id="mariadb-nowait-default"),
        pytest.param(("mysql", "ON", WAIT, True), id="mysql-timeout-rolls-back"),
        pytest.param(("mysql", "OFF", WAIT, False), id="mysql-timeout-default", marks=pytest.mark.long),
        pytest.param(("mysql", "ON", NOWAIT, False), id="mysql-nowait-never-rolls-back", marks=pytest.mark.long),
    ],
)
def conflict(request: pytest.FixtureRequest) -> Iterator[Conflict]:
    server_name, rollback_on_timeout, statement, rolls_back = request.param
    shared_url = require_server(request, server_name).url

    with ExitStack() as stack:
        if rollback_on_timeout == "ON":
            kind = mariadb if server_name == "mariadb" else mysql
            url = stack.enter_context(own_mysql("--innodb-rollback-on-timeout=ON", kind=kind)).url
        else:
            url = stack.enter_context(fresh_database(shared_url))

        engine = stack.enter_context(installed(url))
        holder = stack.enter_context(engine.connect())
        insert_order(holder, "locked")
        holder.commit()
        holder.execute(text(WAIT))
        yield Conflict(engine, statement, rolls_back)


def try_to_lock(session: Session, conflict: Conflict) -> None:
    session.execute(text("SET innodb_lock_wait_timeout = 1"))
    with pytest.raises(OperationalError, match=r"1205|3572"):
        session.execute(text(conflict.statement))


def add_after_the_error(session: Session, name: str, conflict: Conflict) -> None:
    insert_order(session.connection(), name)
    try_to_lock(session, conflict)
    Outbox().add(session, order_created(name), to="orders")


def add_before_the_error(session: Session, name: str, conflict: Conflict) -> None:
    Outbox().add(session, order_created(name), to="orders")
    try_to_lock(session, conflict)
    insert_order(session.connection(), name)


def add_after_the_error_in_a_savepoint(session: Session, name: str, conflict: Conflict) -> None:
    insert_order(session.connection(), name)
    session.execute(text("SET innodb_lock_wait_timeout = 1"))
    with pytest.raises(OperationalError), session.begin_nested():
        session.execute(text(conflict.statement))
    Outbox().add(session, order_created(name), to="orders")


def test_the_check_for_overtaken_events_does_not_make_the_server_roll_back(conflict: Conflict) -> None:
    name = unique_order_name()
    with conflict.engine.connect() as connection, conflict.engine.connect() as unfinished:
        Outbox().add(connection, order_created(name), to="orders")
        Outbox().add(unfinished, order_created(name), to="orders")
        insert_order(connection, name)
        connection.commit()
        unfinished.rollback()

    assert conflict.count(name) == (1, 1)


Program = Callable[[Session, str, Conflict], None]


@pytest.mark.parametrize("program", [add_after_the_error, add_before_the_error, add_after_the_error_in_a_savepoint])
def test_an_event_commits_only_with_its_order_after_a_caught_lock_timeout(conflict: Conflict, program: Program) -> None:
    engine = create_engine(conflict.engine.url, pool_size=1)  # No outbox has seen this engine.
    name, later = unique_order_name(), unique_order_name()

    with suppress(TransactionAbortedError), Session(engine) as session, session.begin():
        program(session, name, conflict)

    with Session(engine) as session, session.begin():
        insert_order(session.connection(), later)
        Outbox().add(session, order_created(later), to="orders")

    engine.dispose()
    assert conflict.count(name) == conflict.expected_counts
    assert conflict.count(later) == (1, 1)


def test_an_async_session_is_protected_too(conflict: Conflict) -> None:
    name = unique_order_name()
    engine = create_async_engine(conflict.engine.url.set(drivername="mysql+asyncmy"), poolclass=NullPool)

    async def place_order() -> None:
        async with AsyncSession(engine) as session, session.begin():
            await session.run_sync(add_after_the_error, name, conflict)

    with suppress(TransactionAbortedError):
        asyncio.run(place_order())

    assert conflict.count(name) == conflict.expected_counts


@pytest.mark.parametrize("program", [add_after_the_error, add_before_the_error])
def test_a_handler_that_catches_a_lock_timeout_commits_everything_or_nothing(
    conflict: Conflict, program: Program, pillarbox_outbox: OutboxRecorder
) -> None:
    name = unique_order_name()
    consumer = Consumer("billing", database=conflict.engine, broker="database", sources=["requests"])

    @consumer.on("order.created")
    def place_order(_event: Received[Any], session: Session) -> None:
        program(session, name, conflict)

    with conflict.engine.begin() as connection:
        Outbox().add(connection, order_created("request"), to="requests")

    with suppress(TransactionAbortedError, HandlerEndedTransactionError):
        pillarbox_outbox.deliver_to(consumer)

    assert conflict.count(name) == conflict.expected_counts


@pytest.mark.matrix("once")
def test_django_commits_an_event_only_with_its_order_after_a_caught_lock_timeout(
    conflict: Conflict, tmp_path: Path
) -> None:
    early, late = unique_order_name(), unique_order_name()
    project = Project(tmp_path, conflict.engine.url.render_as_string(hide_password=False))

    run_script(
        project,
        f"""
        from contextlib import suppress
        from django.db import OperationalError, connection, transaction
        from pillarbox import Event
        from pillarbox.frameworks.django import outbox

        def save(name):
            cursor.execute("INSERT INTO orders (name) VALUES (%s)", [name])

        def add(name):
            outbox.add(Event(dict(), type="order.created", aggregate=("order", name)), to="orders")

        cursor = connection.cursor()
        cursor.execute("SET innodb_lock_wait_timeout = 1")
        for name, first, second in ("{early}", add, save), ("{late}", save, add):
            with suppress(transaction.TransactionManagementError), transaction.atomic():
                first(name)
                with suppress(OperationalError):
                    cursor.execute("{conflict.statement}")
                second(name)
        """,
    )

    assert conflict.count(early) == conflict.expected_counts
    assert conflict.count(late) == conflict.expected_counts


def lose_a_deadlock(session: Session, engine: Engine) -> None:
    lock = "SELECT 1 FROM pillarbox_partition WHERE partition_no = {} FOR UPDATE".format
    with engine.connect() as winner, ThreadPoolExecutor(1) as executor:
        for _ in range(20):  # MySQL rolls back the transaction that has written less.
            insert_order(winner, "winner")
        winner.execute(text(lock(1)))
        session.execute(text(lock(2)))

        executor.submit(winner.execute, text(lock(2)))
        with pytest.raises(OperationalError, match="1213"):
            session.execute(text(lock(1)))


@on_drivers("mysql-pymysql", "mariadb-pymysql")
def test_a_caught_deadlock_is_noticed_in_the_first_transaction_of_a_sessionmaker_that_gets_its_engine_later(
    engine: Engine,
) -> None:
    name = unique_order_name()
    sessions = sessionmaker()
    box = Pillarbox(sessions, broker="database")
    sessions.configure(bind=engine)

    with sessions.begin() as session:
        insert_order(session.connection(), name)
        lose_a_deadlock(session, engine)
        with pytest.raises(TransactionAbortedError, match=r"PB-029.*deadlock"):
            box.add(session, order_created(name), to="orders")

    assert (count_orders(engine, name), count_events(engine, name)) == (0, 0)


def fail_with(connection: Connection, code: int, *, rolls_back: bool = False) -> None:
    """Make MariaDB return an error that is hard to provoke."""
    rollback = "ROLLBACK; START TRANSACTION;" if rolls_back else ""
    with pytest.raises(DBAPIError, match=str(code)):
        connection.execute(text(f"BEGIN NOT ATOMIC {rollback} SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {code}; END"))


LOCK_TIMEOUT, LOCK_TABLE_FULL, DEADLOCK, WRITE_CONFLICT, DUPLICATE_KEY = 1205, 1206, 1213, 1020, 1062


@on_drivers("mariadb-pymysql")
@pytest.mark.parametrize("code", [DEADLOCK, LOCK_TABLE_FULL, WRITE_CONFLICT])
@pytest.mark.parametrize("other_code", [LOCK_TIMEOUT, DUPLICATE_KEY])
def test_neither_another_error_nor_a_savepoint_hides_a_rollback_in_any_transaction_of_a_connection(
    engine: Engine, code: int, other_code: int
) -> None:
    outbox, name = Outbox(engine), unique_order_name()
    ended_transactions = []  # An application can keep these objects alive.

    with engine.connect() as connection:
        for _ in range(2):
            ended_transactions.append(connection.begin())
            fail_with(connection, other_code)
            outbox.add(connection, order_created(name), to="orders")

            fail_with(connection, code, rolls_back=True)
            fail_with(connection, other_code)
            roll_back_nested_savepoints(connection)
            insert_order(connection, name)

            for _ in range(2):
                with pytest.raises(TransactionAbortedError, match="deadlock"):
                    outbox.add(connection, order_created(name), to="orders")
            with pytest.raises(TransactionAbortedError, match="1 event"):
                connection.commit()
            connection.rollback()

    assert (count_orders(engine, name), count_events(engine, name)) == (0, 0)


@on_drivers("mariadb-pymysql")
@pytest.mark.parametrize("place", IN_SAVEPOINTS)
def test_an_add_in_a_savepoint_is_refused_after_a_deadlock(engine: Engine, place: Place) -> None:
    with engine.connect() as connection:
        fail_with(connection, DEADLOCK, rolls_back=True)

        with place(connection), pytest.raises(TransactionAbortedError, match="deadlock"):
            Outbox(engine).add(connection, order_created("x"), to="orders")


@on_drivers("mariadb-pymysql")
@pytest.mark.parametrize("depth", [1, 2])
def test_a_deadlock_in_a_savepoint_blocks_the_commit_if_an_earlier_event_is_lost(engine: Engine, depth: int) -> None:
    name = unique_order_name()
    with engine.connect() as connection:
        Outbox(engine).add(connection, order_created(name), to="orders")
        savepoints = [connection.begin_nested() for _ in range(depth)]
        fail_with(connection, DEADLOCK, rolls_back=True)
        for savepoint in reversed(savepoints):
            with pytest.raises(OperationalError, match="does not exist"):
                savepoint.rollback()

        insert_order(connection, name)
        with pytest.raises(TransactionAbortedError, match="deadlock"):
            Outbox(engine).add(connection, order_created(name), to="orders")
        with pytest.raises(TransactionAbortedError, match="1 event"):
            connection.commit()

    assert (count_orders(engine, name), count_events(engine, name)) == (0, 0)

"""After a lost connection, ``add`` raises the usual exception. A full disk gets a clear error. No event is lost."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, create_engine, text
from sqlalchemy.exc import DBAPIError, OperationalError, PendingRollbackError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from pillarbox import AsyncOutbox, Outbox
from pillarbox.errors import (
    AccessDeniedError,
    DatabaseUnavailableError,
    ImplicitCommitError,
    InvalidEventError,
    TransactionAbortedError,
)
from pillarbox.events.event import Event
from tests.support.outbox.shop import (
    ASYNC,
    SYNC,
    Order,
    count_events,
    count_orders,
    insert_order,
    installed,
    on_drivers,
    open_engine,
    order_created,
    unique_order_name,
)

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

SERVERS = [name for name in SYNC if not name.startswith("sqlite")]
ASYNC_SERVERS = [name for name in ASYNC if not name.startswith("sqlite")]


def session_id(connection: Connection) -> int:
    function = "pg_backend_pid()" if connection.dialect.name == "postgresql" else "CONNECTION_ID()"
    return int(connection.execute(text(f"SELECT {function}")).scalar_one())


def kill(engine: Engine, session: int) -> None:
    with engine.connect() as connection:
        if engine.dialect.name == "postgresql":
            connection.execute(text(f"SELECT pg_terminate_backend({session}, 30000)"))
        else:
            connection.execute(text(f"KILL {session}"))


@on_drivers(*SERVERS)
def test_a_connection_lost_before_add_rolls_back_and_the_next_transaction_works(engine: Engine, shops: Any) -> None:
    outbox, name, admin_engine = (
        Outbox(engine),
        unique_order_name(),
        open_engine(str(engine.url.render_as_string(False))),
    )
    with Session(engine) as session:
        session.add(Order(name=name))
        outbox.add(session, order_created(name), to="orders")
        kill(admin_engine, session_id(session.connection()))
        with pytest.raises(OperationalError):
            outbox.add(session, order_created(name), to="orders")
        with pytest.raises(PendingRollbackError):
            outbox.add(session, order_created(name), to="orders")
        session.rollback()
        assert (count_orders(admin_engine, name), count_events(admin_engine, name)) == (0, 0)
        session.add(Order(name=name))
        outbox.add(session, order_created(name), to="orders")
        session.commit()
    assert (count_orders(admin_engine, name), count_events(admin_engine, name)) == (1, 1)
    admin_engine.dispose()


@on_drivers("postgres-psycopg", "mysql-pymysql")
def test_the_applications_retry_on_the_same_connection_stores_the_event(engine: Engine) -> None:
    """The connection is lost before the outbox's first call, which also checks the tables."""
    outbox, name = Outbox(), unique_order_name()
    with engine.connect() as connection:
        kill(engine, session_id(connection))
        with pytest.raises(OperationalError):
            outbox.add(connection, order_created(name), to="orders")

        connection.rollback()
        outbox.add(connection, order_created(name), to="orders")
        connection.commit()

    assert count_events(engine, name) == 1


@on_drivers("postgres-psycopg", "mysql-pymysql")
def test_a_lost_plain_connection_raises_the_drivers_exception(engine: Engine) -> None:
    with engine.connect() as connection:
        plain: Any = connection.connection.driver_connection
        kill(engine, session_id(connection))
        with pytest.raises(engine.dialect.loaded_dbapi.OperationalError):
            Outbox().add(plain, order_created(unique_order_name()), to="orders")

        connection.invalidate()


@on_drivers("postgres-psycopg")
def test_a_connection_lost_in_a_savepoint_raises_the_usual_exception(engine: Engine) -> None:
    """Applications retry a transaction if its error has ``connection_invalidated``."""
    outbox = Outbox(engine)

    with engine.connect() as connection:
        savepoint = connection.begin_nested()
        kill(engine, session_id(connection))
        with pytest.raises(DBAPIError) as caught, savepoint:
            outbox.add(connection, order_created(unique_order_name()), to="orders")

    assert caught.value.connection_invalidated


@on_drivers(*SERVERS)
def test_a_connection_lost_before_the_commit_leaves_neither_row(engine: Engine) -> None:
    outbox, name, admin_engine = (
        Outbox(engine),
        unique_order_name(),
        open_engine(str(engine.url.render_as_string(False))),
    )
    with Session(engine) as session:
        insert_order(session.connection(), name)
        outbox.add(session, order_created(name), to="orders")
        kill(admin_engine, session_id(session.connection()))
        with pytest.raises(DBAPIError):
            session.commit()
    assert (count_orders(admin_engine, name), count_events(admin_engine, name)) == (0, 0)
    admin_engine.dispose()


@on_drivers(*ASYNC_SERVERS, fixture="async_engine")
def test_a_lost_async_connection_rolls_back_and_the_next_transaction_works(
    async_engine: AsyncEngine, reader: Engine
) -> None:
    outbox, name = AsyncOutbox(async_engine), unique_order_name()

    async def scenario() -> None:
        async with AsyncSession(async_engine) as session:
            await outbox.add(session, order_created(name), to="orders")
            kill(reader, await (await session.connection()).run_sync(session_id))
            with pytest.raises(DBAPIError) as caught:
                await outbox.add(session, order_created(name), to="orders")
            assert caught.value.connection_invalidated
            await session.rollback()
            await outbox.add(session, order_created(name), to="orders")
            await session.commit()
        await async_engine.dispose()

    asyncio.run(scenario())
    assert count_events(reader, name) == 1


@on_drivers("postgres-psycopg", "mysql-pymysql", "mysql-mysqldb")
def test_a_refused_connection_keeps_its_exception_and_a_wrong_password_gets_a_remedy(engine: Engine) -> None:
    unreachable = create_engine(engine.url.set(port=1))
    with Session(unreachable) as session, pytest.raises(OperationalError):
        Outbox(unreachable).add(session, order_created("x"), to="orders")
    if engine.dialect.name == "mysql":  # the PostgreSQL test server accepts any password
        refused = create_engine(engine.url.set(password="wrong-secret"))
        with Session(refused) as session, pytest.raises(AccessDeniedError, match="PB-008") as caught:
            Outbox(refused).add(session, order_created("x"), to="orders")
        assert "wrong-secret" not in str(caught.value)


def test_a_full_disk_on_sqlite_is_an_error_at_add_and_nothing_is_lost(tmp_path: Any) -> None:
    """SQLite rolls back the whole transaction when the disk is full. Later statements must not commit on their own."""
    name, kept, url = unique_order_name(), unique_order_name(), f"sqlite:///{tmp_path / 'full.db'}"
    with installed(url) as engine:
        outbox = Outbox(engine)
        with Session(engine) as session, session.begin():
            outbox.add(session, order_created(kept), to="orders")
        with Session(engine) as session:
            session.add(Order(name=name))
            session.flush()
            simulate_full_disk(session.connection())
            with pytest.raises(DatabaseUnavailableError, match=r"PB-004.*full"):
                outbox.add(session, Event("x" * 500_000, type="big", aggregate=("order", name)), to="orders")
            with pytest.raises(TransactionAbortedError, match="PB-029"):
                session.commit()
        assert (count_orders(engine, name), count_events(engine, name), count_events(engine, kept)) == (0, 0, 1)
        with Session(engine) as session, session.begin():
            session.add(Order(name=name))
            outbox.add(session, order_created(name), to="orders")
        assert (count_orders(engine, name), count_events(engine, name)) == (1, 1)


def test_a_full_disk_at_a_business_row_on_sqlite_is_detected_before_the_commit(tmp_path: Any) -> None:
    name, url = unique_order_name(), f"sqlite:///{tmp_path / 'full.db'}"
    with installed(url) as engine, engine.connect() as connection:
        Outbox(engine).add(connection, order_created(name), to="orders")
        simulate_full_disk(connection)
        with pytest.raises(DBAPIError, match="full"):
            connection.execute(text("INSERT INTO orders (name) VALUES (zeroblob(500000))"))
        with pytest.raises(ImplicitCommitError, match="None of its events were committed"):
            connection.commit()
        assert count_events(engine, name) == 0


def simulate_full_disk(connection: Connection) -> None:
    """Prevent the SQLite file from growing."""
    connection.execute(text("PRAGMA max_page_count = 1"))


@on_drivers("mysql-pymysql", "sqlite-pysqlite")
@pytest.mark.matrix("each_combination")
def test_the_transaction_stays_usable_if_the_first_statement_of_add_fails(engine: Engine) -> None:
    outbox, name, kept = Outbox(engine), unique_order_name(), unique_order_name()
    with Session(engine) as session, session.begin():
        queued = outbox.add(session, order_created(name), to="orders")
    with Session(engine) as session, session.begin():
        with pytest.raises(InvalidEventError):
            outbox.add(session, order_created(kept, id=queued.id), to=["orders", "audit"])
        session.add(Order(name=kept))
        outbox.add(session, order_created(kept), to="orders")
    assert (count_orders(engine, kept), count_events(engine, kept)) == (1, 1)

"""Inbox records in batches, by business key and under each isolation level: an ID is reported as new only once."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.event import listen
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from pillarbox.core.inbox.deduplication import BUSINESS_KEY_PREFIX, AsyncInbox, Inbox
from pillarbox.core.inbox.sql.records import ROWS_PER_STATEMENT, insert_record, insert_records
from pillarbox.errors import InvalidEventError, NotAwaitedError
from tests.support.outbox.shop import SYNC, Order, count_orders, installed, on_drivers, unique_order_name

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

SERVERS = [name for name in SYNC if not name.startswith("sqlite")]
ISOLATIONS = ["READ COMMITTED", "REPEATABLE READ"]


@pytest.mark.matrix("each_case_and_database")
def test_batch_insert_returns_the_new_ids(engine: Engine) -> None:
    name = unique_order_name()
    ids = [f"{name}-{number:04}" for number in range(ROWS_PER_STATEMENT + 50)]  # more than one statement
    old = {*ids[3:30:3], ids[-1]}
    with engine.begin() as connection:
        assert insert_records(connection, "stock", old) == old
    with engine.begin() as connection:
        assert insert_records(connection, "stock", [*ids, *ids[:5]]) == {*ids} - old
        assert insert_records(connection, "stock", ids) == set()
        assert insert_records(connection, "stock", []) == set()
        assert insert_records(connection, "mail", ids[:5]) == {*ids[:5]}
    with engine.begin() as connection:
        assert insert_records(connection, "stock", ids) == set()


def test_batch_records_roll_back_with_the_transaction_which_can_continue_after_duplicates(engine: Engine) -> None:
    name = unique_order_name()
    ids = [f"{name}-{number}" for number in range(10)]
    with engine.begin() as connection:
        insert_record(connection, "stock", ids[4])
    with Session(engine) as session:
        assert insert_records(session.connection(), "stock", ids) == {*ids} - {ids[4]}
        session.add(Order(name=name))
        session.rollback()
        assert insert_records(session.connection(), "stock", ids) == {*ids} - {ids[4]}
        session.add(Order(name=name))
        session.commit()
    assert count_orders(engine, name) == 1


def test_batch_with_an_invalid_id_inserts_nothing(engine: Engine) -> None:
    name = unique_order_name()
    with engine.begin() as connection:
        with pytest.raises(InvalidEventError):
            insert_records(connection, "stock", [name, f"{name} "])
        assert insert_record(connection, "stock", name)


@pytest.mark.matrix("each_case_and_database")
def test_conflict_on_another_unique_index_is_not_a_duplicate_in_a_batch(database_url: str) -> None:
    with installed(database_url) as engine:
        with engine.begin() as connection:
            connection.execute(text("CREATE UNIQUE INDEX of_another ON pillarbox_inbox_event (event_id)"))
            insert_record(connection, "stock", "e")
        with engine.connect() as connection, pytest.raises(IntegrityError):
            insert_records(connection, "mail", ["d", "e"])


@on_drivers(*SERVERS)
@pytest.mark.parametrize("isolation", ISOLATIONS)
@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("batch", [True, False])
def test_second_transaction_waits_for_the_first_and_sees_its_outcome(
    engine: Engine, isolation: str, commits: bool, batch: bool
) -> None:
    """The second transaction takes its snapshot before the first one commits."""
    isolated_engine, name, started = (
        engine.execution_options(isolation_level=isolation),
        unique_order_name(),
        threading.Event(),
    )
    ids = [f"{name}-{letter}" for letter in "abc"]

    def second() -> bool:
        with Session(isolated_engine) as session, session.begin():
            session.execute(text("SELECT count(*) FROM pillarbox_inbox_event"))  # takes the snapshot
            started.set()
            if batch:
                new = insert_records(session.connection(), "stock", ids)
                assert new == ({*ids} if not commits else {ids[0], ids[2]})
                is_new = ids[1] in new
            else:
                is_new = Inbox("stock").once(session, ids[1])
            session.add(Order(name=name))  # the transaction must remain usable in both cases
            return is_new

    with ThreadPoolExecutor(1) as pool, Session(isolated_engine) as first:
        assert Inbox("stock").once(first, ids[1])
        future = pool.submit(second)
        assert started.wait(10)
        with pytest.raises(TimeoutError):
            future.result(0.15)
        first.commit() if commits else first.rollback()
        assert future.result(20) is not commits
    assert count_orders(engine, name) == 1


@on_drivers(*SERVERS)
@pytest.mark.matrix("each_case_and_database")
def test_concurrent_batches_with_the_same_events_do_not_deadlock(engine: Engine) -> None:
    name, barrier = unique_order_name(), threading.Barrier(2)
    ids = [f"{name}-{number:03}" for number in range(60)]

    def consume(thread: int) -> int:
        new_count = 0
        for start in range(0, len(ids), 20):
            barrier.wait(10)
            with Session(isolated_engine) as session, session.begin():
                batch = ids[start : start + 20]
                new_count += len(insert_records(session.connection(), "stock", batch if thread else batch[::-1]))
        return new_count

    isolated_engine = engine.execution_options(isolation_level="READ COMMITTED")
    with ThreadPoolExecutor(2) as pool:
        assert sum(pool.map(consume, range(2))) == len(ids)


def test_business_keys_never_collide_with_event_ids(engine: Engine) -> None:
    inbox, name = Inbox("stock"), unique_order_name()
    with Session(engine) as session, session.begin():
        assert inbox.once(session, name)
        assert inbox.once_by_key(session, name)
        assert not inbox.once_by_key(session, name)
        assert Inbox("mail").once_by_key(session, name)
        assert inbox.once_by_key(session, "x" * (99 - len(name)) + name)
    with Session(engine) as session:
        assert not inbox.once_by_key(session, name)
        for key in ("", "x" * 100, "a\0", "a "):
            with pytest.raises(InvalidEventError):
                inbox.once_by_key(session, key)
        with pytest.raises(InvalidEventError, match="reserved for business keys"):
            inbox.once(session, BUSINESS_KEY_PREFIX + name)
        with pytest.raises(InvalidEventError, match="reserved for business keys"):
            inbox.once_each(session, [name, BUSINESS_KEY_PREFIX + name])


def test_once_each_returns_the_new_ids_in_their_original_type_and_order(engine: Engine) -> None:
    inbox, old, ids = Inbox("stock"), unique_order_name(), [uuid4() for _ in range(5)]
    with Session(engine) as session, session.begin():
        assert inbox.once(session, ids[3])
        assert inbox.once_each(session, [ids[4], ids[3], ids[0], ids[4]]) == [ids[4], ids[0]]
        assert inbox.once_each(session, (str(event_id) for event_id in ids)) == [str(ids[1]), str(ids[2])]
        assert inbox.once_each(session, []) == []
        assert inbox.once(session, old)


def test_inbox_record_is_inserted_before_pending_orm_changes_are_flushed(engine: Engine) -> None:
    """The result must not depend on the order or the errors of an ORM flush."""
    name, inbox = unique_order_name(), Inbox("stock")
    statements: list[str] = []
    listen(engine, "before_cursor_execute", lambda *call: statements.append(call[2].split(" (")[0]))
    with Session(engine) as session, session.begin():
        order = Order(name=name)
        session.add(order)
        assert inbox.once(session, f"{name}-a")
        assert inbox.once_each(session, [f"{name}-b"]) == [f"{name}-b"]
        assert order.id is None
    record_inserts = [
        index for index, sql in enumerate(statements) if sql.endswith("INSERT INTO pillarbox_inbox_event")
    ]
    assert len(record_inserts) == 2
    assert max(record_inserts) < statements.index("INSERT INTO orders")


def test_unique_violation_in_an_application_table_is_not_a_duplicate_event(engine: Engine) -> None:
    name = unique_order_name()
    with Session(engine) as session:
        session.add(Order(name=name))
        session.flush()
        taken = session.scalars(text("SELECT max(id) FROM orders")).one()
        assert Inbox("stock").once(session, name)
        session.execute(text("UPDATE orders SET name = name WHERE id = :id"), {"id": taken})
        session.expunge_all()
        session.add(Order(id=taken, name=name))
        with pytest.raises(IntegrityError):
            session.flush()
        session.rollback()
        assert Inbox("stock").once(session, name)
        session.commit()


@on_drivers("sqlite-aiosqlite", "postgres-asyncpg", "postgres-psycopg", "mysql-aiomysql", fixture="async_engine")
@pytest.mark.filterwarnings("ignore:.*never awaited")
def test_async_sessions_support_business_keys_and_batches(async_engine: AsyncEngine) -> None:
    name = unique_order_name()

    async def consume() -> None:
        inbox = AsyncInbox("stock")
        async with AsyncSession(async_engine) as session, session.begin():
            assert await inbox.once_by_key(session, name)
            assert not await inbox.once_by_key(session, name)
            assert await inbox.once_each(session, [f"{name}-1", name]) == [f"{name}-1", name]
            assert await inbox.once_each(session, [f"{name}-1", f"{name}-2"]) == [f"{name}-2"]
        async with AsyncSession(async_engine) as session:
            inbox.once_each(session, [f"{name}-3"]).close()
            with pytest.raises(NotAwaitedError, match=r"once_each\(\)"):
                await session.commit()

    asyncio.run(consume())


@on_drivers("postgres-asyncpg", "postgres-psycopg", fixture="async_engine")
def test_async_drivers_recognize_the_inbox_constraint_by_name(async_engine: AsyncEngine) -> None:
    name = unique_order_name()

    async def consume() -> None:
        async with AsyncSession(async_engine) as first, first.begin():
            assert await AsyncInbox("stock").once(first, name)
        isolated_engine = async_engine.execution_options(isolation_level="REPEATABLE READ")
        async with AsyncSession(isolated_engine) as second, second.begin():
            await second.execute(text("SELECT 1 FROM pillarbox_inbox_event LIMIT 1"))
            async with AsyncSession(async_engine) as other, other.begin():
                assert await AsyncInbox("stock").once(other, f"{name}-2")
            assert not await AsyncInbox("stock").once(second, f"{name}-2")  # committed after the snapshot
            assert await AsyncInbox("stock").once_each(second, [name, f"{name}-2", f"{name}-3"]) == [f"{name}-3"]

    asyncio.run(consume())

"""The inbox applies an event once per consumer: its record commits together with the handler's writes."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from pillarbox import CancelResult, Inbox, Outbox, install, sqlite_engine
from pillarbox.errors import EngineMismatchError, InvalidEventError, NoTransactionError, UnsafeSavepointError
from tests.support.outbox.shop import SYNC, Order, count_orders, installed, on_drivers, unique_order_name

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

SERVERS = [name for name in SYNC if not name.startswith("sqlite")]


def test_event_is_new_once_per_consumer_and_its_record_rolls_back_with_the_transaction(engine: Engine) -> None:
    stock, mail, name = Inbox("stock"), Inbox("mail", engine), unique_order_name()
    with Session(engine) as session:
        assert stock.once(session, name)
        session.add(Order(name=name))
        session.rollback()
        assert stock.once(session, name)
        session.add(Order(name=name))
        session.commit()
        assert not stock.once(session, name)
        assert mail.once(session, name)
        session.commit()
    assert count_orders(engine, name) == 1


def test_transaction_can_continue_after_a_duplicate(engine: Engine) -> None:
    """The conflict must not abort the transaction, which PostgreSQL does by default."""
    inbox, name = Inbox("stock"), unique_order_name()
    with Session(engine) as session, session.begin():
        assert inbox.once(session, name)
    with Session(engine) as session, session.begin():
        assert not inbox.once(session, name)
        session.add(Order(name=name))
    assert count_orders(engine, name) == 1


def test_names_compare_as_bytes_and_ids_may_be_uuids(engine: Engine) -> None:
    name = unique_order_name()
    with engine.begin() as connection:
        assert [Inbox(consumer).once(connection, name) for consumer in ("a", "A", "á")] == [True] * 3
        assert Inbox("a").once(connection, name.upper())
        assert Inbox("a").once(connection, UUID(int=int.from_bytes(name.encode(), "big")))


@pytest.mark.parametrize("bad", ["", "x" * 101, "a\0", "a ", None, 5])
def test_consumer_name_or_event_id_that_cannot_be_stored_is_rejected(bad: Any) -> None:
    engine = create_engine("sqlite://")
    with engine.connect() as connection, pytest.raises(InvalidEventError):
        Inbox(bad).once(connection, "e")
    with engine.connect() as connection, pytest.raises(InvalidEventError):
        Inbox("stock").once(connection, bad)


def test_autocommit_and_other_engines_are_rejected(engine: Engine) -> None:
    with (
        engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection,
        pytest.raises(NoTransactionError),
    ):
        Inbox("stock").once(connection, unique_order_name())
    with create_engine("sqlite://").connect() as connection, pytest.raises(EngineMismatchError):
        Inbox("stock", engine).once(connection, unique_order_name())


def test_the_first_call_on_a_sqlite_connection_begins_the_transaction() -> None:
    engine, outbox = sqlite_engine("sqlite://"), Outbox()
    install(engine)
    with engine.connect() as connection:
        for _ in range(2):
            assert Inbox("stock").once(connection, "e")
            connection.rollback()
            assert outbox.cancel(connection, UUID(int=1)) is CancelResult.NOT_FOUND
            connection.rollback()
    engine.dispose()


def test_savepoint_that_sqlite_would_commit_independently_is_rejected(shops: Any) -> None:
    plain = create_engine(shops.url("sqlite"))
    with Session(plain) as session, session.begin_nested(), pytest.raises(UnsafeSavepointError, match="PB-024"):
        Inbox("stock").once(session, unique_order_name())
    plain.dispose()


@pytest.mark.matrix("each_case_and_database")
def test_conflict_on_another_unique_index_is_not_a_duplicate(database_url: str) -> None:
    with installed(database_url) as engine:
        with engine.begin() as connection:
            connection.execute(text("CREATE UNIQUE INDEX of_another ON pillarbox_inbox_event (event_id)"))
        with Session(engine) as session, session.begin():
            assert Inbox("stock").once(session, "e")
        with Session(engine) as session, pytest.raises(IntegrityError):
            Inbox("mail").once(session, "e")


@on_drivers(*SERVERS)
@pytest.mark.parametrize("commits", [True, False])
def test_second_transaction_waits_for_the_outcome_of_the_first(engine: Engine, commits: bool) -> None:
    inbox, name, started = Inbox("stock"), unique_order_name(), threading.Event()

    def second() -> bool:
        with Session(engine) as session, session.begin():
            started.set()
            return inbox.once(session, name)

    with ThreadPoolExecutor(1) as pool, Session(engine) as first:
        assert inbox.once(first, name)
        future = pool.submit(second)
        started.wait(10)
        with pytest.raises(TimeoutError):
            future.result(0.15)
        first.commit() if commits else first.rollback()
        assert future.result(20) is not commits


@pytest.mark.matrix("once")
@on_drivers(*SERVERS)
def test_concurrent_inserts_of_adjacent_records_do_not_deadlock(engine: Engine) -> None:
    """The inbox inserts without reading first, so it takes no gap locks that could cause a deadlock."""
    assert_concurrent_inserts_apply_once(engine, "READ COMMITTED")


# PostgreSQL raises a serialization failure (40001) at this level.
@pytest.mark.matrix("once")
@on_drivers(*(name for name in SERVERS if not name.startswith("postgres")))
def test_concurrent_inserts_do_not_deadlock_under_repeatable_read(engine: Engine) -> None:
    """REPEATABLE READ is the default isolation level of MySQL."""
    assert_concurrent_inserts_apply_once(engine, "REPEATABLE READ")


def assert_concurrent_inserts_apply_once(engine: Engine, isolation: str) -> None:
    inbox, name = Inbox("stock"), unique_order_name()
    isolated_engine = engine.execution_options(isolation_level=isolation)
    ids = [f"{name}-{number:03}" for number in range(60)]

    def consume(offset: int) -> int:
        applied = 0
        for index in range(len(ids)):
            event_id = ids[(index * 7 + offset) % len(ids)]  # each thread handles the same events in a different order
            with Session(isolated_engine) as session, session.begin():
                if inbox.once(session, event_id):
                    applied += 1
                    session.add(Order(name=name))
        return applied

    assert sum(run_in_threads(4, consume)) == len(ids)
    assert count_orders(engine, name) == len(ids)


def run_in_threads(count: int, work: Callable[[int], int]) -> list[int]:
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(work, range(count)))

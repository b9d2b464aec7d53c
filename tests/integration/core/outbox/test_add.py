"""A business row and its event are committed together or not at all, for each session type, server and driver."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Connection, Engine, event, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from pillarbox import Outbox, Queued
from pillarbox.errors import EventsDiscardedError
from tests.support.outbox.shop import (
    Order,
    count_events,
    count_orders,
    insert_order,
    on_drivers,
    order_created,
    unique_order_name,
)

Caller = Callable[[Engine], AbstractContextManager["Any"]]


@contextmanager
def open_session(engine: Engine) -> Iterator[Session]:
    with Session(engine) as session:
        yield session


@contextmanager
def open_scoped_session(engine: Engine) -> Iterator[scoped_session[Session]]:
    session = scoped_session(sessionmaker(engine))
    yield session
    session.remove()


@contextmanager
def open_session_with_binds(engine: Engine) -> Iterator[Session]:
    with Session(binds={Order: engine}) as session:
        yield session


@contextmanager
def open_connection(engine: Engine) -> Iterator[Connection]:
    with engine.connect() as connection:
        yield connection


@contextmanager
def open_session_on_connection(engine: Engine) -> Iterator[Session]:
    with engine.connect() as connection, Session(connection) as session:
        yield session


CALLERS = [open_session, open_scoped_session, open_session_with_binds, open_connection, open_session_on_connection]


def save(caller: Any, name: str) -> None:
    if isinstance(caller, Connection):
        insert_order(caller, name)
    else:
        caller.add(Order(name=name))
        caller.flush()


@pytest.fixture
def outbox(engine: Engine) -> Outbox:
    return Outbox(engine)


@pytest.mark.parametrize(("open_caller", "bound"), [*((opener, True) for opener in CALLERS), (open_session, False)])
def test_after_a_commit_both_rows_exist_and_after_a_rollback_neither(
    engine: Engine, bound: bool, open_caller: Caller
) -> None:
    outbox = Outbox(engine if bound else None)
    kept, rolled_back = unique_order_name(), unique_order_name()
    with open_caller(engine) as caller:
        save(caller, kept)
        outbox.add(caller, order_created(kept), to="orders")
        caller.commit()
        save(caller, rolled_back)
        outbox.add(caller, order_created(rolled_back), to="orders")
        caller.rollback()
    assert (count_orders(engine, kept), count_events(engine, kept)) == (1, 1)
    assert (count_orders(engine, rolled_back), count_events(engine, rolled_back)) == (0, 0)


@pytest.mark.parametrize("open_caller", CALLERS)
@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_add_begins_a_new_transaction_after_each_commit(engine: Engine, outbox: Outbox, open_caller: Caller) -> None:
    first, second = unique_order_name(), unique_order_name()

    def add_twice() -> None:
        with open_caller(engine) as caller:
            outbox.add(caller, order_created(first), to="orders")
            caller.commit()
            outbox.add(caller, order_created(second), to="orders")
            assert count_events(engine, first) == 1

    with pytest.raises(EventsDiscardedError):
        add_twice()
    assert (count_events(engine, first), count_events(engine, second)) == (1, 0)


@pytest.mark.parametrize("open_caller", CALLERS)
def test_rolling_back_a_savepoint_removes_its_events_and_no_others(
    engine: Engine, outbox: Outbox, open_caller: Caller
) -> None:
    """An event exists if and only if every transaction and savepoint around it commits."""
    before, inside, nested, after = (unique_order_name() for _ in range(4))
    with open_caller(engine) as caller:
        outbox.add(caller, order_created(before), to="orders")
        savepoint = caller.begin_nested()
        outbox.add(caller, order_created(inside), to="orders")
        inner = caller.begin_nested()
        outbox.add(caller, order_created(nested), to="orders")
        inner.commit()
        savepoint.rollback()
        with caller.begin_nested():
            outbox.add(caller, order_created(after), to="orders")
        caller.commit()
    assert [count_events(engine, name) for name in (before, inside, nested, after)] == [1, 0, 0, 1]


@on_drivers("postgres-psycopg")
@pytest.mark.parametrize("bound", [True, False])
def test_a_session_on_a_connection_adds_its_event_to_that_connections_transaction(engine: Engine, bound: bool) -> None:
    name = unique_order_name()
    with engine.connect() as connection, connection.begin() as transaction:
        with Session(connection) as session, session.begin():
            Outbox(engine if bound else None).add(session, order_created(name), to="orders")
        transaction.rollback()
    assert count_events(engine, name) == 0


def test_events_added_between_flushes_are_kept(engine: Engine, outbox: Outbox) -> None:
    names = [unique_order_name() for _ in range(3)]
    with Session(engine) as session:
        for name in names:
            session.add(Order(name=name))
            session.flush()
            outbox.add(session, order_created(name), to="orders")
        session.flush()
        session.commit()
    assert [count_events(engine, name) for name in names] == [1, 1, 1]


def test_add_returns_the_id_that_is_stored(engine: Engine, outbox: Outbox) -> None:
    name = unique_order_name()
    event_id = UUID(int=int.from_bytes(name.encode(), "big"))
    with engine.begin() as connection:
        generated = outbox.add(connection, order_created(name), to="orders")
        explicit = outbox.add(connection, order_created(name, id=event_id), to="orders")
    stored = "SELECT event_id FROM pillarbox_event WHERE aggregate_id = :name ORDER BY id"
    with engine.connect() as connection:
        ids = connection.execute(text(stored), {"name": name}).scalars().all()
    assert ids == [generated.id, str(event_id)]
    assert explicit == Queued(str(event_id))
    assert UUID(generated.id).version == 7


def test_add_all_keeps_the_order_and_uses_a_constant_number_of_statements(engine: Engine, outbox: Outbox) -> None:
    names = [unique_order_name() for _ in range(500)]
    with engine.begin() as connection:
        outbox.add(connection, order_created(unique_order_name()), to="orders")
        for batch in (names[:3], names[3:]):
            with capture_statements(engine) as statements:
                outbox.add_all(connection, map(order_created, batch), to=["orders", "audit"])
            # On MySQL, a batch with several destinations first checks that Debezium does not publish the outbox.
            # On SQLite, the first event has a statement of its own.
            assert len(statements) <= 3 + (engine.dialect.name != "postgresql")
    query = (
        "SELECT e.aggregate_id, count(*) FROM pillarbox_event e JOIN pillarbox_ready r ON r.id = e.id "
        "WHERE e.id >= (SELECT id FROM pillarbox_event WHERE aggregate_id = :first) "
        "GROUP BY e.id, e.aggregate_id ORDER BY e.id"
    )
    with engine.connect() as connection:
        rows = connection.execute(text(query), {"first": names[0]}).all()
    assert [tuple(row) for row in rows] == [(name, 2) for name in names]


@pytest.mark.matrix("each_case_and_database")
def test_one_event_takes_one_statement_on_postgresql_and_two_elsewhere(engine: Engine, outbox: Outbox) -> None:
    with engine.begin() as connection:
        outbox.add(connection, order_created(unique_order_name()), to="orders")
        with capture_statements(engine) as statements:
            outbox.add(connection, order_created(unique_order_name()), to="orders")
    assert len(statements) == (1 if engine.dialect.name == "postgresql" else 2)


def test_a_delivery_references_its_event_even_if_a_listener_inserts_another_row(engine: Engine) -> None:
    """An audit listener changes the connection's last insert ID, so that ID no longer belongs to the event."""

    def audit(connection: Connection, _cursor: Any, statement: str, *_rest: Any) -> None:
        if statement.startswith("INSERT INTO pillarbox_event"):
            insert_order(connection, "audited")

    name = unique_order_name()
    event.listen(engine, "after_cursor_execute", audit)
    with engine.begin() as connection:
        for _ in range(2):
            insert_order(connection, unique_order_name())
        Outbox(engine).add(connection, order_created(name), to="orders")
    assert count_events(engine, name) == 1


def test_an_empty_list_writes_nothing(engine: Engine, outbox: Outbox) -> None:
    with engine.begin() as connection:
        assert outbox.add_all(connection, [], to="orders") == []


def test_copies_of_an_engine_with_other_options_count_as_the_same_engine(engine: Engine) -> None:
    name = unique_order_name()
    outbox = Outbox(engine.execution_options(logging_token="copy"))
    with Session(engine.execution_options(logging_token="other")) as session, session.begin():
        outbox.add(session, order_created(name), to="orders")
    assert count_events(engine, name) == 1


@contextmanager
def capture_statements(engine: Engine) -> Iterator[list[str]]:
    statements: list[str] = []

    def record(_connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
        statements.append(statement)

    event.listen(engine, "before_cursor_execute", record)
    yield statements
    event.remove(engine, "before_cursor_execute", record)

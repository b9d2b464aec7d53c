"""On MySQL and MariaDB, ``add`` runs two inserts, and never commits the first without the second."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from pillarbox import Outbox
from pillarbox.errors import TransactionAbortedError, UnsupportedWithDebeziumError
from pillarbox.events.partitions import hash_of
from tests.support.outbox.shop import (
    SYNC,
    Order,
    count_events,
    count_orders,
    on_drivers,
    order_created,
    unique_order_name,
)

MYSQL_DRIVERS = [name for name in SYNC if name.startswith(("mysql", "mariadb"))]
pytestmark = on_drivers(*MYSQL_DRIVERS)


def list_statements_of_add(engine: Engine, outbox: Outbox, name: str) -> list[str]:
    """Commit an order with its event, and return the first word of each statement that ``add`` ran."""
    statements: list[str] = []
    with Session(engine) as session, session.begin():
        event.listen(session.connection(), "before_cursor_execute", lambda *call: statements.append(call[2].split()[0]))
        outbox.add(session, order_created(name), to="orders")
        result = list(statements)
        session.add(Order(name=name))
    return result


@contextmanager
def failing_inserts(engine: Engine, table: str) -> Iterator[None]:
    """Make every insert into the table fail, by adding a column that needs a value."""
    with engine.connect() as connection:
        connection.execute(text(f"ALTER TABLE {table} ADD COLUMN required INT NOT NULL"))
        try:
            yield
        finally:
            connection.execute(text(f"ALTER TABLE {table} DROP COLUMN required"))


def test_add_is_two_statements(engine: Engine) -> None:
    outbox, name = Outbox(engine), unique_order_name()
    list_statements_of_add(engine, outbox, unique_order_name())  # The first event also inspects the tables.
    assert list_statements_of_add(engine, outbox, name) == ["INSERT", "INSERT"]


def test_the_commit_is_refused_if_the_second_insert_failed(engine: Engine) -> None:
    outbox, name = Outbox(engine), unique_order_name()
    with failing_inserts(engine, "pillarbox_ready"), Session(engine) as session:
        session.add(Order(name=name))
        with pytest.raises(DBAPIError, match="required"):
            outbox.add(session, order_created(name), to="orders")
        with pytest.raises(TransactionAbortedError):
            session.commit()
    assert (count_orders(engine, name), count_events(engine, name)) == (0, 0)


def test_the_transaction_stays_usable_if_the_first_insert_failed(engine: Engine) -> None:
    outbox, name = Outbox(engine), unique_order_name()
    with failing_inserts(engine, "pillarbox_event"), Session(engine) as session, session.begin():
        session.add(Order(name=name))
        with pytest.raises(DBAPIError, match="required"):
            outbox.add(session, order_created(name), to="orders")
    assert (count_orders(engine, name), count_events(engine, name)) == (1, 0)


def test_a_scheduled_event_stores_the_hash_of_each_destination(engine: Engine) -> None:
    name, due, destinations = unique_order_name(), datetime(2100, 1, 1, tzinfo=UTC), ["orders", "billing", "audit"]
    sql = (
        "SELECT destination_hash FROM pillarbox_parked JOIN pillarbox_event USING (id) WHERE aggregate_id = :name"
        " ORDER BY destination_no"
    )
    with engine.begin() as connection:
        Outbox(engine).add(connection, order_created(name), to=destinations, available_at=due)
        assert connection.scalars(text(sql), {"name": name}).all() == list(map(hash_of, destinations))


def test_a_scheduled_event_is_refused_after_a_switch_to_debezium_that_its_snapshot_does_not_show(
    engine: Engine,
) -> None:
    outbox, due = Outbox(engine), datetime(2100, 1, 1, tzinfo=UTC)
    with engine.connect() as connection, engine.connect() as operator:
        mode = connection.scalar(text("SELECT mode FROM pillarbox_meta"))
        operator.execute(text("UPDATE pillarbox_meta SET mode = 'debezium'"))
        operator.commit()

        try:
            with pytest.raises(UnsupportedWithDebeziumError):
                outbox.add(connection, order_created("x"), to="orders", available_at=due)
        finally:
            connection.rollback()
            operator.execute(text("UPDATE pillarbox_meta SET mode = :mode"), {"mode": mode})
            operator.commit()

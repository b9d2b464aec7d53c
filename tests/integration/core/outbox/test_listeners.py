"""The listeners behind the transaction guards do not disturb the application's other transactions."""

from __future__ import annotations

import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import Engine, event

from pillarbox import Outbox
from tests.support.deadlines import FOREVER
from tests.support.outbox.shop import (
    count_events,
    count_orders,
    insert_order,
    on_drivers,
    order_created,
    unique_order_name,
)


@on_drivers("postgres-psycopg", "mysql-pymysql")
def test_the_first_add_does_not_break_a_thread_that_is_connecting(engine: Engine) -> None:
    connecting, added = threading.Event(), threading.Event()

    def wait_for_add(*_: Any) -> None:
        connecting.set()
        added.wait(FOREVER)

    with engine.begin() as connection, ThreadPoolExecutor(1) as pool:
        event.listen(engine, "connect", wait_for_add)
        event.listen(engine, "connect", lambda *_: None)
        other_thread = pool.submit(lambda: engine.connect().close())
        try:
            assert connecting.wait(60)
            Outbox().add(connection, order_created(unique_order_name()), to="orders")
        finally:
            added.set()
        other_thread.result()


@on_drivers("postgres-psycopg")
@pytest.mark.parametrize(("end", "orders"), [("commit", 2), ("rollback", 1)])
def test_the_first_add_does_not_break_a_savepoint_of_another_connection(engine: Engine, end: str, orders: int) -> None:
    before, inside = unique_order_name(), unique_order_name()

    with engine.begin() as connection:
        insert_order(connection, before)
        savepoint = connection.begin_nested()
        insert_order(connection, inside)

        with engine.begin() as other:
            Outbox().add(other, order_created(unique_order_name()), to="orders")
        getattr(savepoint, end)()

    assert count_orders(engine, before) + count_orders(engine, inside) == orders


@on_drivers("postgres-psycopg", "mysql-pymysql")
def test_an_abandoned_transaction_does_not_affect_the_next_user_of_its_connection(engine: Engine) -> None:
    outbox, abandoned, name = Outbox(engine), unique_order_name(), unique_order_name()
    outbox.add(engine.connect(), order_created(abandoned), to="orders")
    gc.collect()
    with engine.begin() as connection:
        outbox.add(connection, order_created(name), to="orders")
    assert (count_events(engine, abandoned), count_events(engine, name)) == (0, 1)

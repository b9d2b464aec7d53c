"""What single events cost the database on their way from the outbox to a handler."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, create_engine, event

from pillarbox import Event, Pillarbox, Received
from pillarbox.brokers.database.sql.topics import Topics
from pillarbox.core.consumer.threads import polling
from services.waiting import wait_until
from tests.support.databases.listeners import show_direct_statements
from tests.support.deadlines import FOREVER

STATEMENTS = {
    "append": "INSERT INTO pillarbox_broker_message",
    "settle": "INSERT INTO pillarbox_receipt",
    "fetch": "LEFT JOIN pillarbox_broker_message",
    "check": "WITH recorded AS",
}


@contextmanager
def running_application(url: str) -> Iterator[Callable[[], None]]:
    """Start with tables that were analyzed while empty. Provide a function that has one event handled."""
    engine, handled = create_engine(url), SimpleQueue[object]()
    pillarbox = Pillarbox(engine, broker="database", run_relay=True)
    pillarbox.install()
    with engine.begin() as connection:
        connection.exec_driver_sql("ANALYZE")
    consumer = pillarbox.consumer("stock", sources=["orders"])

    @consumer.on("order.placed")
    def handle(event: Received) -> None:
        handled.put(event.id)

    def deliver_one() -> None:
        with engine.begin() as connection:
            pillarbox.add(connection, Event({}, type="order.placed"), to="orders")
        handled.get(timeout=60)

    with pillarbox.running(), consumer.start():
        yield deliver_one
    engine.dispose()


def test_a_consumer_stores_the_offsets_of_single_events_together(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(polling, "MAX_ACK_DELAY_SECONDS", FOREVER)
    with Topics(f"database+{postgres_url}") as topics:
        with running_application(postgres_url) as deliver_one:
            for _ in range(10):
                deliver_one()
            assert topics.subscriptions()[0].waiting == 10
        assert topics.subscriptions()[0].waiting == 0


def test_postgres_reuses_plans_that_stay_fast_when_the_tables_grow(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    show_direct_statements(monkeypatch)
    plans: dict[str, str] = {}

    def read_reused_plans(connection: Connection, _cursor: object, sql: str, *_: object) -> None:
        driver_connection: Any = connection.connection.driver_connection
        for name in [name for name, text in STATEMENTS.items() if text in sql and name not in plans]:
            for prepared, parameter_count in driver_connection.execute(
                "SELECT name, cardinality(parameter_types) FROM pg_prepared_statements"
                " WHERE generic_plans > 0 AND strpos(statement, %s) > 0",
                [STATEMENTS[name]],
            ).fetchall():
                explain = f"EXPLAIN EXECUTE {prepared}({', '.join(['NULL'] * parameter_count)})"
                plans[name] = "\n".join(line for (line,) in driver_connection.execute(explain))

    with Topics(f"database+{postgres_url}") as topics:
        if topics.database.query("SELECT current_setting('server_version_num')::int < 140000")[0][0]:
            pytest.skip("PostgreSQL counts the uses of a plan since version 14")
    event.listen(Engine, "after_cursor_execute", read_reused_plans)
    try:
        with running_application(postgres_url) as deliver_one:
            wait_until(lambda: deliver_one() or len(plans) == len(STATEMENTS), what=lambda: f"more than {[*plans]}")
    finally:
        event.remove(Engine, "after_cursor_execute", read_reused_plans)
    for plan in plans.values():
        assert not re.search(r"Seq Scan|Filter: .*(event_id|key_hash|message_offset)", plan), plan


def test_an_event_reaches_its_handler_without_sqlalchemy_executing_its_reads_or_its_append(postgres_url: str) -> None:
    seen: list[str] = []

    def record(_connection: Connection, _cursor: object, sql: str, *_: object) -> None:
        seen.extend(text for text in ("e.payload", STATEMENTS["append"], STATEMENTS["fetch"]) if text in sql)

    event.listen(Engine, "after_cursor_execute", record)
    try:
        with running_application(postgres_url) as deliver_one:
            deliver_one()  # The first append creates the topic.
            seen.clear()
            deliver_one()
    finally:
        event.remove(Engine, "after_cursor_execute", record)

    assert seen == []

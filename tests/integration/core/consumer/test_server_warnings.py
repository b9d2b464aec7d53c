"""Pillarbox's SQL causes no MySQL warning for events that succeed. Some drivers would log each warning."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine, event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, FailurePolicy, Outbox, Received, RetryPolicy, install, relay_for
from pillarbox.effects import Effects
from services.waiting import wait_until
from tests.support.outbox.shop import with_driver

WAIT = 30.0


@pytest.fixture
def warned_statements() -> Iterator[set[str]]:
    """The statements for which the server has reported a warning, on any engine."""
    statements = set[str]()

    def check(connection: Any, _cursor: object, statement: str, *_: object) -> None:
        cursor = connection.connection.cursor()
        cursor.execute("SHOW WARNINGS")
        statements.update(f"{message}: {statement}" for _, _, message in cursor.fetchall())
        cursor.close()

    event.listen(Engine, "after_cursor_execute", check)
    yield statements
    event.remove(Engine, "after_cursor_execute", check)


@pytest.mark.parametrize(
    ("database_name", "driver"),
    [
        pytest.param(*case, marks=() if case == ("mysql", "asyncmy") else pytest.mark.long)
        for case in product(("mysql", "mysql57", "mariadb"), ("pymysql", "mysqldb", "aiomysql", "asyncmy"))
    ],
    indirect=["database_name"],
)
def test_events_that_succeed_cause_no_warning(request: pytest.FixtureRequest, database_url: str, driver: str) -> None:
    if driver == "mysqldb":
        request.getfixturevalue("mysqldb")
    install(engine := create_engine(database_url, poolclass=NullPool))
    warned_statements, url = request.getfixturevalue("warned_statements"), with_driver(database_url, f"mysql+{driver}")
    failures, effects = FailurePolicy(retry=RetryPolicy(base=0.01, cap=0.01)), Effects("shop", url)
    consumer = Consumer("shop", database=url, broker="database", sources=["orders"], failures=failures)

    def mail(event: Received[Any]) -> None:
        effects.call(event, "mail", str)
        if event.attempt == 1:
            raise TimeoutError

    async def mail_async(event: Received[Any]) -> None:
        mail(event)

    def save(event: Received[Any], session: Session) -> None: ...

    async def save_async(event: Received[Any], session: AsyncSession) -> None: ...

    is_async = driver in ("aiomysql", "asyncmy")
    consumer.on("mail")(mail_async if is_async else mail)
    consumer.on("save")(save_async if is_async else save)
    with engine.begin() as connection:
        for event_type, due in product(("mail", "save"), (None, datetime.now(UTC) + timedelta(seconds=0.3))):
            Outbox().add(connection, Event({}, type=event_type, key="7"), to="orders", available_at=due)
    with relay_for(url, "database").running(), consumer.start():
        wait_until(lambda: consumer.stats.applied == 4, WAIT)
    assert not warned_statements, "\n".join(warned_statements)

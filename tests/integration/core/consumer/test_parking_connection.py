"""Parking, claims and renewals run on Pillarbox's own connections. Only handlers use the application's engine."""

import re
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.event import listen
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from pillarbox import Event, FailurePolicy, Outbox, Received
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.consumer.transactions.own_statements import PooledParkingConnection
from pillarbox.core.consumer.transactions.shared_connections import share_connections
from pillarbox.db.connections.sharing import POOL_SIZE, shared_pool
from pillarbox.db.raw_sql import fetch_value
from pillarbox.errors import ImplicitCommitError
from pillarbox_lab.conformance.consumer_harness import QUICK_RETRY, Thing
from services.waiting import wait_until
from tests.support.consumer.deployments import on_both_databases, open_harness

pytestmark = on_both_databases


def test_a_failed_event_is_parked_and_claimed_without_the_applications_engine(
    request: pytest.FixtureRequest, database_url: str
) -> None:
    engine, statements, attempts = create_engine(database_url), list[str](), list[Any]()
    with open_harness(request, database_url, "database", is_async=False) as harness:
        consumer = harness.consumer(database=engine, failures=FailurePolicy(retry=QUICK_RETRY))
        listen(engine, "before_cursor_execute", lambda _connection, _cursor, sql, *_: statements.append(sql))

        @consumer.on("thing.happened")
        def fail_once(event: Received[Thing], session: Session) -> None:
            attempts.append(event.id)
            if len(attempts) == 1:
                raise RuntimeError("the first attempt fails")

        with consumer.start():
            harness.send(harness.message(1))
            wait_until(lambda: consumer.stats.applied == 1)

    assert len(attempts) == 2
    assert statements
    assert not [sql for sql in statements if re.search(r"(INTO|UPDATE) \S*pillarbox_inbox_(parked|hold)", sql)]


def test_a_rejected_statement_does_not_look_like_a_failover(database_url: str) -> None:
    with shared_pool(database_url) as pool:
        parking = PooledParkingConnection(pool, is_urgent=False)
        generation = pool.generation
        with pytest.raises(DBAPIError, match="no_such_function"):
            parking.write(lambda connection: connection.exec_driver_sql("SELECT no_such_function()"))

        assert parking.read(lambda connection: connection.exec_driver_sql("SELECT 1").scalar()) == 1
        assert pool.generation is generation


def test_a_renewal_does_not_wait_while_slow_statements_have_all_connections(database_url: str) -> None:
    with share_connections(database_url, InboxConnection, None, database_url) as connections:

        def occupy(count: int) -> Any:
            if not count:
                return connections.run_sql(lambda connection: fetch_value(connection, "SELECT 1"), writes=True)
            return connections.create_parking_connection().read(lambda _: occupy(count - 1))

        assert occupy(POOL_SIZE) == 1


def test_an_outbox_whose_first_event_is_a_handlers_also_guards_the_applications_engine(
    request: pytest.FixtureRequest, database_url: str
) -> None:
    engine, outbox, follow_up = create_engine(database_url, poolclass=NullPool), Outbox(), Event({}, type="followed")
    with open_harness(request, database_url, "database", is_async=False) as harness:
        consumer = harness.consumer(database=engine)

        @consumer.on("thing.happened")
        def add_follow_up(event: Received[Thing], session: Session) -> None:
            outbox.add(session, follow_up, to="follow-ups")

        with consumer.start():
            harness.send(harness.message(1))
            wait_until(lambda: consumer.stats.applied == 1)

        with engine.connect() as connection:
            outbox.add(connection, follow_up, to="follow-ups")
            with pytest.raises(ImplicitCommitError):
                connection.exec_driver_sql("COMMIT")

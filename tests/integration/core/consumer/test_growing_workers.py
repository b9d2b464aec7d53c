"""A separate consumer process adds workers while its handlers wait, as far as the server has connections to spare."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.core.consumer.scheduling import worker_growth
from pillarbox.core.consumer.threads import workers
from pillarbox.core.consumer.transactions import connection_pool, silent_connections
from pillarbox.core.consumer.transactions.connection_pool import ConnectionPool, OpenConnection
from pillarbox.db.connections.capacity import count_spare_connections
from pillarbox_lab.conformance.consumer_harness import WAIT, Thing
from services.waiting import wait_until
from tests.support.consumer.deployments import on_both_databases, open_harness
from tests.support.consumer.limited_user import LimitedUser
from tests.support.deadlines import FOREVER
from tests.support.instances import record_instances

pytestmark = on_both_databases


@pytest.fixture
def user(database_url: str) -> Iterator[LimitedUser]:
    with closing(LimitedUser(database_url)) as user:
        yield user


@pytest.mark.parametrize(("limit", "spare"), [(1, 0), (2, 0), (9, 3)])
def test_half_of_a_users_connections_are_spare(user: LimitedUser, limit: int, spare: int) -> None:
    user.set_limit(limit)
    with create_engine(user.url, poolclass=NullPool).connect() as connection:
        assert count_spare_connections(connection) == spare


def test_half_of_the_servers_connections_are_never_spare(database_url: str) -> None:
    with create_engine(database_url, poolclass=NullPool).connect() as connection:
        sql = "SELECT @@max_connections" if connection.dialect.name == "mysql" else "SHOW max_connections"
        assert count_spare_connections(connection) < int(connection.exec_driver_sql(sql).scalar_one()) // 2


@pytest.mark.matrix("once")
@pytest.mark.parametrize(("spare", "expected"), [(100, 15), (0, 5)])
def test_two_consumers_share_the_added_workers_and_close_their_connections_afterwards(
    request: pytest.FixtureRequest, database_url: str, spare: int, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    questions, running, may_finish = list[Any](), list[str](), threading.Event()
    # Other tests use the same server, so its real count varies.
    monkeypatch.setattr(workers, "count_spare_connections", lambda _: questions.append(None) or spare)
    monkeypatch.setattr(workers, "MAX_SLEEP_SECONDS", 0.05)
    monkeypatch.setattr(worker_growth, "SERVER_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(worker_growth, "BUSY_CPU_SHARE", FOREVER)
    monkeypatch.setattr(connection_pool, "OVERFLOW_WAIT_SECONDS", FOREVER)
    opened = record_instances(monkeypatch, OpenConnection)

    def wait(event: Received[Thing], session: Session) -> None:
        running.append(event.id)
        may_finish.wait(WAIT)

    with open_harness(request, database_url, "database", is_async=False) as harness, ThreadPoolExecutor() as threads:
        consumers = [harness.consumer(), harness.consumer()]
        for consumer in consumers:
            consumer.on("thing.happened")(wait)
            threads.submit(consumer.run)

        try:
            wait_until(lambda: all(consumer.health().ready for consumer in consumers))
            harness.send(*[harness.message(n, key=f"k{n}") for n in range(20)])
            wait_until(lambda: len(running) >= expected and len(questions) >= 2)
            assert len(running) <= expected + 1  # Each consumer can always run one handler.

            may_finish.set()
            wait_until(lambda: all(consumer.stats.applied == 20 for consumer in consumers))
            monkeypatch.setattr(connection_pool, "IDLE_SECONDS", 0.0)
            wait_until(lambda: sum(not each.connection.closed for each in opened) == 1)
        finally:
            may_finish.set()
            for consumer in consumers:
                consumer.stop()


@pytest.mark.parametrize("question", ["count_spare_connections", "has_slow_statement"])
def test_a_failing_token_service_does_not_restart_a_consumer_whose_handlers_wait(
    request: pytest.FixtureRequest, database_url: str, question: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    questions, running, may_finish = list[Any](), list[str](), threading.Event()

    def wait(event: Received[Thing], session: Session) -> None:
        running.append(event.id)
        may_finish.wait(WAIT)

    def connect_without_token(_connection: object) -> None:
        questions.append(None)
        raise RuntimeError("a do_connect listener could not get its token")

    monkeypatch.setattr(workers if hasattr(workers, question) else silent_connections, question, connect_without_token)
    monkeypatch.setattr(workers, "MAX_SLEEP_SECONDS", 0.05)
    monkeypatch.setattr(worker_growth, "SERVER_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(worker_growth, "BUSY_CPU_SHARE", FOREVER)
    monkeypatch.setattr(silent_connections, "SILENT_AFTER_SECONDS", 0.1)
    monkeypatch.setattr(ConnectionPool, "find_longest_wait", lambda _: float(bool(running)))

    with open_harness(request, database_url, "database", is_async=False) as harness, ThreadPoolExecutor() as threads:
        consumer = harness.consumer()
        consumer.on("thing.happened")(wait)
        run = threads.submit(consumer.run)
        try:
            wait_until(lambda: consumer.health().ready)
            harness.send(*[harness.message(n, key=f"k{n}") for n in range(20)])
            wait_until(lambda: len(questions) >= 2 or consumer.stats.applied)
            assert not consumer.stats.applied  # A restart would first wait for the handlers.
            may_finish.set()
            wait_until(lambda: consumer.stats.applied == 20)
        finally:
            may_finish.set()
            consumer.stop()

        run.result()

"""After a failover, a proxy's old connections stay open but silent. New connections work."""

import select
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.transactions import borrowed_connection, connection_pool, silent_connections
from pillarbox.core.consumer.transactions.connection_pool import Borrower, ConnectionPool, OpenConnection
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.db.connections.consumer_engine import is_async_url
from pillarbox.db.connections.network_timeouts import disconnect_after
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from pillarbox_lab.proxy import FaultProxy
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.memory import InMemory
from tests.support.consumer.any_driver import Service
from tests.support.consumer.shared_database import shared_database
from tests.support.instances import record_instances

DRIVERS = [
    *(("postgres", name) for name in ("psycopg", "psycopg2", "psycopg_async", "asyncpg")),
    *(("mysql", name) for name in ("pymysql", "aiomysql", "asyncmy")),
    ("mariadb", "mysqldb"),
]


@pytest.fixture(scope="module")
def direct(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def proxy(direct: Engine) -> Iterator[FaultProxy]:
    with FaultProxy("127.0.0.1", direct.url.port or 0) as proxy:
        yield proxy


@pytest.fixture(autouse=True)
def ping_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(borrowed_connection, "PING_AFTER_SECONDS", 0.0)
    monkeypatch.setattr(connection_pool, "PING_TIMEOUT_SECONDS", 0.2)


@pytest.mark.parametrize(("direct", "driver"), DRIVERS, indirect=["direct"], scope="module")
def test_a_quiet_consumer_replaces_its_silent_connections(
    request: pytest.FixtureRequest, direct: Engine, driver: str, proxy: FaultProxy
) -> None:
    if driver == "mysqldb":
        request.getfixturevalue("mysqldb")
    url = direct.url.set(drivername=f"{direct.url.get_backend_name()}+{driver}", port=proxy.port)
    create = create_async_engine if is_async_url(str(url)) else create_engine
    harness = ConsumerHarness(InMemory(), direct)
    service = Service(harness, create(url, poolclass=NullPool))
    consumer = service.consumer(lambda session, event: write_effect(session, event.id))

    with consumer.start() as running:
        harness.send(harness.message(1))
        harness.wait_until_finished(running, consumer, 1)
        proxy.half_open()

        try:
            harness.send(harness.message(2))
            wait_until(lambda: consumer.stats.applied == 2, 30)
        finally:
            proxy.heal()  # The heartbeat's connection has a longer timeout, which would delay the stop.

    assert (consumer.stats.retried, consumer.stats.database_unavailable) == (0, 0)


@pytest.mark.parametrize("direct", ["postgres"], indirect=True)
def test_a_block_that_succeeds_after_its_connection_was_shut_down_still_fails(direct: Engine) -> None:
    with direct.connect() as connection:
        driver_connection: Any = connection.connection.driver_connection
        with pytest.raises(TimeoutError), disconnect_after(connection, 0):
            select.select([driver_connection], [], [], 30)  # A socket that was shut down is readable.

        connection.invalidate()


@pytest.mark.parametrize("direct", ["postgres"], indirect=True)
def test_one_failed_ping_replaces_all_free_connections(
    direct: Engine, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = record_instances(monkeypatch, OpenConnection)
    engine = InboxConnection.prepare_engine(create_engine(direct.url.set(port=proxy.port)))
    with closing(ConnectionPool(3)) as pool:
        inboxes = [InboxConnection(engine, borrower=Borrower(pool)) for _ in range(3)]
        for inbox in inboxes:
            inbox.acquire()
        for inbox in inboxes:
            inbox.release()

        proxy.half_open()
        pinged = list[OpenConnection]()
        is_alive = OpenConnection.is_alive
        monkeypatch.setattr(OpenConnection, "is_alive", lambda each: pinged.append(each) or is_alive(each))
        inboxes[0].acquire()
        inboxes[0].release()

        assert len(pinged) == 1
        assert [each.connection.closed for each in opened] == [True, True, True, False]


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    ("direct", "step"), [("postgres", "statement"), ("postgres", "commit"), ("mysql", "statement")], indirect=["direct"]
)
def test_a_consumer_is_not_ready_while_a_handler_waits_on_a_silent_connection(
    direct: Engine, step: str, proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silent_connections, "SILENT_AFTER_SECONDS", 0.2)
    if direct.name == "mysql":  # There, the statements of other tests that use this server would count.
        monkeypatch.setattr(silent_connections, "has_slow_statement", lambda _: False)
    harness = ConsumerHarness(InMemory(), direct)
    consumer = harness.consumer(database=create_engine(direct.url.set(port=proxy.port)))
    monkeypatch.setattr(runtime_of(consumer), "database_for_probe", lambda: direct.url)  # as after a reconnect
    must_go_silent = [True]

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        if step == "commit":
            write_effect(session, event.id)
        if must_go_silent:
            proxy.half_open()
            must_go_silent.clear()
        if step == "statement":
            write_effect(session, event.id)

    with consumer.start():
        harness.send(harness.message(1))
        try:
            wait_until(lambda: "does not answer" in str(consumer.health().errors))
            assert not consumer.health().ready
        finally:
            proxy.cut()
            proxy.heal()

        wait_until(lambda: consumer.stats.applied == 1 and consumer.health().ready)


@pytest.mark.parametrize("direct", ["postgres", "mysql"], indirect=True)
def test_a_slow_statement_is_not_taken_for_a_silent_connection(direct: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(silent_connections, "SILENT_AFTER_SECONDS", 0.4)
    answers = list[bool]()
    ask = silent_connections.has_slow_statement
    monkeypatch.setattr(silent_connections, "has_slow_statement", lambda c: answers.append(ask(c)) or answers[-1])
    harness = ConsumerHarness(InMemory(), direct)
    consumer = harness.consumer()
    name = unique("lock")
    lock = f"SELECT GET_LOCK('{name}', 60)" if direct.name == "mysql" else "SELECT pg_advisory_xact_lock(1)"

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        session.execute(text(lock))

    with consumer.start(), create_engine(direct.url, poolclass=NullPool).connect() as blocker:
        blocker.execute(text(lock))
        harness.send(harness.message(1))
        wait_until(lambda: answers.count(True) >= 2)
        assert consumer.health().ready


def is_reported_as_slow(engine: Engine) -> bool:
    with engine.begin() as connection:
        return silent_connections.has_slow_statement(connection)


@pytest.mark.parametrize("direct", ["postgres"], indirect=True)
def test_a_slow_statement_is_seen_under_an_assumed_role(direct: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(silent_connections, "SILENT_AFTER_SECONDS", 0.1)
    engine = create_engine(direct.url, poolclass=NullPool, connect_args={"options": "-c role=pg_read_all_data"})
    lock = text("SELECT pg_advisory_xact_lock(2)")
    with engine.connect() as handler, ThreadPoolExecutor() as threads, direct.connect() as blocker:
        blocker.execute(lock)
        threads.submit(handler.execute, lock)
        wait_until(lambda: is_reported_as_slow(engine))


@pytest.mark.parametrize("direct", ["postgres"], indirect=True)
def test_the_quick_statements_of_a_long_executemany_count_as_slow_until_they_stop(
    direct: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silent_connections, "SILENT_AFTER_SECONDS", 0.4)
    with direct.connect() as handler:
        wait_until(lambda: handler.scalar(text("SELECT true")) and is_reported_as_slow(direct))
        wait_until(lambda: not is_reported_as_slow(direct))

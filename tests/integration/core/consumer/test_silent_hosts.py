"""Consumers on the application's engine, when the host at one end of a connection stops answering."""

import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import psycopg
import pytest
from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.core.inbox.sql.records import insert_record
from pillarbox.db.connections import network_timeouts
from pillarbox.errors import DatabaseUnavailableError
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, write_effect
from pillarbox_lab.proxy import FaultProxy
from tests.support.brokers.memory import InMemory
from tests.support.consumer.shared_database import shared_database
from tests.support.servers.own_pgbouncer import own_pgbouncer
from tests.support.servers.silent_sockets import find_socket, read_client_port, silence_client, silence_server

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's socket options")

ASYNC_DRIVERS = ("psycopg_async", "asyncpg", "aiomysql", "asyncmy")
each_driver = pytest.mark.parametrize(
    ("direct", "driver"),
    [
        ("postgres", "psycopg"),
        *(pytest.param("postgres", name, marks=pytest.mark.long) for name in ("psycopg2", "psycopg_async", "asyncpg")),
        *(pytest.param("mysql", name, marks=pytest.mark.long) for name in ("pymysql", "aiomysql", "asyncmy")),
    ],
    indirect=["direct"],
    scope="module",
)
on_postgres = pytest.mark.parametrize("direct", ["postgres"], indirect=True)


@pytest.fixture(scope="module")
def direct(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


@pytest.fixture(autouse=True)
def _short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network_timeouts, "CONNECT_TIMEOUT_SECONDS", 2)
    monkeypatch.setattr(network_timeouts, "KEEPALIVE_SECONDS", 1)
    monkeypatch.setattr(network_timeouts, "KEEPALIVE_PROBES", 1)


def application_engine(direct: Engine, driver: str, port: int | None = None) -> Any:
    url = direct.url.set(drivername=f"{direct.dialect.name}+{driver}", port=port)
    return (create_async_engine if driver in ASYNC_DRIVERS else create_engine)(url, pool_pre_ping=True)


def client_port(connection: Connection) -> int:
    return read_client_port(connection.connection.cursor(), connection.dialect.name)


def read_timeouts(connection: Connection) -> tuple[int, str]:
    """Return the TCP user timeouts of the client and of the PostgreSQL server, in milliseconds."""
    with find_socket(client_port(connection)) as client:
        client_timeout = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
    return client_timeout, connection.exec_driver_sql("SHOW tcp_user_timeout").scalar_one()


@each_driver
def test_a_consumer_reconnects_when_the_server_goes_silent_in_a_handler(direct: Engine, driver: str) -> None:
    harness, calls = ConsumerHarness(InMemory(), direct), list[str]()
    consumer = harness.consumer(database=application_engine(direct, driver))

    def handle(event: Received, session: Session) -> None:
        calls.append(event.id)
        if len(calls) == 1:
            silence_server(client_port(session.connection()))
        write_effect(session, event.id)

    async def handle_async(event: Received, session: AsyncSession) -> None:
        await session.run_sync(lambda sync_session: handle(event, sync_session))

    consumer.on("thing.happened")(handle_async if driver in ASYNC_DRIVERS else handle)
    harness.send(harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: running.stats.applied == 1, WAIT)
    assert (len(calls), harness.effects()) == (2, calls[:1])


@each_driver
def test_connecting_to_a_silent_server_times_out(direct: Engine, driver: str) -> None:
    async def handle_async(event: Received) -> None: ...

    with FaultProxy("127.0.0.1", direct.url.port or 0) as proxy:
        proxy.blackhole()
        consumer = ConsumerHarness(InMemory(), direct).consumer(database=application_engine(direct, driver, proxy.port))
        consumer.on("thing.happened")(handle_async if driver in ASYNC_DRIVERS else lambda event: None)
        with pytest.raises(DatabaseUnavailableError):
            consumer.start()


@on_postgres
def test_a_consumer_neither_uses_nor_changes_the_connections_of_the_application(direct: Engine) -> None:
    harness, engine, arguments = ConsumerHarness(InMemory(), direct), application_engine(direct, "psycopg"), []
    event.listen(engine, "do_connect", lambda _dialect, _record, _args, kwargs: arguments.append(set(kwargs)))
    with engine.connect() as connection:
        port = client_port(connection)
    silence_server(port)
    harness.send(harness.message())
    with harness.recording_consumer(database=engine).start() as running:
        running.wait_until(lambda: running.stats.applied == 1, WAIT)
    assert any("connect_timeout" in names for names in arguments), "the listener must also run for the handlers"
    engine.dispose()
    with engine.connect() as connection:
        assert read_timeouts(connection) == (0, "0")
    assert arguments[-1] == arguments[0]
    engine.dispose()


@on_postgres
def test_the_applications_timeout_wins_and_a_creator_gets_one_too(direct: Engine) -> None:
    dsn = direct.url.set(drivername="postgresql").render_as_string(hide_password=False)
    with_timeout = create_engine(direct.url, connect_args={"tcp_user_timeout": 77_000})
    with_creator = create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(dsn))
    for engine, expected in (with_timeout, 77_000), (with_creator, 2_000):
        with closing(InboxConnection(InboxConnection.prepare_engine(engine))) as inbox:
            assert OwnStatements(inbox).write(read_timeouts) == (expected, "2000")


@on_postgres
def test_the_server_releases_the_locks_of_a_host_that_vanished_in_a_handler(direct: Engine) -> None:
    vanished = InboxConnection(InboxConnection.prepare_engine(direct))
    connection = vanished.begin()
    insert_record(connection, "stock", "vanished")
    silence_client(client_port(connection))
    try:
        with direct.begin() as other:
            other.exec_driver_sql(f"SET LOCAL lock_timeout = '{WAIT:.0f}s'")
            assert insert_record(other, "stock", "vanished")
    finally:
        connection.invalidate()


@on_postgres
def test_other_clients_of_a_pooler_do_not_inherit_the_timeouts(direct: Engine) -> None:
    query = "SELECT name FROM pg_settings WHERE source = 'session' AND name ~ 'tcp|timeout|interval'"
    with own_pgbouncer(direct.url.render_as_string(hide_password=False), "max_db_connections = 1") as url:
        engine = create_engine(url)
        with closing(InboxConnection(InboxConnection.prepare_engine(engine))) as inbox:
            inbox.check()
        with engine.connect() as connection:
            assert connection.exec_driver_sql(query).all() == []
        engine.dispose()

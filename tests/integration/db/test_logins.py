"""Relays and commands authenticate the same way as the application's engine, including with short-lived tokens."""

from __future__ import annotations

import itertools
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pymysql
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import URL, Engine, NullPool, create_engine, event, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import Consumer, Event, Outbox, install, relay_for
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import AccessDeniedError, ConfigError
from services.own_postgres import own_postgres
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher


class Server(NamedTuple):
    """``url`` has no password. ``token()`` sets and returns a new password, which invalidates the previous one."""

    url: URL
    token: Callable[[], str]


@pytest.fixture(scope="module")
def postgres() -> Iterator[Server]:
    with own_postgres() as server, psycopg.connect(server.url.replace("+psycopg", ""), autocommit=True) as admin:
        rules = Path(admin.execute("SHOW hba_file").fetchone()[0])  # type: ignore[index]
        rules.write_text("host all app 127.0.0.1/32 scram-sha-256\n" + rules.read_text())
        admin.execute("CREATE ROLE app SUPERUSER LOGIN")
        admin.execute("SELECT pg_reload_conf()")
        install(create_own_engine(server.url))
        numbers = itertools.count()

        def token() -> str:
            password = f"token-{next(numbers)}"
            admin.execute(f"ALTER ROLE app PASSWORD '{password}'")
            return password

        yield Server(make_url(server.url).set(username="app"), token)


def with_listener(server: Server) -> Engine:
    """Provide the token in a ``do_connect`` listener, as SQLAlchemy's documentation recommends."""
    engine = create_engine(server.url)

    @event.listens_for(engine, "do_connect")
    def provide(_dialect: object, _record: object, _arguments: object, parameters: dict[str, Any]) -> None:
        parameters["password"] = server.token()

    return engine


def with_connecting_listener(server: Server) -> Engine:
    engine = create_engine(server.url)

    @event.listens_for(engine, "do_connect")
    def connect(_dialect: object, _record: object, _arguments: object, parameters: dict[str, Any]) -> object:
        return psycopg.connect(**parameters, password=server.token())

    return engine


def with_creator(server: Server) -> Engine:
    plain = server.url.set(drivername="postgresql").render_as_string()
    return create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(plain, password=server.token()))


def with_async_password_callback(server: Server) -> Any:
    settings = {"password": server.token, "server_settings": {"search_path": "public, pg_catalog"}}
    return create_async_engine(server.url.set(drivername="postgresql+asyncpg"), connect_args=settings)


def add_event(writer: Engine) -> None:
    with writer.begin() as connection:
        Outbox(bind=writer).add(connection, Event({"n": 1}, type="order.created"), to="orders")


@pytest.mark.long
@pytest.mark.services
@pytest.mark.parametrize("make", [with_listener, with_connecting_listener, with_creator, with_async_password_callback])
def test_a_relay_gets_a_new_token_for_each_connection(postgres: Server, make: Callable[[Server], Any]) -> None:
    writer = create_engine(
        postgres.url.set(username="pillarbox")
    )  # needs no token; requesting one would invalidate the relay's
    relay = relay_for(make(postgres), MemoryPublisher())  # all cases share one outbox, so they need the same broker
    with relay.running():
        for sent in (1, 2):
            add_event(writer)
            wait_until(lambda sent=sent: relay.stats.sent == sent)  # type: ignore[misc]
            with writer.connect() as connection:  # simulate a failover, a restart or an idle timeout
                others = "usename = 'app' AND pid <> pg_backend_pid()"
                connection.execute(text(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}"))
    writer.dispose()


@pytest.mark.long
@pytest.mark.parametrize("method", ["listener", "creator", "async", "connect_args"])
def test_a_relay_uses_the_credentials_of_a_mysql_application_engine(
    mysql_url: str, method: str, tmp_path: Path
) -> None:
    install(create_own_engine(mysql_url))
    url = make_url(mysql_url)
    login = {"host": url.host, "port": url.port, "user": url.username, "database": url.database}
    without_password, password = url.set(password=None), {"password": url.password}
    engine: Any
    match method:
        case "listener":
            engine = create_engine(without_password)
            event.listen(engine, "do_connect", lambda _d, _r, _a, parameters: parameters.update(password))
        case "creator":
            engine = create_engine("mysql+pymysql://", creator=lambda: pymysql.connect(**login, **password))
        case "async":
            engine = create_async_engine(without_password.set(drivername="mysql+aiomysql"), connect_args=password)
        case _:
            engine = create_engine(without_password, connect_args=password)
    writer = create_engine(url)
    add_event(writer)
    writer.dispose()
    relay = relay_for(engine, f"database+sqlite:///{tmp_path / 'log.db'}")
    relay.run(until_empty=True)
    assert relay.stats.sent == 1


def test_PB_001_an_engine_that_borrows_from_psycopgs_pool_is_refused_before_it_is_changed(postgres_url: str) -> None:
    install(postgres_url)
    dsn = make_url(postgres_url).set(drivername="postgresql").render_as_string(hide_password=False)
    with ConnectionPool(dsn, min_size=1, close_returns=True) as pool:
        engine = create_engine(postgres_url, poolclass=NullPool, creator=pool.getconn)
        consumer = Consumer("stock", database=engine, broker="database", sources=["orders"])
        consumer.on("order.created")(lambda event: None)

        for start in (relay_for(engine, MemoryPublisher()).run, consumer.start):
            with pytest.raises(ConfigError, match="pool outside SQLAlchemy"):
                start()

        with pool.connection() as connection:
            assert (type(connection), connection.autocommit) == (psycopg.Connection, False)


@pytest.mark.matrix("each_combination")
def test_a_creator_is_refused_only_if_its_connections_outlast_close(database_url: str) -> None:
    if database_url.startswith("sqlite"):
        pytest.skip("Pillarbox does not borrow an SQLite engine's creator")
    pooled = create_engine(database_url)
    args, kwargs = pooled.dialect.create_connect_args(pooled.url)

    opening = create_own_engine(create_engine(database_url, creator=lambda: pooled.dialect.connect(*args, **kwargs)))
    opening.connect().close()
    opening.dispose()

    with pytest.raises(ConfigError, match="pool outside SQLAlchemy"):
        create_own_engine(create_engine(database_url, creator=pooled.raw_connection)).connect()
    pooled.dispose()


@pytest.mark.long
def test_PB_008_a_password_masked_by_str_is_named_as_the_cause(postgres: Server) -> None:
    engine = create_engine(postgres.url.set(password="right"))
    with pytest.raises(AccessDeniedError, match=r"str\(engine\.url\) hides it"):
        relay_for(str(engine.url), MemoryPublisher()).run(until_empty=True)


def test_PB_001_an_ssl_context_is_refused_instead_of_ignored(postgres: Server) -> None:
    engine = create_async_engine(
        postgres.url.set(drivername="postgresql+asyncpg"), connect_args={"ssl": ssl.create_default_context()}
    )
    with pytest.raises(ConfigError, match="SSLContext"), create_own_engine(engine).connect():
        pass

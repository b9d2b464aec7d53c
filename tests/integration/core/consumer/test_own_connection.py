"""A consumer starts only if Pillarbox's own connection reads its inbox, because it would otherwise ignore a pause.

The broker is Redis, because the database broker needs that connection anyway.
"""

import threading
from collections.abc import Iterator
from typing import Any

import asyncpg
import pytest
from sqlalchemy import Engine, create_engine, event, make_url
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool

from pillarbox import Consumer, Received, install
from pillarbox.errors import ConfigError, InvalidConsumerError
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness
from pillarbox_lab.ports import free_port
from services.waiting import wait_until
from tests.support.consumer.deployments import open_harness

pytestmark = pytest.mark.parametrize("database_name", ["postgres"], indirect=True)

BOTH_CONNECTIONS = "The consumer's engine works, but Pillarbox's own connection"


@pytest.fixture
def harness(request: pytest.FixtureRequest, database_url: str) -> Iterator[ConsumerHarness]:
    with open_harness(request, database_url, "redis", is_async=False) as harness:
        harness.send(harness.message())
        yield harness


def handle(event: Received) -> None:
    pass


async def handle_async(event: Received) -> None:
    pass


def assert_refused(consumer: Consumer, error: type[Exception], remedy: str) -> None:
    with pytest.raises(error, match=remedy) as raised, consumer.start():
        pass

    assert "Pillarbox's own connection" in str(raised.value)
    assert "pillarbox init" not in str(raised.value)
    assert consumer.stats.received == 0


@pytest.mark.parametrize(
    ("option", "remedy"), [("dsn", "in the engine's URL"), ("async_creator", "Auth Proxy"), ("password", "with `def`")]
)
def test_an_option_that_only_asyncpg_supports_is_refused(
    harness: ConsumerHarness, database_url: str, option: str, remedy: str
) -> None:
    url = make_url(database_url).set(drivername="postgresql+asyncpg")
    dsn = url.set(drivername="postgresql").render_as_string(hide_password=False)

    async def fetch_password() -> str | None:
        return url.password

    options: dict[str, Any] = {
        "dsn": {"connect_args": {"dsn": dsn}},
        "async_creator": {"async_creator": lambda: asyncpg.connect(dsn)},
        "password": {"connect_args": {"password": fetch_password}},
    }
    consumer = harness.consumer(database=create_async_engine(url, **options[option]))
    consumer.on("thing.happened")(handle_async)

    assert_refused(consumer, ConfigError, remedy)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("has_second_inbox", [False, True])
def test_a_search_path_from_a_listener_is_refused_until_it_is_in_connect_args(
    harness: ConsumerHarness, database_url: str, has_second_inbox: bool
) -> None:
    with harness.database.begin() as connection:
        connection.exec_driver_sql("ALTER SCHEMA public RENAME TO shop; CREATE SCHEMA public")
    if has_second_inbox:
        install(harness.database, schema="public")

    engine = create_engine(database_url, poolclass=NullPool)

    @event.listens_for(engine, "connect", insert=True)
    def select_schema(connection: Any, _record: object) -> None:
        connection.execute("SET search_path = shop")
        connection.commit()

    consumer = harness.consumer(database=engine)
    consumer.on("thing.happened")(handle)
    assert_refused(consumer, InvalidConsumerError, "connect_args")

    corrected = create_engine(database_url, poolclass=NullPool, connect_args={"options": "-csearch_path=shop"})
    consumer = harness.consumer(database=corrected)
    consumer.on("thing.happened")(handle)
    with consumer.start():
        wait_until(lambda: consumer.stats.applied, WAIT)


def test_a_consumer_waits_while_only_pillarboxs_own_connection_fails(
    harness: ConsumerHarness, database_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    is_reachable = threading.Event()
    closed_port = free_port()

    def misdirect_own_connections(_dialect: object, _record: object, _args: object, kwargs: dict[str, Any]) -> None:
        if kwargs.get("application_name") == "pillarbox":
            kwargs["port"] = make_url(database_url).port if is_reachable.is_set() else closed_port

    consumer = harness.recording_consumer()
    thread = threading.Thread(target=consumer.run)
    event.listen(Engine, "do_connect", misdirect_own_connections)
    thread.start()
    try:
        wait_until(lambda: "waits for" in caplog.text or consumer.stats.received, WAIT)
        assert not consumer.health().ready
        assert consumer.stats.received == 0
        assert BOTH_CONNECTIONS in caplog.text

        is_reachable.set()
        wait_until(harness.notes, WAIT)
    finally:
        consumer.stop()
        thread.join(WAIT)
        event.remove(Engine, "do_connect", misdirect_own_connections)

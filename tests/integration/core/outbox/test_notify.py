"""On PostgreSQL, a transaction that adds events notifies the relays, unless a concurrent transaction does."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack

import psycopg
import pytest
from sqlalchemy import Connection, Engine, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from pillarbox import AsyncOutbox, Event, Outbox, install
from services.waiting import wait_until
from tests.support.outbox.notifications import Channel


@pytest.fixture
def engine(postgres_url: str) -> Iterator[Engine]:
    engine = create_engine(postgres_url)
    install(engine, ["outbox"])
    yield engine
    engine.dispose()


@pytest.fixture
def channel(engine: Engine, postgres_url: str) -> Iterator[Channel]:
    with psycopg.connect(postgres_url.replace("+psycopg", ""), autocommit=True) as connection:
        yield Channel(connection)


def begin(connection: Connection) -> int:
    """Begin a transaction, and return the second in which it began."""
    return int(connection.execute(text("SELECT CAST(date_part('epoch', now()) AS bigint)")).scalar_one())


def test_each_kind_of_add_notifies_once_when_it_commits(engine: Engine, channel: Channel) -> None:
    for count, to in ((1, "orders"), (1, ["orders", "audit"]), (3, "orders")):
        with engine.begin() as connection:
            for _ in range(2):
                Outbox().add_all(connection, [Event({}, type="t") for _ in range(count)], to=to)
            assert channel.count() == 0
        assert channel.count() == 1

    async def add() -> None:
        async_engine = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
        async with async_engine.begin() as connection:
            await AsyncOutbox().add(connection, Event({}, type="t"), to="orders")
        await async_engine.dispose()

    asyncio.run(add())
    assert channel.count() == 1


def test_only_one_concurrent_transaction_notifies_and_a_long_one_does_not_stop_later_ones(
    engine: Engine, channel: Channel
) -> None:
    with ExitStack() as stack:
        first, *others = connections = [stack.enter_context(engine.connect()) for _ in range(4)]
        while len(seconds := {begin(connection) for connection in connections}) > 1:
            for connection in connections:
                connection.rollback()
        for connection in connections:
            Outbox().add(connection, Event({}, type="t"), to="orders")
        for connection in others:
            connection.commit()
        assert channel.count() == 0

        later = others[0]
        wait_until(lambda: later.rollback() or begin(later) not in seconds)
        Outbox().add(later, Event({}, type="t"), to="orders")
        later.commit()
        assert channel.count() == 1
        first.commit()
        assert channel.count() == 1


def test_two_phase_disabled_and_other_outboxes_transactions_do_not_notify(engine: Engine, channel: Channel) -> None:
    with Session(engine, twophase=True) as session, session.begin():
        Outbox().add(session, Event({}, type="t"), to="orders")
    with engine.begin() as connection:
        connection.execute(text("SET LOCAL pillarbox.notify = off"))
        Outbox().add(connection, Event({}, type="t"), to="orders")
    install(engine, ["outbox"], table_prefix="crm_")
    with engine.begin() as connection:
        Outbox(table_prefix="crm_", schema="public").add(connection, Event({}, type="t"), to="orders")
    assert channel.count() == 0

    with engine.begin() as connection:  # The same connection notifies again in its next transaction.
        Outbox(schema="public").add(connection, Event({}, type="t"), to="orders")
    assert channel.count() == 1


def test_a_busy_outbox_does_not_keep_another_from_notifying_but_two_do(engine: Engine, channel: Channel) -> None:
    for prefix in ("crm_", "shop_"):
        install(engine, ["outbox"], table_prefix=prefix)
    with ExitStack() as stack:
        crm, more_crm, shop, first, second = connections = [stack.enter_context(engine.connect()) for _ in range(5)]
        while len({begin(connection) for connection in connections}) > 1:
            for connection in connections:
                connection.rollback()
        for connection in (crm, more_crm):
            Outbox(table_prefix="crm_").add(connection, Event({}, type="t"), to="orders")
        Outbox().add(first, Event({}, type="t"), to="orders")
        first.commit()
        assert channel.count() == 1

        Outbox(table_prefix="shop_").add(shop, Event({}, type="t"), to="orders")
        Outbox().add(second, Event({}, type="t"), to="orders")
        second.commit()
        assert channel.count() == 0


def test_a_transaction_does_not_notify_if_the_queue_is_filling_up(engine: Engine, channel: Channel) -> None:
    """A full queue would fail the commit. It holds 8 GB, so this test replaces the function that reports its usage."""
    with engine.begin() as connection:
        connection.execute(
            text("CREATE FUNCTION pg_notification_queue_usage() RETURNS float AS 'SELECT 0.5' LANGUAGE sql")
        )
        connection.execute(text("SET LOCAL search_path = public, pg_catalog"))
        Outbox().add(connection, Event({}, type="t"), to="orders")
    assert channel.count() == 0

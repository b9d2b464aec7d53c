"""Pillarbox works behind PgBouncer in transaction mode and leaves no state in the pooled sessions."""

from __future__ import annotations

import threading
from pathlib import Path

import asyncpg.connection
import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Consumer, ConsumerSettings, Event, Inbox, Outbox, Received, install, relay_for
from pillarbox.core.relay.sql.wakeup import create_detector
from pillarbox.core.retention.sql.lock import create_prune_lock
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import StatementRejectedError
from services.waiting import wait_until
from tests.support.servers.own_pgbouncer import IGNORES_OPTIONS, REFUSES_OPTIONS, pooled_url

__all__ = ["pooled_url"]
pytestmark = [pytest.mark.services, pytest.mark.timeout(180)]

EVENTS = 40


def client_engine(url: str) -> Engine:
    """Create an engine without prepared statements, as psycopg recommends for PgBouncer."""
    return create_engine(url, connect_args={"prepare_threshold": None})


def session_states(engine: Engine) -> set[tuple[object, ...]]:
    """Return the session state that other clients see on the pooled connections."""
    sql = (
        "SELECT current_setting('statement_timeout'), current_setting('enable_sort'), current_setting('search_path'),"
        " (SELECT count(*) FROM pg_prepared_statements), cardinality(ARRAY(SELECT pg_listening_channels())),"
        " (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())"
    )
    states = set()
    for _ in range(6):  # enough transactions to visit every pooled connection
        with engine.connect() as connection:
            states.add(tuple(connection.execute(text(sql)).one()))
    return states


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    ("pooled_url", "own_engine"),
    [(REFUSES_OPTIONS, False), (IGNORES_OPTIONS, True)],
    indirect=["pooled_url"],
    ids=["refuses-options", "ignores-options"],
)
def test_outbox_relay_inbox_and_consumer_work_and_leave_no_session_state(
    pooled_url: str, tmp_path: Path, own_engine: bool
) -> None:
    observer, engine, broker = (
        client_engine(pooled_url),
        create_engine(pooled_url),
        f"database+sqlite:///{tmp_path}/log.db",
    )
    before = session_states(observer)
    install(create_own_engine(pooled_url))
    with observer.begin() as connection:
        connection.execute(text("CREATE TABLE applied (event_id text)"))
    outbox, inbox = Outbox(engine), Inbox("shop", engine)
    database = create_engine(pooled_url) if own_engine else pooled_url

    def add(start: int) -> None:
        for n in range(start, start + EVENTS // 2):
            with Session(engine) as session, session.begin():
                assert inbox.once(session, f"request-{n}")
                outbox.add(session, Event({"n": n}, type="order.created", key=str(n % 7)), to="orders")

    consumer = Consumer("stock", database=database, broker=broker, sources=["orders"])

    @consumer.on("order.created")
    def apply(event: Received[dict[str, int]], session: Session) -> None:
        session.execute(text("INSERT INTO applied VALUES (:id)"), {"id": str(event.id)})

    add(0)
    with relay_for(pooled_url, broker).running(), consumer.start():
        writer = threading.Thread(target=add, args=(EVENTS // 2,))
        writer.start()
        wait_until(lambda: consumer.stats.applied >= EVENTS, 60)
        writer.join()
    with engine.begin() as connection:
        assert not inbox.once(connection, "request-1")
        assert connection.execute(text("SELECT count(*), count(DISTINCT event_id) FROM applied")).one() == (
            EVENTS,
            EVENTS,
        )
    assert session_states(observer) == before
    engine.dispose()
    observer.dispose()


@pytest.mark.long
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
@pytest.mark.parametrize("pooled_url", [REFUSES_OPTIONS], indirect=True, ids=["refuses-options"])
def test_an_async_consumer_works_behind_a_pooler(pooled_url: str, tmp_path: Path, driver: str) -> None:
    engine, broker = client_engine(pooled_url), f"database+sqlite:///{tmp_path}/log.db"
    install(engine)
    url = pooled_url.replace("+psycopg", f"+{driver}")
    consumer = Consumer("stock", database=url, broker=broker, sources=["orders"], settings=ConsumerSettings(workers=2))

    @consumer.on("order.created")
    async def apply(event: Received[dict[str, int]], session: AsyncSession) -> None:
        await session.execute(text("SELECT :n + 1"), {"n": event.payload["n"]})

    with engine.begin() as connection:
        events = [Event({"n": n}, type="order.created", key=str(n)) for n in range(EVENTS)]
        Outbox(engine).add_all(connection, events, to="orders")
    with relay_for(pooled_url, broker).running(), consumer.start():
        wait_until(lambda: consumer.stats.applied >= EVENTS, 60)
    engine.dispose()


@pytest.mark.parametrize("pooled_url", [REFUSES_OPTIONS], indirect=True, ids=["refuses-options"])
def test_a_prepared_statement_conflict_names_the_pooler_as_the_cause(pooled_url: str) -> None:
    # asyncpg numbers its prepared statements with one counter per process, which earlier tests have advanced.
    first = asyncpg.connection._uid  # noqa: SLF001 - asyncpg does not expose the counter
    engine = client_engine(pooled_url)
    with engine.begin() as connection:
        connection.exec_driver_sql(
            f"DO $$ BEGIN FOR n IN {first}..{first + 999} LOOP"
            """ EXECUTE 'PREPARE "__asyncpg_stmt_' || to_hex(n) || '__" AS SELECT 1'; END LOOP; END $$"""
        )
    engine.dispose()
    plain = create_async_engine(pooled_url.replace("+psycopg", "+asyncpg"))
    consumer = Consumer("stock", database=plain, broker="database", sources=["orders"])

    @consumer.on("order.created")
    async def apply(event: Received, session: AsyncSession) -> None: ...

    with pytest.raises(StatementRejectedError, match="A pooler runs each transaction in a different session"):
        consumer.start()


@pytest.mark.parametrize("pooled_url", [IGNORES_OPTIONS], indirect=True, ids=["ignores-options"])
def test_the_prune_lock_is_exclusive_and_listen_is_disabled_behind_a_pooler(pooled_url: str) -> None:
    engine, pruner_engine = client_engine(pooled_url), create_own_engine(f"{pooled_url}?prepare_threshold=0")
    install(pruner_engine)
    before = session_states(engine)
    first, second = create_prune_lock(pruner_engine), create_prune_lock(pruner_engine)
    for _ in range(4):
        assert first.try_acquire()
        assert not second.try_acquire()
        first.release()
        assert second.try_acquire()
        second.release()
    with pruner_engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        assert not create_detector(connection).wait(1.0)
    assert session_states(engine) == before
    engine.dispose()
    pruner_engine.dispose()

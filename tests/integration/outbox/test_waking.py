"""A commit wakes the relay, either through a callback in the same process or through PostgreSQL's NOTIFY."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator

import psycopg
import pytest
from sqlalchemy import Engine, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from pillarbox import AsyncOutbox, Outbox
from pillarbox.db.listen_notify import CHANNEL, Listener, listening
from pillarbox.errors import ConfigError
from tests.integration.shop import count_events, insert_order, on_drivers, open_engine, order_created, unique_order_name


class WakeCounter:
    """A wake callback that counts its calls and lets a test wait for a given count."""

    def __init__(self) -> None:
        self.times = 0
        self._changed = threading.Condition()

    def __call__(self) -> None:
        with self._changed:
            self.times += 1
            self._changed.notify_all()

    def wait_for_count(self, times: int, seconds: float = 20.0) -> None:
        with self._changed:
            assert self._changed.wait_for(lambda: self.times >= times, seconds), f"woken only {self.times} times"


def outbox_that_calls(wake: Callable[[], None]) -> Outbox:
    outbox = Outbox()
    outbox.wake_on_commit(wake)
    return outbox


# In the process ---------------------------------------------------------------------------------------------------


def test_the_wake_callback_runs_after_the_events_are_visible(engine: Engine) -> None:
    name, seen = unique_order_name(), list[int]()
    reader = open_engine(engine.url.render_as_string(hide_password=False))
    outbox = outbox_that_calls(lambda: seen.append(count_events(reader, name)))
    with Session(engine) as session, session.begin():
        outbox.add(session, order_created(name), to="orders")
        outbox.add(session, order_created(name), to="orders")
        assert seen == []
    assert seen == [2]
    reader.dispose()


def test_the_wake_callback_does_not_run_after_a_rollback_or_without_events(engine: Engine) -> None:
    woken = WakeCounter()
    outbox = outbox_that_calls(woken)
    with Session(engine) as session:
        outbox.add(session, order_created(unique_order_name()), to="orders")
        session.rollback()
    with engine.begin() as connection:
        insert_order(connection, unique_order_name())
    with Session(engine) as session, session.begin():
        inner = session.begin_nested()
        outbox.add(session, order_created(unique_order_name()), to="orders")
        inner.rollback()
    assert woken.times == 0


@on_drivers("sqlite-pysqlite", "postgres-psycopg", "mysql-pymysql")
def test_a_reused_connection_wakes_the_relay_when_its_next_transaction_begins(engine: Engine) -> None:
    woken = WakeCounter()
    outbox = outbox_that_calls(woken)
    with engine.connect() as connection:
        outbox.add(connection, order_created(unique_order_name()), to="orders")
        connection.commit()
        assert woken.times == 0
        connection.execute(text("SELECT 1"))
        assert woken.times == 1
    assert woken.times == 1


@on_drivers("sqlite-pysqlite")
def test_a_failing_wake_callback_is_logged_and_does_not_affect_the_commit(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        raise ZeroDivisionError

    name = unique_order_name()
    with Session(engine) as session, session.begin():
        outbox_that_calls(fail).add(session, order_created(name), to="orders")
    assert count_events(engine, name) == 1
    assert "waking the relay after the commit failed" in caplog.text


@on_drivers("sqlite-pysqlite")
def test_each_outbox_on_an_engine_has_its_own_wake_callback_which_can_be_removed(engine: Engine) -> None:
    first, second = WakeCounter(), WakeCounter()
    first_outbox, second_outbox = outbox_that_calls(first), outbox_that_calls(second)
    with Session(engine) as session, session.begin():
        first_outbox.add(session, order_created(unique_order_name()), to="orders")
    assert (first.times, second.times) == (1, 0)
    with Session(engine) as session, session.begin():
        first_outbox.add(session, order_created(unique_order_name()), to="orders")
        second_outbox.add(session, order_created(unique_order_name()), to="orders")
    assert (first.times, second.times) == (2, 1)
    first_outbox.wake_on_commit(None)
    with Session(engine) as session, session.begin():
        first_outbox.add(session, order_created(unique_order_name()), to="orders")
    assert (first.times, second.times) == (2, 1)


async def _add(engine: AsyncEngine, outbox: AsyncOutbox, name: str) -> None:
    async with AsyncSession(engine) as session, session.begin():
        await outbox.add(session, order_created(name), to="orders")
    await engine.dispose()


def test_async_sessions_wake_the_relay(async_engine: AsyncEngine) -> None:
    woken = WakeCounter()
    outbox = AsyncOutbox()
    outbox.wake_on_commit(woken)
    asyncio.run(_add(async_engine, outbox, unique_order_name()))
    assert woken.times == 1


# Across processes -------------------------------------------------------------------------------------------------


def libpq_url(engine: Engine) -> str:
    return engine.url.set(drivername="postgresql").render_as_string(hide_password=False)


@pytest.fixture
def channel(engine: Engine) -> Iterator[psycopg.Connection]:
    with psycopg.connect(libpq_url(engine), autocommit=True) as connection:
        connection.execute(f"LISTEN {CHANNEL}")
        yield connection


def count_notifications(channel: psycopg.Connection) -> int:
    """Return the number of notifications so far. A final notification from this connection marks the end."""
    channel.execute(f"SELECT pg_notify('{CHANNEL}', 'end')")
    return sum(1 for _ in iter(lambda: next(channel.notifies(timeout=20)).payload, "end"))


@on_drivers("postgres-psycopg", "postgres-psycopg2")
def test_a_commit_notifies_once_regardless_of_the_number_of_events(engine: Engine, channel: psycopg.Connection) -> None:
    outbox = Outbox(notify=True)
    with Session(engine) as session, session.begin():
        for _ in range(3):
            outbox.add(session, order_created(unique_order_name()), to="orders")
        assert count_notifications(channel) == 0
    assert count_notifications(channel) == 1


@on_drivers("postgres-psycopg")
def test_no_notification_is_sent_after_a_rollback_without_notify_or_without_events(
    engine: Engine, channel: psycopg.Connection
) -> None:
    with Session(engine) as session:
        Outbox(notify=True).add(session, order_created(unique_order_name()), to="orders")
        session.rollback()
    with Session(engine) as session, session.begin():
        Outbox().add(session, order_created(unique_order_name()), to="orders")
    with engine.begin() as connection:
        insert_order(connection, unique_order_name())
    assert count_notifications(channel) == 0


@on_drivers("sqlite-pysqlite", "mysql-pymysql")
def test_other_databases_ignore_notify_and_refuse_a_listener(engine: Engine) -> None:
    name = unique_order_name()
    with Session(engine) as session, session.begin():
        Outbox(notify=True).add(session, order_created(name), to="orders")
    assert count_events(engine, name) == 1
    with pytest.raises(ConfigError, match="Only PostgreSQL"):
        Listener(engine.url.render_as_string(hide_password=False), lambda: None)


@on_drivers("postgres-psycopg")
def test_a_listener_wakes_immediately_and_reconnects_after_its_connection_is_killed(engine: Engine) -> None:
    woken = WakeCounter()
    outbox = Outbox(notify=True)
    with listening(libpq_url(engine), woken):
        woken.wait_for_count(1)  # covers events committed before it started listening
        with Session(engine) as session, session.begin():
            outbox.add(session, order_created(unique_order_name()), to="orders")
        woken.wait_for_count(2, seconds=2)
        kill_listeners(engine)
        woken.wait_for_count(3)  # it may have missed a notification while reconnecting
        with Session(engine) as session, session.begin():
            outbox.add(session, order_created(unique_order_name()), to="orders")
        woken.wait_for_count(4, seconds=2)


@on_drivers("postgres-psycopg")
def test_a_listener_can_be_stopped_while_the_server_is_unreachable(engine: Engine) -> None:
    threads = set(threading.enumerate())
    with listening("postgresql://nobody@127.0.0.1:1/nothing", lambda: None) as listener:
        assert not listener.connected
    assert set(threading.enumerate()) <= threads


def kill_listeners(engine: Engine) -> None:
    with engine.begin() as connection:
        killed = connection.execute(
            text(
                "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
                " WHERE application_name = 'pillarbox-listener' AND datname = current_database()"
            )
        ).scalar_one()
        assert killed == 1

"""A full disk is an outage of the database, and not a failure of the event whose handler notices it."""

import os
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from pillarbox import Received, RetryPolicy, install
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing, write_effect
from services.own_postgres import own_postgres
from tests.support.brokers.memory import InMemory


def is_outage(engine: Engine, *statements: str, wrap: Callable[[Exception], Exception] = lambda error: error) -> bool:
    """Run statements as a handler does, and return whether their error is an outage that no event has caused."""

    def run(connection: Connection) -> None:
        for sql in statements:
            connection.exec_driver_sql(sql)

    with closing(InboxConnection(engine)) as inbox:
        connection = inbox.begin()
        with pytest.raises(DBAPIError) as raised:
            run(connection)
        error = wrap(raised.value)
        assert inbox.is_outage(error) == inbox.rejects_writes(error)
        result = inbox.is_outage(error)
        inbox.end()
    engine.dispose()
    return result


def raise_from(cause: Exception) -> Exception:
    error = RuntimeError("The order could not be saved.")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize("wrap", [lambda error: error, raise_from], ids=["raised", "wrapped by the handler"])
def test_a_full_sqlite_database_is_an_outage(sqlite_url: str, wrap: Callable[[Exception], Exception]) -> None:
    fill = ("PRAGMA max_page_count = 10", "CREATE TABLE filler AS SELECT zeroblob(1000000)")
    assert is_outage(create_engine(sqlite_url), *fill, wrap=wrap)


@pytest.mark.parametrize("database_name", ["mysql", "mariadb"], indirect=True)
def test_a_full_mysql_table_is_an_outage(database_url: str) -> None:
    """InnoDB reports a full disk with the same error, 1114."""
    create = ("SET max_heap_table_size = 16384", "CREATE TABLE filler (note BINARY(255)) ENGINE = MEMORY")
    assert is_outage(create_engine(database_url), *create, "INSERT INTO filler VALUES " + ", ".join(["('x')"] * 5_000))


@pytest.mark.long
def test_a_full_postgres_disk_is_an_outage_unless_the_query_has_filled_it_with_temporary_files() -> None:
    with own_postgres() as server:
        if not server.mount_small():
            pytest.skip("no permission to mount a small file system")
        engine = create_engine(server.url)
        with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            connection.exec_driver_sql(f"CREATE TABLESPACE small LOCATION '{server.small}'")
        rows = "SELECT repeat('x', 1000) || n FROM generate_series(1, 50000) AS n"
        assert not is_outage(engine, "SET temp_tablespaces = small", f"{rows} ORDER BY 1")
        assert is_outage(engine, f"CREATE TABLE filler TABLESPACE small AS {rows}")


def assert_consumer_waits_for_space(engine: Engine, fill: Callable[[], object], free: Callable[[], object]) -> None:
    """Each event has one attempt, so an attempt that the full disk uses up creates a dead letter."""
    install(engine, ["inbox"])
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE document (content TEXT)"))
    harness = ConsumerHarness(InMemory(), engine)
    consumer = harness.consumer(retry=RetryPolicy(max_attempts=1))

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        session.execute(text("INSERT INTO document VALUES (:content)"), {"content": os.urandom(100_000).hex()})
        write_effect(session, event.id, str(event.payload.n))

    with consumer.start() as running:
        fill()
        harness.send(*[harness.message(n, key=f"k{n % 3}") for n in range(12)])
        running.wait_until(lambda: consumer.stats.database_unavailable >= 3 or consumer.health().errors, WAIT)
        assert len(harness.notes()) < 12
        free()
        harness.wait_until_finished(running, consumer, 12)
    assert sorted(map(int, harness.notes()), key=lambda n: n % 3) == sorted(range(12), key=lambda n: n % 3)
    assert (consumer.stats.retried, consumer.stats.dead) == (0, 0)
    engine.dispose()


def test_no_event_becomes_a_dead_letter_while_a_sqlite_database_is_full(sqlite_url: str) -> None:
    engine, limit = create_engine(sqlite_url), {"pages": 1_000_000}

    @event.listens_for(engine, "before_cursor_execute")
    def limit_size(_connection: Connection, cursor: Any, *_: object) -> None:
        cursor.execute(f"PRAGMA max_page_count = {limit['pages']}").fetchall()

    assert_consumer_waits_for_space(engine, lambda: limit.update(pages=200), lambda: limit.update(pages=1_000_000))


@pytest.mark.long
def test_no_event_becomes_a_dead_letter_while_the_postgres_disk_is_full() -> None:
    """The inbox and the parked events are on the full disk too."""
    with own_postgres() as server:
        if not server.mount_small():
            pytest.skip("no permission to mount a small file system")
        assert server.small is not None
        engine, filler = create_engine(server.url), server.small.parent / "filler"
        with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            connection.exec_driver_sql(f"CREATE TABLESPACE small LOCATION '{server.small}'")
            connection.exec_driver_sql("ALTER DATABASE postgres SET default_tablespace = small")
        engine.dispose()

        def fill() -> None:
            with suppress(OSError):
                filler.write_bytes(bytes(30_000_000))
            os.truncate(filler, filler.stat().st_size - 500_000)

        assert_consumer_waits_for_space(engine, fill, filler.unlink)

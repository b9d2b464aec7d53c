"""Engines on real servers: isolation levels, timeouts, connection errors, and SQLite transactions."""

import gc
import multiprocessing
import os
import threading
import weakref
from pathlib import Path

import pytest
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import DBAPIError, OperationalError

from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.connections.sqlite import sqlite_engine, use_explicit_begin
from pillarbox.db.error_translation import translate_error
from pillarbox.db.inspection import check_schema
from pillarbox.errors import (
    AccessDeniedError,
    ConfigError,
    DatabaseUnavailableError,
    PillarboxError,
    SchemaMismatchError,
    TablesMissingError,
    UsedAfterForkError,
)
from tests.support.deadlines import FOREVER
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event, park


def connection_error(url: str) -> PillarboxError:
    engine = create_own_engine(url, timeouts=Timeouts(connect=2))
    with pytest.raises(DBAPIError) as caught, engine.connect():
        pass
    return translate_error(caught.value, url)


def test_a_relay_session_uses_read_committed_and_utc(outbox: SqlOutbox) -> None:
    with outbox.engine.connect() as connection:
        if outbox.dialect == "sqlite":
            assert connection.exec_driver_sql("PRAGMA journal_mode").scalar() == "wal"
            return
        assert connection.get_isolation_level() == "READ COMMITTED"
        zone = "SHOW timezone" if outbox.dialect == "postgresql" else "SELECT @@session.time_zone"
        assert connection.exec_driver_sql(zone).scalar() in {"UTC", "+00:00"}


def test_waiting_for_a_lock_times_out(outbox: SqlOutbox) -> None:
    outbox.add([event()])
    engine = create_own_engine(outbox.url, timeouts=Timeouts(lock=1, statement=FOREVER))
    change = "UPDATE pillarbox_ready SET attempts = 1"
    with outbox.engine.begin() as holder:
        holder.exec_driver_sql(change)
        with (
            pytest.raises(OperationalError, match=r"(?i)lock (wait )?timeout|database is locked"),
            engine.begin() as connection,
        ):
            connection.exec_driver_sql(change)
    engine.dispose()


@pytest.mark.matrix("each_case_and_database")
def test_a_slow_statement_times_out(outbox: SqlOutbox) -> None:
    if outbox.dialect == "sqlite":
        return  # there is no server to wait for
    engine = create_own_engine(outbox.url, timeouts=Timeouts(statement=1))
    sleep = f"SELECT SLEEP({FOREVER}) FROM pillarbox_meta FOR UPDATE"
    if outbox.dialect == "postgresql":
        sleep = f"SELECT pg_sleep({FOREVER})"
    with pytest.raises((DBAPIError, AssertionError)), engine.begin() as connection:
        assert connection.exec_driver_sql(sleep).scalar() == 0  # MariaDB returns 1 if the timeout interrupted the sleep
    engine.dispose()


@pytest.mark.services
def test_the_client_times_out_when_postgresql_does_not_respond(postgres_url: str) -> None:
    """Simulate a frozen server by disabling the server-side timeout and running a statement that never returns."""
    engine = create_own_engine(postgres_url, timeouts=Timeouts(statement=1))
    with engine.connect() as connection:
        connection.exec_driver_sql("SET statement_timeout = 0")
        with pytest.raises(OperationalError, match="no answer from the server within 2 s") as caught:
            connection.exec_driver_sql(f"SELECT pg_sleep({FOREVER})")
        assert caught.value.connection_invalidated
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT 1").scalar() == 1
    engine.dispose()


@pytest.mark.matrix("each_case_and_database")
def test_an_unreachable_database_is_reported_as_unavailable(outbox: SqlOutbox) -> None:
    unreachable_url = "sqlite:////no/such/folder/x.db"
    if outbox.dialect != "sqlite":
        unreachable_url = make_url(outbox.url).set(port=1).render_as_string(hide_password=False)
    assert type(connection_error(unreachable_url)) is DatabaseUnavailableError


@pytest.mark.matrix("each_case_and_database")
def test_wrong_credentials_are_reported_as_access_denied_without_the_password(outbox: SqlOutbox) -> None:
    if outbox.dialect == "sqlite":
        return  # SQLite has no users
    for number in range(20):  # MySQL picks an authentication plugin at random for each unknown user.
        wrong_url = make_url(outbox.url).set(username=f"nobody_{number}", password="wr0ng-one")
        error = connection_error(wrong_url.render_as_string(hide_password=False))
        assert type(error) is AccessDeniedError
        assert "wr0ng-one" not in str(error)


@pytest.mark.matrix("each_case_and_database")
def test_a_missing_database_is_reported_as_missing_tables_or_access_denied(outbox: SqlOutbox) -> None:
    if outbox.dialect == "sqlite":
        return  # SQLite creates the file
    missing_url = make_url(outbox.url).set(database="no_such_database").render_as_string(hide_password=False)
    assert isinstance(connection_error(missing_url), TablesMissingError | AccessDeniedError)


def test_check_schema_detects_missing_tables_and_a_wrong_version(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        check_schema(connection)
        with pytest.raises(TablesMissingError, match="pillarbox_inbox_event"):
            check_schema(connection, "inbox")
        assert connection.execute(text("SELECT 1")).scalar() == 1  # the transaction is still usable
    with outbox.engine.connect() as connection:
        connection.exec_driver_sql("UPDATE pillarbox_meta SET schema_version = 99")
        with pytest.raises(SchemaMismatchError, match="99"):
            check_schema(connection)
        connection.exec_driver_sql("DELETE FROM pillarbox_meta")
        with pytest.raises(TablesMissingError, match="did not finish"):
            check_schema(connection)
        connection.rollback()


def test_a_store_reports_missing_tables(tmp_path: Path) -> None:
    store = SqlStore(create_own_engine(f"sqlite:///{tmp_path / 'empty.db'}"), relay_id="a", lease=60.0)
    for _ in range(2):
        with pytest.raises(TablesMissingError):
            store.register(60.0)


@pytest.mark.matrix("each_case_and_database")
def test_an_engine_at_another_isolation_level_is_refused(outbox: SqlOutbox) -> None:
    """REPEATABLE READ takes gap locks that would block the application's inserts."""
    if outbox.dialect == "sqlite":
        return  # SQLite allows one writer at a time at every isolation level
    engine = create_engine(outbox.url, isolation_level="REPEATABLE READ")
    with pytest.raises(ConfigError, match="REPEATABLE READ"):
        SqlStore(engine, relay_id="a", lease=60.0).register(60.0)
    engine.dispose()


# SQLite ---------------------------------------------------------------------------------------------------------------


def test_rolling_back_a_savepoint_removes_only_its_own_rows(tmp_path: Path) -> None:
    engine = sqlite_engine(f"sqlite:///{tmp_path / 'x.db'}")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE t (n INTEGER)")
    with engine.begin() as connection:
        with connection.begin_nested() as savepoint:
            connection.exec_driver_sql("INSERT INTO t VALUES (1)")
            savepoint.rollback()
        connection.exec_driver_sql("INSERT INTO t VALUES (2)")
    with engine.connect() as connection:
        with connection.begin_nested():
            connection.exec_driver_sql("INSERT INTO t VALUES (3)")
        connection.rollback()
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT n FROM t").scalars().all() == [2]


def test_concurrent_read_then_write_transactions_do_not_fail_with_database_locked(tmp_path: Path) -> None:
    """With BEGIN DEFERRED, the second transaction would fail immediately, regardless of the busy timeout."""
    engine = sqlite_engine(f"sqlite:///{tmp_path / 'x.db'}")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE t (n INTEGER)")
        connection.exec_driver_sql("INSERT INTO t VALUES (0)")

    def add_one() -> None:
        for _ in range(25):
            with engine.begin() as connection:
                value = connection.exec_driver_sql("SELECT n FROM t").scalar_one()
                connection.exec_driver_sql("UPDATE t SET n = ?", (value + 1,))

    threads = [threading.Thread(target=add_one) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT n FROM t").scalar() == 100


def test_a_writer_does_not_block_a_reader(tmp_path: Path) -> None:
    engine = sqlite_engine(f"sqlite:///{tmp_path / 'x.db'}", busy_timeout=0.1)
    with engine.begin() as writer:
        writer.exec_driver_sql("CREATE TABLE t (n INTEGER)")
        reader = engine.execution_options(pillarbox_begin="DEFERRED")
        with reader.connect() as connection:
            assert connection.exec_driver_sql("SELECT COUNT(*) FROM sqlite_master").scalar() == 0


def test_explicit_begin_can_be_enabled_on_an_existing_engine(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path / 'x.db'}")
    use_explicit_begin(engine)
    with engine.connect() as connection:
        connection.exec_driver_sql("CREATE TABLE t (n INTEGER)")  # DDL is part of the transaction, too
        connection.rollback()
        assert connection.exec_driver_sql("SELECT COUNT(*) FROM sqlite_master").scalar() == 0
    with pytest.raises(ValueError, match="IMMEDIATE"):
        use_explicit_begin(engine, begin="LATER")


def test_a_full_disk_is_an_outage_and_loses_nothing(tmp_path: Path) -> None:
    outbox = SqlOutbox(f"sqlite:///{tmp_path / 'x.db'}")
    outbox.add([event(key=str(n)) for n in range(50)])
    relay = outbox.relay()
    deliveries = relay.read()

    def set_page_limit(pages: str) -> None:
        with outbox.relay_engine.connect() as connection:
            max_pages = connection.exec_driver_sql("PRAGMA page_count").scalar_one() if pages == "no more" else pages
            connection.exec_driver_sql(f"PRAGMA max_page_count = {max_pages}")

    set_page_limit("no more")
    bulky = [park(delivery, "RETRY", 5.0, "x" * 2_000) for delivery in deliveries]
    with pytest.raises(DatabaseUnavailableError, match="full"):
        relay.settle(parked=bulky)
    assert set(outbox.states().values()) == {"PENDING"}
    set_page_limit("1000000")
    assert relay.settle(parked=bulky).parked == 50
    outbox.close()


# Forks ----------------------------------------------------------------------------------------------------------------


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
def test_a_store_that_was_used_before_a_fork_is_refused_after_it(tmp_path: Path) -> None:
    outbox = SqlOutbox(f"sqlite:///{tmp_path / 'x.db'}")
    store = outbox.relay().store
    results = multiprocessing.get_context("fork").SimpleQueue()

    def child() -> None:
        try:
            store.refresh_members()
        except UsedAfterForkError as error:
            results.put(error.code)
        else:
            results.put("answered")

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join(20)
    assert results.get() == "PB-028"
    outbox.close()


def test_a_disposed_engine_does_not_keep_its_compiled_statements(tmp_path: Path) -> None:
    """SQLAlchemy can keep a disposed engine in memory, and the metrics create one for each refresh."""
    engine = create_own_engine(f"sqlite:///{tmp_path / 'test.db'}")
    with engine.connect() as connection:
        compiled = weakref.ref(connection.execute(text("SELECT 1")).context.compiled)
    engine.dispose()
    gc.collect()
    assert compiled() is None

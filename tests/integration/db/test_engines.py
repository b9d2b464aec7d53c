"""Engines against real servers: isolation, deadlines, refusals, and SQLite's transactions."""

import multiprocessing
import os
import threading
from pathlib import Path

import pytest
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.exc import DBAPIError, OperationalError

from pillarbox.db.engines import Timeouts, relay_engine, sqlite_engine, use_explicit_begin
from pillarbox.db.errors import translate_error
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
from pillarbox.relay.polling.store import PollingStore
from pillarbox_lab.conformance.store_harness import event, park
from tests.deadlines import FOREVER
from tests.sql_outbox import SqlOutbox

LEVEL = {
    "postgresql": "SHOW transaction_isolation",
    "mysql": "SELECT variable_value FROM performance_schema.session_variables WHERE variable_name LIKE 't%%isolation'",
}


def refused(url: str) -> PillarboxError:
    engine = relay_engine(url, timeouts=Timeouts(connect=2))
    with pytest.raises(DBAPIError) as caught, engine.connect():
        pass
    return translate_error(caught.value, url)


def test_a_relays_session_is_read_committed_and_in_utc(outbox: SqlOutbox) -> None:
    with outbox.engine.connect() as connection:
        if outbox.dialect == "sqlite":
            assert connection.exec_driver_sql("PRAGMA journal_mode").scalar() == "wal"
            return
        assert connection.get_isolation_level() == "READ COMMITTED"
        zone = "SHOW timezone" if outbox.dialect == "postgresql" else "SELECT @@session.time_zone"
        assert connection.exec_driver_sql(zone).scalar() in {"UTC", "+00:00"}


def test_a_wait_for_a_lock_has_an_end(outbox: SqlOutbox) -> None:
    outbox.add([event()])
    impatient = relay_engine(outbox.url, timeouts=Timeouts(lock=1, statement=FOREVER))
    change = "UPDATE outbox_ready SET attempts = 1"
    with outbox.engine.begin() as holder:
        holder.exec_driver_sql(change)
        with (
            pytest.raises(OperationalError, match=r"(?i)lock (wait )?timeout|database is locked"),
            impatient.begin() as connection,
        ):
            connection.exec_driver_sql(change)
    impatient.dispose()


def test_a_slow_statement_has_an_end(outbox: SqlOutbox) -> None:
    if outbox.dialect == "sqlite":
        return  # nobody to wait for
    impatient = relay_engine(outbox.url, timeouts=Timeouts(statement=1))
    sleep = f"SELECT SLEEP({FOREVER}) FROM outbox_meta FOR UPDATE"
    if outbox.dialect == "postgresql":
        sleep = f"SELECT pg_sleep({FOREVER})"
    with pytest.raises((DBAPIError, AssertionError)), impatient.begin() as connection:
        assert connection.exec_driver_sql(sleep).scalar() == 0  # MariaDB says 1 when its limit ended the sleep
    impatient.dispose()


@pytest.mark.services
def test_a_postgresql_server_that_never_answers_is_given_up(postgres_url: str) -> None:
    """As a frozen server: connected, but silent. Here the server's own limit is taken away."""
    engine = relay_engine(postgres_url, timeouts=Timeouts(statement=1))
    with engine.connect() as connection:
        connection.exec_driver_sql("SET statement_timeout = 0")
        with pytest.raises(OperationalError, match="no answer from the server within 2 s") as caught:
            connection.exec_driver_sql(f"SELECT pg_sleep({FOREVER})")
        assert caught.value.connection_invalidated
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT 1").scalar() == 1
    engine.dispose()


def test_a_database_that_is_away_is_a_sentence(outbox: SqlOutbox) -> None:
    outage = "sqlite:////no/such/folder/x.db"
    if outbox.dialect != "sqlite":
        outage = make_url(outbox.url).set(port=1).render_as_string(hide_password=False)
    assert type(refused(outage)) is DatabaseUnavailableError


def test_a_wrong_password_or_user_is_a_refusal_and_is_not_shown(outbox: SqlOutbox) -> None:
    if outbox.dialect == "sqlite":
        return  # no users
    wrong = make_url(outbox.url).set(username="nobody_here", password="wr0ng-one").render_as_string(hide_password=False)
    found = refused(wrong)
    assert type(found) is AccessDeniedError
    assert "wr0ng-one" not in str(found)


def test_a_database_that_does_not_exist_has_no_tables_yet(outbox: SqlOutbox) -> None:
    if outbox.dialect == "sqlite":
        return  # it is created
    nowhere = make_url(outbox.url).set(database="no_such_database").render_as_string(hide_password=False)
    assert isinstance(refused(nowhere), TablesMissingError | AccessDeniedError)


def test_the_tables_are_checked(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        check_schema(connection)
        with pytest.raises(TablesMissingError, match="inbox_event"):
            check_schema(connection, "inbox")
        assert connection.execute(text("SELECT 1")).scalar() == 1  # the transaction is still good
    with outbox.engine.connect() as connection:
        connection.exec_driver_sql("UPDATE outbox_meta SET schema_version = 99")
        with pytest.raises(SchemaMismatchError, match="99"):
            check_schema(connection)
        connection.exec_driver_sql("DELETE FROM outbox_meta")
        with pytest.raises(TablesMissingError, match="did not finish"):
            check_schema(connection)
        connection.rollback()


def test_a_store_says_that_the_tables_are_missing(tmp_path: Path) -> None:
    store = PollingStore(relay_engine(f"sqlite:///{tmp_path / 'empty.db'}"), relay_id="a", lease=60.0)
    for _ in range(2):
        with pytest.raises(TablesMissingError):
            store.register(60.0)


def test_an_engine_at_another_isolation_level_is_refused(outbox: SqlOutbox) -> None:
    """C043: REPEATABLE READ would lock gaps that business inserts need."""
    if outbox.dialect == "sqlite":
        return  # one writer at a time, at every level
    engine = create_engine(outbox.url, isolation_level="REPEATABLE READ")
    with pytest.raises(ConfigError, match="REPEATABLE READ"):
        PollingStore(engine, relay_id="a", lease=60.0).register(60.0)
    engine.dispose()


# SQLite ---------------------------------------------------------------------------------------------------------------


def test_a_savepoint_that_is_rolled_back_takes_only_its_own_rows(tmp_path: Path) -> None:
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


def test_reading_first_and_writing_later_never_finds_the_database_locked(tmp_path: Path) -> None:
    """With DEFERRED the second of two such transactions fails at once, whatever the busy time-out."""
    engine = sqlite_engine(f"sqlite:///{tmp_path / 'x.db'}")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE t (n INTEGER)")
        connection.exec_driver_sql("INSERT INTO t VALUES (0)")

    def add_one() -> None:
        for _ in range(25):
            with engine.begin() as connection:
                found = connection.exec_driver_sql("SELECT n FROM t").scalar_one()
                connection.exec_driver_sql("UPDATE t SET n = ?", (found + 1,))

    threads = [threading.Thread(target=add_one) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT n FROM t").scalar() == 100


def test_a_reader_is_not_held_up_by_a_writer(tmp_path: Path) -> None:
    engine = sqlite_engine(f"sqlite:///{tmp_path / 'x.db'}", busy_timeout=0.1)
    with engine.begin() as writer:
        writer.exec_driver_sql("CREATE TABLE t (n INTEGER)")
        reader = engine.execution_options(pillarbox_begin="DEFERRED")
        with reader.connect() as connection:
            assert connection.exec_driver_sql("SELECT COUNT(*) FROM sqlite_master").scalar() == 0


def test_an_existing_engine_can_be_given_the_same_behaviour(tmp_path: Path) -> None:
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
    found = relay.read()

    def limit(pages: str) -> None:
        with relay.store._engine.connect() as connection:
            most = connection.exec_driver_sql("PRAGMA page_count").scalar_one() if pages == "no more" else pages
            connection.exec_driver_sql(f"PRAGMA max_page_count = {most}")

    limit("no more")
    bulky = [park(one, "RETRY", 5.0, "x" * 2_000) for one in found]
    with pytest.raises(DatabaseUnavailableError, match="full"):
        relay.settle(parked=bulky)
    assert set(outbox.states().values()) == {"PENDING"}
    limit("1000000")
    assert relay.settle(parked=bulky).parked == 50
    outbox.close()


# Forks ----------------------------------------------------------------------------------------------------------------


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
def test_a_store_that_was_used_before_a_fork_is_refused_after_it(tmp_path: Path) -> None:
    outbox = SqlOutbox(f"sqlite:///{tmp_path / 'x.db'}")
    store = outbox.relay().store
    answers = multiprocessing.get_context("fork").SimpleQueue()

    def child() -> None:
        try:
            store.members()
        except UsedAfterForkError as error:
            answers.put(error.code)
        else:
            answers.put("answered")

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join(20)
    assert answers.get() == "PB-028"
    outbox.close()

"""Which open transactions count as writers that the low watermark must wait for."""

import time
from contextlib import closing
from functools import partial

import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.exc import DBAPIError

from pillarbox.core.outbox.sql import insert
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import DatabaseError
from services.access import DATABASES, unique
from services.waiting import wait_until
from tests.support.outbox.races import replacing_sql
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.store.harness import event

pytestmark = [pytest.mark.services, pytest.mark.parametrize("shared_outbox", DATABASES, indirect=True)]


def test_a_transaction_that_only_reads_is_no_writer(outbox: SqlOutbox) -> None:
    """Neither is a transaction that writes only to other tables."""
    if outbox.dialect != "postgresql":
        pytest.skip("this server lists the transactions of all databases, including those of other tests")
    relay = outbox.relay()
    outbox.run("CREATE TABLE IF NOT EXISTS business (id INT)")
    with outbox.engine.connect() as other:
        other.execute(text("SELECT COUNT(*) FROM pillarbox_event")).all()
        other.execute(text("INSERT INTO business VALUES (1)"))
        assert relay.store.open_transactions() == frozenset()


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_each_of_several_idle_writers_is_listed(outbox: SqlOutbox) -> None:
    store = outbox.relay().store
    own_name = {
        "postgresql": "SELECT virtualtransaction FROM pg_locks WHERE pid = pg_backend_pid()",
        "mysql": "SELECT CONCAT(trx_started, '') FROM information_schema.innodb_trx"
        " WHERE trx_mysql_thread_id = CONNECTION_ID() AND trx_rows_modified > 0"
        " AND INSTR(trx_query, 'innodb_trx')",  # A stale list can show an earlier transaction of this connection.
    }[outbox.dialect]
    application = create_engine(outbox.url, poolclass=NullPool)

    with application.connect() as first, application.connect() as second:
        names = set()
        for writer in (first, second):
            time.sleep(1.1 if names and outbox.dialect == "mysql" else 0)  # Give each writer its own start second.
            insert.insert(writer, [insert.build_row(event())])
            names.add(wait_until(partial(writer.scalar, text(own_name)), interval=0.15))

        assert names <= wait_until(store.open_transactions)


@pytest.mark.matrix("each_case_and_database")
def test_writer_stays_listed_until_its_transaction_ends_even_when_prepared(outbox: SqlOutbox) -> None:
    relay = outbox.relay()
    engine = create_engine(outbox.url, isolation_level="AUTOCOMMIT", poolclass=NullPool)
    postgres = outbox.dialect == "postgresql"
    name = unique("late")  # All databases of a server share the names of prepared transactions.
    begin, end, prepare, commit = (
        (
            ["BEGIN", "SET LOCAL pillarbox.notify = off"],
            [],
            f"PREPARE TRANSACTION '{name}'",
            f"COMMIT PREPARED '{name}'",
        )
        if postgres
        else ([f"XA START '{name}'"], [f"XA END '{name}'"], f"XA PREPARE '{name}'", f"XA COMMIT '{name}'")
    )
    with engine.connect() as writer:
        others = relay.store.open_transactions() or frozenset()
        time.sleep(0 if postgres else 1.1)  # MySQL identifies a transaction by its start second
        for sql in begin:
            writer.exec_driver_sql(sql)
        insert.insert(writer, [insert.build_row(event(key="k"))])
        writer_ids = wait_until(lambda: (relay.store.open_transactions() or frozenset()) - others)
        for sql in end:
            writer.exec_driver_sql(sql)
        try:
            writer.exec_driver_sql(prepare)
        except DBAPIError as error:
            pytest.skip(f"this server prepares no transactions: {error.orig}")

        try:
            wait_until(lambda: (relay.store.open_transactions() or frozenset()) & writer_ids)
            assert relay.read() == []
        finally:
            # A prepared transaction keeps its locks after its connection closes, which would block the fixtures.
            writer.exec_driver_sql(commit)

    def has_writer_ended() -> bool:
        transactions = relay.store.open_transactions()
        return transactions is not None and writer_ids.isdisjoint(transactions)

    wait_until(has_writer_ended)
    assert len(relay.read()) == 1


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_writer_from_before_a_restart_stays_listed_while_it_may_have_another_name(outbox: SqlOutbox) -> None:
    if outbox.dialect != "postgresql":
        pytest.skip("test_own_mysql.py restarts a MySQL server")
    store = outbox.relay().store
    with outbox.engine.connect() as writer:
        insert.insert(writer, [insert.build_row(event())])
        old_names = wait_until(store.open_transactions)

    with outbox.engine.connect() as writer, replacing_sql(outbox.relay_engine, "pg_postmaster_start_time", "now"):
        insert.insert(writer, [insert.build_row(event())])
        assert old_names < wait_until(store.open_transactions)


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_writer_keeps_one_of_its_names_if_its_virtual_transaction_id_changes(outbox: SqlOutbox) -> None:
    """PREPARE TRANSACTION changes that ID on some versions of PostgreSQL."""
    if outbox.dialect != "postgresql":
        pytest.skip("only PostgreSQL has virtual transaction IDs")
    store = outbox.relay().store

    with outbox.engine.connect() as writer:
        insert.insert(writer, [insert.build_row(event())])
        old_names = wait_until(store.open_transactions)

        with replacing_sql(outbox.relay_engine, "virtualtransaction", "'-' || virtualtransaction"):
            assert old_names & wait_until(store.open_transactions)


@pytest.mark.matrix("each_case_and_database")
def test_stale_list_of_transactions_is_not_trusted(outbox: SqlOutbox) -> None:
    """InnoDB refreshes the list only after 0.1 s without a read, so frequent readers keep it stale."""
    if outbox.dialect == "postgresql":
        pytest.skip("PostgreSQL keeps no such list")
    relay = outbox.relay()
    with outbox.engine.connect() as other, outbox.engine.connect() as writer:
        query = text("SELECT COUNT(*) FROM information_schema.innodb_trx")
        store = relay.store
        other.execute(query).all()
        insert.insert(writer, [insert.build_row(event(key="k"))])
        other.execute(query).all()
        transactions = store.open_transactions()
        assert transactions is None or transactions
        writer.rollback()


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_list_that_shows_an_earlier_query_of_the_relay_is_not_trusted(outbox: SqlOutbox) -> None:
    if outbox.dialect == "postgresql":
        pytest.skip("PostgreSQL keeps no such list")
    store = outbox.relay().store
    wait_until(lambda: store.open_transactions() is not None)

    with replacing_sql(outbox.relay_engine, r"/\* \w+ \*/", "/* earlier */") as changed_statements:
        wait_until(lambda: store.open_transactions() is None or changed_statements)
        assert store.open_transactions() is None


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_failed_listing_is_not_mistaken_for_a_missing_privilege(outbox: SqlOutbox) -> None:
    if outbox.dialect == "postgresql":
        pytest.skip("only MySQL and MariaDB require a privilege")
    store = outbox.relay().store

    with replacing_sql(outbox.relay_engine, "trx_started", "missing_column"), pytest.raises(DatabaseError):
        store.open_transactions()


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
def test_list_of_one_node_among_several_primaries_is_not_trusted(
    outbox: SqlOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    if outbox.dialect == "postgresql":
        pytest.skip("PostgreSQL has only one primary")
    monkeypatch.setattr("pillarbox.core.relay.sql.mysql.is_multi_primary", lambda connection: True)

    assert outbox.relay().store.open_transactions() is None


@pytest.mark.matrix("each_case_and_database")
def test_a_relay_that_cannot_list_transactions_warns(outbox: SqlOutbox, caplog: pytest.LogCaptureFixture) -> None:
    if outbox.dialect not in ("mysql", "mariadb"):
        pytest.skip("only MySQL and MariaDB require a privilege")
    user = unique("u")
    outbox.run(f"CREATE USER {user} IDENTIFIED BY 'relay'", f"GRANT SELECT ON pillarbox_meta TO {user}")
    outbox.run(f"GRANT SELECT, INSERT, UPDATE ON pillarbox_state TO {user}")
    engine = create_own_engine(outbox.engine.url.set(username=user, password="relay"))
    try:
        with closing(SqlStore(engine, relay_id="a", lease=60.0, host="here", version="1.2.3")) as store:
            assert store.open_transactions() is None
    finally:
        engine.dispose()
        outbox.run(f"DROP USER {user}")
    assert "lacks the PROCESS privilege" in caplog.text

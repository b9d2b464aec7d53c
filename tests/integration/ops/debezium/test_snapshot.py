"""`pillarbox debezium register` succeeds only after a snapshot that skipped nothing. Otherwise the relays continue."""

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace

import pytest
from sqlalchemy import NullPool, create_engine

from pillarbox import relay_for
from pillarbox.ops.debezium.connect import ConnectClient, Connector
from services.own_mysql import own_mysql
from services.waiting import wait_until
from tests.support.cli.processes import Cli, Started
from tests.support.ops.debezium import DebeziumHarness, OpenHarness

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
on_mysql = pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
on_postgres = pytest.mark.parametrize("database_name", ["postgres"], indirect=True)

# With this switch, Debezium behaves as if the server had refused the global lock, as Amazon RDS does.
GLOBAL_LOCK_REFUSED = "--set=test.disable.global.locking=true"
ENDLESS_SNAPSHOT = "--set=snapshot.delay.ms=3600000"
NO_LOCK = "--set=snapshot.locking.mode=none"
LONG_SELECT = "SELECT SLEEP(300) FROM report"
LONG_UPDATE = "UPDATE report SET n = SLEEP(300)"  # The global lock of MariaDB 10.11 does not wait for a SELECT.
WAITING = "for the snapshot to finish"
BLOCKS_WRITES = "blocks all writes"


def start_register(cli: Cli, harness: DebeziumHarness, *options: str) -> AbstractContextManager[Started]:
    servers = ("--database", harness.url, "--broker", harness.kafka, "--connect", harness.connect)
    return cli.started("debezium", "register", "--expose-password", *servers, *options)


def find_sessions(harness: DebeziumHarness, condition: str) -> list[int]:
    return harness.sql(f"SELECT id FROM information_schema.processlist WHERE {condition}")


def wait_for_session(harness: DebeziumHarness, condition: str) -> None:
    wait_until(lambda: find_sessions(harness, condition), seconds=120, interval=0.1)


@contextmanager
def long_query(harness: DebeziumHarness, query: str) -> Iterator[None]:
    harness.sql("CREATE TABLE report (n INT)")
    harness.sql("INSERT INTO report VALUES (1)")
    with create_engine(harness.url, poolclass=NullPool).connect() as connection, ThreadPoolExecutor(1) as pool:
        pool.submit(connection.exec_driver_sql, query)
        wait_for_session(harness, f"info = '{query}'")
        try:
            yield
        finally:
            [session] = find_sessions(harness, f"info = '{query}'")
            harness.sql(f"KILL QUERY {session}")


def assert_relays_continue(harness: DebeziumHarness, added: list[str]) -> None:
    assert harness.sql("SELECT mode FROM pillarbox_meta") == ["polling"]
    assert harness.connector.settings() is None
    relay_for(harness.url, harness.kafka).run(until_empty=True)
    assert harness.sent() == added


@pytest.mark.parametrize(
    ("database_name", "query"),
    [("mysql", LONG_SELECT), ("mariadb", LONG_UPDATE)],
    indirect=["database_name"],
    ids=["mysql", "mariadb"],
)
def test_register_fails_during_a_long_query_and_succeeds_afterwards(harness: DebeziumHarness, query: str) -> None:
    added = harness.add(3)
    with long_query(harness, query):
        result = harness.register("--set=snapshot.lock.timeout.ms=2000", lock=True, code=1)
        result.assert_stderr(BLOCKS_WRITES, "PB-113", "no long query")
        assert_relays_continue(harness, added)

    added += harness.add(3)
    harness.register(lock=True).assert_stderr(BLOCKS_WRITES, WAITING)
    assert harness.sent() == added


@on_mysql
def test_register_fails_without_the_global_lock_and_the_suggested_override_works(harness: DebeziumHarness) -> None:
    added = harness.add(3)
    result = harness.register(GLOBAL_LOCK_REFUSED, lock=True, code=1)
    result.assert_stderr("PB-113", "gtid_mode=ON", "snapshot.locking.mode=none", "not tested on AWS")
    assert_relays_continue(harness, added)

    added += harness.add(3)
    assert BLOCKS_WRITES not in harness.register(GLOBAL_LOCK_REFUSED, NO_LOCK).err
    assert harness.sent() == added

    added += harness.add(3)
    harness.register("--snapshot", GLOBAL_LOCK_REFUSED, lock=True, code=1).assert_stderr("start them")
    assert_relays_continue(harness, added)


@on_mysql
def test_the_offset_of_an_earlier_connector_does_not_count_as_a_finished_snapshot(harness: DebeziumHarness) -> None:
    harness.register()
    harness.debezium("confirm")
    harness.connector.stop()
    harness.connector.connect.call("DELETE", f"/connectors/{harness.connector.name}")  # This keeps the offset.
    assert harness.run("debezium", "remove", "--without-connect").code == 0

    added = harness.add(3)
    harness.register(ENDLESS_SNAPSHOT, "--timeout=1", code=1).assert_stderr("PB-113", "increase --timeout")
    assert_relays_continue(harness, added)


@on_mysql
def test_ctrl_c_during_the_wait_for_the_global_lock_leaves_no_table_locked(harness: DebeziumHarness, cli: Cli) -> None:
    added = harness.add(3)
    with (
        long_query(harness, LONG_SELECT),
        start_register(cli, harness, "--set=snapshot.lock.timeout.ms=20000") as register,
    ):
        wait_for_session(harness, "info = 'FLUSH TABLES WITH READ LOCK'")
        assert BLOCKS_WRITES in register.err
        register.interrupt()
        assert register.ended(120).assert_stderr("relays publish the outbox").code == 130
        assert_relays_continue(harness, added)

    added += harness.add()  # This fails if the deleted connector has kept a lock on the event table.
    assert_relays_continue(harness, added)


@on_postgres
def test_sigterm_undoes_the_switch_that_a_killed_register_began(harness: DebeziumHarness, cli: Cli) -> None:
    added = harness.add(3)
    with start_register(cli, harness, ENDLESS_SNAPSHOT) as killed:
        killed.wait_for(WAITING)
    assert harness.sql("SELECT mode FROM pillarbox_meta") == ["debezium"]

    with start_register(cli, harness, ENDLESS_SNAPSHOT) as second:
        second.wait_for(WAITING)
        second.process.terminate()
        assert second.ended(120).code == 128 + signal.SIGTERM
        assert BLOCKS_WRITES not in second.err

    assert_relays_continue(harness, added)
    assert harness.sql("SELECT 1 FROM pg_replication_slots WHERE database = current_database()") == []


@on_postgres
def test_register_completes_the_switch_that_a_killed_register_began(harness: DebeziumHarness, cli: Cli) -> None:
    added = harness.add(3)
    with start_register(cli, harness, ENDLESS_SNAPSHOT) as killed:
        killed.wait_for(WAITING)

    harness.register()
    assert harness.sent() == added


@on_postgres
def test_register_fails_if_a_record_of_the_snapshot_is_rejected(harness: DebeziumHarness) -> None:
    added = harness.add(2) + harness.add(1, "x" * 300_000)
    result = harness.register("--set=producer.override.max.request.size=200000", code=1)
    result.assert_stderr("RecordTooLargeException")
    assert_relays_continue(harness, added)


@on_postgres
def test_relays_continue_if_kafka_connect_becomes_unreachable(
    harness: DebeziumHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    resume = Connector.resume

    def resume_and_disconnect(connector: Connector) -> None:
        resume(connector)
        monkeypatch.setattr(connector.connect, "call", ConnectClient("http://127.0.0.1:9").call)

    monkeypatch.setattr(Connector, "resume", resume_and_disconnect)
    added = harness.add(3)
    harness.register(ENDLESS_SNAPSHOT, code=4).assert_stderr("PB-112", "debezium remove")
    assert harness.sql("SELECT mode FROM pillarbox_meta") == ["polling"]

    harness.debezium("remove", "--name", harness.connector.name)
    assert_relays_continue(harness, added)


def test_gtids_cover_an_event_that_is_logged_but_invisible_during_a_snapshot_without_the_lock(
    harness_for: OpenHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event's commit waits for a semi-synchronous replica that does not exist."""
    resume = Connector.resume
    commits = []

    def resume_during_a_commit(connector: Connector) -> None:
        server.execute("SET GLOBAL rpl_semi_sync_source_timeout = 300000, GLOBAL rpl_semi_sync_source_enabled = 1")
        commits.append(pool.submit(replace(harness, engine=create_engine(harness.url, poolclass=NullPool)).add))
        wait_for_session(harness, "INSTR(state, 'semi-sync ACK')")
        resume(connector)

    monkeypatch.setattr(Connector, "resume", resume_during_a_commit)
    with (
        own_mysql("--plugin-load-add=semisync_source.so") as server,
        harness_for(server.url) as harness,
        ThreadPoolExecutor(1) as pool,
    ):
        added = harness.add()
        try:
            harness.register(NO_LOCK)
            assert harness.sql("SELECT event_id FROM pillarbox_event") == added
        finally:
            server.execute("SET GLOBAL rpl_semi_sync_source_enabled = 0")

        added += commits[0].result() + harness.add()
        wait_until(lambda: added[-1] in harness.sent(), seconds=120, interval=0.3)
        assert harness.sent() == added


def test_a_snapshot_without_the_lock_skips_nothing_after_the_connector_has_reconnected(
    harness_for: OpenHarness, cli: Cli
) -> None:
    """An event commits after the snapshot's transaction has begun, and before the connector reads the log position.

    The connector lists the tables of each database in between. A waiting ALTER DATABASE blocks it there.
    """
    is_blocked = "state = 'Waiting for schema metadata lock'"
    options = (NO_LOCK, "--set=database.user=connector", "--set=snapshot.delay.ms=10000")
    with own_mysql() as server, harness_for(server.url) as harness, ThreadPoolExecutor(1) as pool:
        server.execute(
            "CREATE USER connector IDENTIFIED BY 'pillarbox'",
            "GRANT SELECT, REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO connector",
            "CREATE DATABASE other",
            "CREATE TABLE other.report (n INT)",
        )
        added = harness.add()

        with start_register(cli, harness, *options) as register:
            register.wait_for(WAITING, timeout=120)
            with create_engine(harness.url, poolclass=NullPool).connect() as blocker:
                blocker.exec_driver_sql("LOCK TABLES other.report WRITE")
                pool.submit(server.execute, "ALTER DATABASE other CHARACTER SET latin1")
                for session in find_sessions(harness, "user = 'connector'"):
                    harness.sql(f"KILL {session}")

                wait_for_session(harness, f"user = 'connector' AND {is_blocked}")
                added += harness.add()

            assert register.ended(120).code == 0

        added += harness.add()
        wait_until(lambda: added[-1] in harness.sent(), seconds=120, interval=0.3)
        assert harness.sent() == added

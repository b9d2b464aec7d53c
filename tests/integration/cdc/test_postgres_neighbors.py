"""The PostgreSQL log reader and the rest of the server: standbys, crashes, and other applications' transactions."""

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import NullPool, create_engine

from pillarbox.cdc import reader
from pillarbox.cdc.debezium.checks import find_problems
from pillarbox.cdc.debezium.connect import ConnectClient, Connector
from pillarbox.cdc.debezium.manager import ConnectorManager
from pillarbox.cdc.debezium.settings import ConnectorOptions
from pillarbox.cdc.postgres import source, stream
from pillarbox.cdc.switching import use_log, use_polling
from pillarbox.errors import LogMisconfiguredError, MigrationLockedError
from tests.integration.cdc.harness import CdcHarness, findings, open_cdc_harness
from tests.integration.cdc.test_postgres import configure, harness  # noqa: F401 - a fixture
from tests.integration.doctor.harness import DoctorHarness
from tests.own_postgres import OwnPostgres, own_postgres
from tests.waiting import wait_until

# ruff: noqa: F811 - the imported fixture is an argument of the tests

WAITING_COMMITS = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@contextmanager
def standby_names(harness: CdcHarness, value: str) -> Iterator[None]:
    """Set synchronous_standby_names. Only sessions that enable synchronous_commit wait for a standby."""
    configure(harness, "synchronous_commit", "local")
    configure(harness, "synchronous_standby_names", value)
    harness.sql("CHECKPOINT")  # the checkpointer process activates the setting
    try:
        yield
    finally:
        configure(harness, "synchronous_standby_names", "")


def freeze_while_idle(harness: CdcHarness, pid: int) -> None:
    """Stop a server process at a moment when it holds no lock."""

    def try_once() -> object:
        os.kill(pid, signal.SIGCONT)
        harness.sql("SELECT 1")
        os.kill(pid, signal.SIGSTOP)
        return harness.sql(
            f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid} AND wait_event_type IN ('Client', 'Activity')"
        )

    wait_until(try_once)


def wait_until_slot_passes_wal_end(harness: CdcHarness) -> None:
    ((end,),) = harness.sql("SELECT pg_current_wal_insert_lsn()")
    wait_until(lambda: harness.sql(f"SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn > '{end}'"))


@pytest.mark.parametrize(
    ("names", "level"),
    [
        ("ANY 1 (*)", "remote_write"),
        pytest.param("*", "on", marks=pytest.mark.long),
        pytest.param('"Pillarbox-Log"', "remote_apply", marks=pytest.mark.long),
    ],
)
def test_the_reader_never_acknowledges_a_commit_as_a_standby_and_its_slot_still_advances(
    harness: CdcHarness, names: str, level: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "_MIN_RECONNECT_INTERVAL", 0.3)
    with harness.relay().started(), harness.app.connect() as connection:
        harness.add()
        wait_until(lambda: harness.arrived == [1])
        committing = threading.Thread(target=connection.commit)
        with standby_names(harness, names):
            connection.exec_driver_sql(f"SET LOCAL synchronous_commit = {level}; CREATE TABLE unrelated (n int)")
            committing.start()
            wait_until(lambda: harness.sql(WAITING_COMMITS) or not committing.is_alive())
            harness.add()
            wait_until_slot_passes_wal_end(harness)
            wait_until(lambda: 2 in harness.arrived)

            assert harness.sql(WAITING_COMMITS), "the commit was acknowledged although no standby exists"
            assert not harness.sql("SELECT 1 FROM pg_stat_replication WHERE sync_state <> 'async'")
        committing.join()
        wait_until_slot_passes_wal_end(harness)
    assert harness.arrived == [1, 2]


def test_debezium_is_refused_where_it_would_be_a_synchronous_standby(
    harness: CdcHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Connector, "settings", lambda _: None)  # no connector exists, so Connect is not needed
    use_polling(harness.engine)
    manager = ConnectorManager(harness.engine, ConnectClient("http://127.0.0.1:9"))
    with standby_names(harness, "FIRST 1 (a, *)"):
        assert "synchronous-standby" in {problem.cause for problem in find_problems(manager.status())}
        with pytest.raises(LogMisconfiguredError, match="synchronous_standby_names"):
            manager.register("kafka://127.0.0.1:9", ConnectorOptions())
    with standby_names(harness, "FIRST 1 (a, b)"):
        assert "synchronous-standby" not in {problem.cause for problem in find_problems(manager.status())}


def test_doctor_reports_a_wildcard_that_a_logical_replication_client_can_match(harness: CdcHarness) -> None:
    doctor = DoctorHarness(harness.url)
    with standby_names(harness, "ANY 1 (*)"):
        doctor.assert_verdict("replicas", "warn", "logical replication client")
    doctor.assert_verdict("replicas", "pass")
    doctor.engine.dispose()


def test_with_asynchronous_commit_a_position_is_on_disk_before_the_slot_gets_it() -> None:
    # The WAL writer is stopped before the crash, so it cannot flush an asynchronous commit.
    with own_postgres(wal_level="logical", synchronous_commit="off") as server, open_cdc_harness(server.url) as harness:
        ((wal_writer,),) = harness.sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'")
        with harness.relay().started():
            harness.add()
            wait_until(lambda: harness.arrived == [1])
            try:
                freeze_while_idle(harness, wal_writer)
                ((end,),) = harness.sql("SELECT pg_current_wal_insert_lsn()")
                harness.sql("SET synchronous_commit = on", "CREATE TABLE flushed (n int)", "RESET synchronous_commit")
                wait_until(
                    lambda: harness.sql(f"SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn > '{end}'")
                )
                ((confirmed,),) = harness.sql("SELECT confirmed_flush_lsn FROM pg_replication_slots")
            finally:
                os.kill(wal_writer, signal.SIGKILL)  # the server resets itself and recovers from the WAL on disk
            server.kill()
        server.start()

        assert harness.sql(f"SELECT log_position::pg_lsn >= '{confirmed}' FROM outbox_cdc") == [(True,)]
        harness.sql("UPDATE outbox_partition SET leased_until = '1970-01-01'")  # the relay could not release them
        harness.add()
        harness.drain()
        harness.assert_all_arrived_in_order()


def test_init_names_the_open_transactions_that_block_it(
    postgres_url: str, postgres: OwnPostgres, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "_REPORT_AFTER", 0.1)
    other_database = create_engine(postgres.url, poolclass=NullPool, connect_args={"application_name": "report"})
    with open_cdc_harness(postgres_url, log=False) as harness:
        with other_database.connect() as other:
            pid = other.exec_driver_sql("SELECT pg_backend_pid(), txid_current()").scalar()
            with pytest.raises(MigrationLockedError, match=f"process {pid} .*database postgres.*application 'report'"):
                use_log(harness.engine, timeout=0.3)
            assert f"process {pid} " in caplog.text

            other.exec_driver_sql("PREPARE TRANSACTION 'forgotten'")
            try:
                with pytest.raises(MigrationLockedError, match="prepared transaction 'forgotten'"):
                    use_log(harness.engine, timeout=0.3)
            finally:
                other.rollback()
                other.execution_options(isolation_level="AUTOCOMMIT").exec_driver_sql("ROLLBACK PREPARED 'forgotten'")
        assert "log-lost" not in findings(harness)

        use_log(harness.engine)
        with harness.app.begin() as writer:
            harness.add(on=writer)
            pid = writer.exec_driver_sql("SELECT pg_backend_pid()").scalar()
            with pytest.raises(MigrationLockedError, match=f"process {pid} "):
                use_polling(harness.engine, timeout=0.3)
        assert harness.drain() == [1]


def test_init_names_a_transaction_that_begins_just_before_the_slot_is_created(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_publication = source._create_publication
    with open_cdc_harness(postgres_url, log=False) as harness, harness.app.connect() as other:
        pid = other.exec_driver_sql("SELECT pg_backend_pid()").scalar()
        monkeypatch.setattr(
            source,
            "_create_publication",
            lambda *a: (create_publication(*a), other.exec_driver_sql("SELECT txid_current()")),
        )

        with pytest.raises(MigrationLockedError, match=f"process {pid} "):
            use_log(harness.engine, timeout=0.3)


@pytest.fixture
def short_silence_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream, "_SILENCE_TIMEOUT", 0.2)
    monkeypatch.setattr(stream, "_STATUS_INTERVAL", 0.02)
    monkeypatch.setattr(reader, "HEARTBEAT_SECONDS", 0.05)


@pytest.mark.usefixtures("short_silence_limit")
@pytest.mark.long
def test_a_transaction_that_takes_longer_to_decode_than_the_silence_limit_is_read_to_its_end(
    harness: CdcHarness,
) -> None:
    harness.sql("CREATE TABLE unrelated (n int)")
    with harness.app.begin() as connection:
        connection.exec_driver_sql("INSERT INTO unrelated SELECT generate_series(1, 1000000)")
        harness.add(on=connection)
    harness.sql(f"ALTER DATABASE {harness.app.url.database} SET logical_decoding_work_mem = '64kB'")

    with harness.relay().started():
        wait_until(lambda: harness.arrived == [1])


@pytest.mark.usefixtures("short_silence_limit")
def test_a_silent_connection_whose_server_process_is_not_working_is_replaced(
    harness: CdcHarness, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.MonkeyPatch.context() as patch, harness.relay().started():
        patch.setattr(stream, "_SILENCE_TIMEOUT", 600.0)
        harness.add()
        wait_until(lambda: harness.arrived == [1] and harness.sql("SELECT 1 FROM pg_replication_slots WHERE active"))
        ((pid,),) = harness.sql("SELECT active_pid FROM pg_replication_slots")
        try:
            freeze_while_idle(harness, pid)
            caplog.clear()
            patch.undo()
            wait_until(lambda: "has sent nothing" in caplog.text)
        finally:
            os.kill(pid, signal.SIGCONT)
        harness.add()
        wait_until(lambda: 2 in harness.arrived)


def test_other_tables_and_messages_do_not_stop_the_reader(harness: CdcHarness) -> None:
    harness.sql("CREATE TABLE unrelated (body text)", f"ALTER PUBLICATION {harness.slot} ADD TABLE unrelated")
    harness.add()
    harness.sql(
        "INSERT INTO unrelated VALUES ('row')",
        "TRUNCATE unrelated",
        "SELECT pg_logical_emit_message(true, 'other', 'message')",
    )
    harness.add()

    assert harness.drain() == [1, 2]

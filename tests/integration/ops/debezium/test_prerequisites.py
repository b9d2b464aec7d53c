"""Server settings and privileges with which Debezium would not work, or would lose events."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import LogMisconfiguredError
from pillarbox.ops.debezium.checks import find_problems
from pillarbox.ops.debezium.connect import ConnectClient, Connector
from pillarbox.ops.debezium.manager import ConnectorManager, locate_table
from pillarbox.ops.debezium.settings import ConnectorOptions
from services.layout import Layout
from services.mysql import MySQL, mariadb, mysql
from services.own_mysql import own_mysql
from services.own_postgres import own_postgres
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.ops.doctor import DoctorHarness
from tests.support.relay.outbox_harness import OutboxHarness, open_outbox_harness
from tests.support.servers.failover import run_sql
from tests.support.servers.own_pgbouncer import own_pgbouncer

pytestmark = pytest.mark.services


def check_server(url: str) -> None:
    engine = create_own_engine(url)
    try:
        with engine.connect() as connection:
            locate_table(connection).kind.check_server(connection)
    finally:
        engine.dispose()


@contextmanager
def standby_names(harness: OutboxHarness, value: str) -> Iterator[None]:
    """Set synchronous_standby_names. Only sessions that enable synchronous_commit wait for a standby."""

    def configure(name: str, value: str) -> None:
        harness.sql(f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
        wait_until(lambda: harness.sql(f"SHOW {name}") == [(value,)])

    configure("synchronous_commit", "local")
    configure("synchronous_standby_names", value)
    try:
        yield
    finally:
        configure("synchronous_standby_names", "")


def test_debezium_is_refused_where_it_would_be_a_synchronous_standby(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Connector, "settings", lambda _: None)  # no connector exists, so Connect is not needed
    with open_outbox_harness(postgres_url) as harness:
        manager, doctor = (
            ConnectorManager(harness.engine, ConnectClient("http://127.0.0.1:9")),
            DoctorHarness(postgres_url),
        )
        with standby_names(harness, "FIRST 1 (a, *)"):
            doctor.assert_verdict("replicas", "warn", "logical replication client")
            assert "synchronous-standby" in {problem.cause for problem in find_problems(manager.status())}
            with pytest.raises(LogMisconfiguredError, match="synchronous_standby_names"):
                manager.register(ResolvedBroker.of("kafka://127.0.0.1:9"), ConnectorOptions())
        with standby_names(harness, "FIRST 1 (a, b)"):
            assert "synchronous-standby" not in {problem.cause for problem in find_problems(manager.status())}
        doctor.assert_verdict("replicas", "pass")
        doctor.engine.dispose()


def test_the_suggested_statements_give_a_postgresql_user_the_privileges(postgres_url: str) -> None:
    with open_outbox_harness(postgres_url) as harness:
        functions = "SELECT oid::regprocedure::text FROM pg_proc WHERE proname = 'pg_logical_emit_message'"
        revocations = [f"REVOKE EXECUTE ON FUNCTION {name} FROM PUBLIC" for (name,) in harness.sql(functions)]
        harness.sql("CREATE ROLE humble LOGIN", *revocations)
        url = postgres_url.replace("pillarbox@", "humble@")
        with pytest.raises(LogMisconfiguredError, match="no REPLICATION privilege; humble may not mark") as error:
            check_server(url)
        harness.sql(error.value.fix.removeprefix("As an administrator: "))
        check_server(url)


def test_the_suggested_statements_correct_the_settings_and_privileges_of_mysql(mysql_url: str) -> None:
    with open_outbox_harness(mysql_url) as harness:
        for name, value, required in (
            ("binlog_format", "MIXED", "ROW"),
            ("binlog_transaction_compression", "ON", "OFF"),
        ):
            harness.sql(f"SET GLOBAL {name} = '{value}'")
            try:
                with pytest.raises(LogMisconfiguredError, match=f"{name} is {value}.*SET .* {name} = '?{required}"):
                    check_server(mysql_url)
            finally:
                harness.sql(f"SET GLOBAL {name} = '{required}'")
        database, url = harness.app.url.database, mysql_url.replace("//pillarbox", "//humble")
        harness.sql("CREATE USER humble IDENTIFIED BY 'pillarbox'", f"GRANT ALL ON {database}.* TO humble")
        with pytest.raises(LogMisconfiguredError, match="may not read the binary log") as error:
            check_server(url)
        harness.sql(error.value.fix.removeprefix("As an administrator: "))
        check_server(url)


@pytest.mark.long
def test_wal_level_replica_is_refused_with_the_statement_that_fixes_it() -> None:
    with (
        own_postgres() as server,
        open_outbox_harness(server.url),
        pytest.raises(LogMisconfiguredError, match="ALTER SYSTEM SET wal_level = logical"),
    ):
        check_server(server.url)


@pytest.mark.long
def test_a_connection_pooler_is_refused(postgres_url: str) -> None:
    with (
        open_outbox_harness(postgres_url),
        own_pgbouncer(postgres_url) as url,
        pytest.raises(LogMisconfiguredError, match="pooler"),
    ):
        check_server(url)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (mysql, ["--binlog-do-db=pillarbox", "--binlog-do-db=shop_old", "--binlog-ignore-db=pillarbox"]),
        (mysql, ["--binlog-ignore-db=shop", "--binlog-ignore-db=other"]),
        (mariadb, ["--binlog-do-db=pillarbox"]),
    ],
)
def test_a_database_that_is_excluded_from_the_binary_log_is_refused(
    kind: Callable[[Layout], MySQL], options: list[str]
) -> None:
    with own_mysql(*options, kind=kind) as server:
        server.execute("CREATE DATABASE shop")
        with pytest.raises(LogMisconfiguredError, match=f"database shop .*{options[0][2:]}"):
            check_server(server.url.rpartition("/")[0] + "/shop")
        check_server(server.url)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("database_name", ["mysql", "mariadb"], indirect=True)
def test_another_servers_offset_is_lost_only_if_its_gtids_are_unknown_or_later_ones_are_purged(
    database_url: str, database_name: str
) -> None:
    def read_gtids() -> str:
        variable = "gtid_executed" if database_name == "mysql" else "gtid_binlog_pos"
        return str(harness.sql(f"SELECT @@GLOBAL.{variable}")[0][0])

    def is_lost(**gtids: str) -> bool:
        with harness.engine.connect() as connection:
            offset = {"file": "old-primary.000007", "pos": 4, **gtids}
            return bool(locate_table(connection).kind.inspect_log(connection, "shop", offset).lost)

    def purge_log() -> bool:  # MariaDB keeps a file until its transactions are on disk.
        harness.sql("FLUSH BINARY LOGS")
        harness.sql(f"PURGE BINARY LOGS TO '{harness.sql('SHOW BINARY LOGS')[-1][0]}'")
        return len(harness.sql("SHOW BINARY LOGS")) == 1

    with open_outbox_harness(database_url) as harness:
        before_the_event = read_gtids()
        harness.add()
        assert not is_lost(gtids=before_the_event)
        assert is_lost()
        assert is_lost(gtids=f"{before_the_event}000")

        after_the_event = read_gtids()
        wait_until(purge_log, interval=0.3)
        assert is_lost(gtids=before_the_event)
        assert not is_lost(gtids=after_the_event)


def test_a_connection_that_the_server_has_closed_is_replaced_without_a_traceback(
    mysql_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(Connector, "settings", lambda _: None)  # no connector exists, so Connect is not needed
    with open_outbox_harness(mysql_url) as harness:
        harness.engine.dispose()
        manager = ConnectorManager(harness.engine, ConnectClient("http://127.0.0.1:9"))
        with harness.engine.connect() as connection:
            session = connection.exec_driver_sql("SELECT CONNECTION_ID()").scalar_one()
        run_sql(mysql_url, f"KILL {session}")

        assert manager.status().misconfiguration == ""

    assert "Traceback" not in caplog.text


def assert_overrides_are_refused(inline: Inline, url: str, *overrides: str, reason: str) -> None:
    options = ["--database", url, "--broker", "kafka://127.0.0.1:9", *(f"--set={each}" for each in overrides)]
    assert inline.run("init", "--database", url).code == 0
    for command in (["config"], ["register", "--connect", "http://127.0.0.1:9"]):
        assert inline.run("debezium", *command, *options).assert_stderr("PB-001", reason).code == 3


def test_a_snapshot_without_the_lock_is_refused_on_mariadb(inline: Inline, mariadb_url: str) -> None:
    assert_overrides_are_refused(inline, mariadb_url, "snapshot.locking.mode=none", reason="Only MySQL")


@pytest.mark.long
def test_a_snapshot_without_the_lock_is_refused_unless_gtids_protect_it(inline: Inline) -> None:
    no_lock = "snapshot.locking.mode=none"
    with own_mysql("--gtid-mode=ON_PERMISSIVE") as server:
        assert_overrides_are_refused(inline, server.url, no_lock, reason="gtid_mode is ON_PERMISSIVE")
        for mode in ("NONE", " none", "custom", "minimal_percona"):
            assert_overrides_are_refused(inline, server.url, f"snapshot.locking.mode={mode}", reason=mode)

        server.execute("SET GLOBAL gtid_mode = ON")
        for name in ("gtid.ignore.on.recovery", "driver.sessionVariables", "database.initial.statements"):
            assert_overrides_are_refused(inline, server.url, no_lock, f"{name}=true", reason=name)

        options = ("--database", server.url, "--broker", "kafka://127.0.0.1:9", "--set", no_lock)
        assert inline.run("debezium", "config", *options).json["config"]["snapshot.locking.mode"] == "none"

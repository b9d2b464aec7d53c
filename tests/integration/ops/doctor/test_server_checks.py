"""Doctor checks for server-wide settings. The tests start their own servers."""

import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from pymysql.constants import COMMAND

from pillarbox.ops.doctor.sql import commits
from pillarbox_lab.ports import port_is_free
from services.apt import unpack
from services.layout import Layout
from services.mysql import mariadb, mysql
from services.own_mysql import own_mysql
from services.own_postgres import OPTIONS, own_postgres
from services.postgres import binaries
from tests.support.cli.processes import COMMAND as PILLARBOX
from tests.support.ops.doctor import DoctorHarness, on
from tests.support.paths import ROOT
from tests.support.relay.prepared_transactions import add

pytestmark = pytest.mark.services


@contextmanager
def running(*command: object) -> Iterator[None]:
    with subprocess.Popen([*map(str, command)], stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.matrix("once")
def test_postgres_settings_that_can_lose_commits_are_detected_and_fixed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(OPTIONS, "fsync")  # ALTER SYSTEM cannot override a command-line option
    with own_postgres() as server:
        doctor = DoctorHarness(server.url)
        doctor.assert_detects_and_fixes(
            "durable-commits", "fail", "ALTER SYSTEM SET fsync = off", "SELECT pg_reload_conf()", within=30
        )
        doctor.assert_detects_and_fixes(
            "durable-commits", "fail", "CREATE USER shop", "ALTER USER shop SET synchronous_commit = off"
        )
        doctor.assert_detects_and_fixes(
            "durable-commits", "fail", "ALTER DATABASE postgres SET synchronous_commit = off"
        )
        doctor.assert_detects_and_fixes("durable-commits", "fail", "ALTER TABLE pillarbox_ready SET UNLOGGED")
        doctor.assert_verdict("connections", "pass")
        doctor.assert_verdict("replicas", "pass", "no replica")
        receiver = binaries(Layout.of_checkout()) / "pg_receivewal"
        with running(receiver, "--synchronous", "-D", tmp_path, "-d", server.url.replace("+psycopg", "")):
            doctor.apply_fix(doctor.assert_verdict("replicas", "warn", "async", within=30))
            doctor.assert_verdict("replicas", "pass", "commits wait", within=30)
            with doctor.engine.connect() as connection:
                names = connection.exec_driver_sql("SHOW synchronous_standby_names").scalar()
            assert names == 'ANY 1 ("pg_receivewal")'
        doctor.engine.dispose()


@pytest.mark.long
def test_unsafe_mysql_settings_are_detected_and_fixed(monkeypatch: pytest.MonkeyPatch) -> None:
    with own_mysql() as server, ExitStack() as stack:
        doctor = DoctorHarness(server.url)
        stack.callback(doctor.engine.dispose)
        since = doctor.binlog_options()
        doctor.order(0, apart=True)
        doctor.order(*range(1, 100))
        doctor.assert_verdict("atomic-writes", "warn", "99 transactions")
        monkeypatch.setattr(commits, "_TAIL_BYTES", 20_000)
        monkeypatch.setattr(commits, "_SEEK_STEP", 50)
        doctor.assert_verdict("atomic-writes", "pass")  # only the end of a long binlog is read
        doctor.execute("FLUSH BINARY LOGS")
        doctor.order(100)
        doctor.assert_verdict("atomic-writes", "warn", "100 transactions", **since)
        doctor.assert_verdict("atomic-writes", "unknown", binlog_from="nothing.000001:4")

        doctor.apply_fix(doctor.assert_verdict("durable-commits", "fail", "innodb_flush_log_at_trx_commit = 2"))
        doctor.assert_detects_and_fixes("durable-commits", "fail", "SET GLOBAL sync_binlog = 0")
        doctor.assert_detects_and_fixes("auto-increment", "warn", "SET GLOBAL auto_increment_increment = 2")
        reader, *_ = [stack.enter_context(doctor.engine.connect()) for _ in range(10)]
        doctor.assert_detects_and_fixes("connections", "warn", "SET GLOBAL max_connections = 15", within=30)

        doctor.assert_verdict("replicas", "pass", "no replica")
        end = commits.binlog_end(reader)
        reader.exec_driver_sql("SET @source_binlog_checksum = @@binlog_checksum")
        request = struct.pack("<IHI", end.offset, 0, 99) + end.file.encode()
        reader.connection.driver_connection._execute_command(COMMAND.COM_BINLOG_DUMP, request)  # noqa: SLF001 - PyMySQL has no replication API
        stack.callback(reader.invalidate)
        doctor.assert_verdict("replicas", "warn", "pillarbox@", within=30)


@pytest.mark.long
@pytest.mark.parametrize("name", ["postgres", "mariadb", pytest.param("mysql", marks=pytest.mark.long)])
def test_an_abandoned_prepared_transaction_counts_as_open(name: str) -> None:
    start, prepare, commit = ["XA START 'x'"], ["XA END 'x'", "XA PREPARE 'x'"], "XA COMMIT 'x'"
    if name == "postgres":
        start = ["SET LOCAL pillarbox.notify = off"]  # PostgreSQL cannot prepare a notification.
        prepare, commit = ["PREPARE TRANSACTION 'x'"], "COMMIT PREPARED 'x'"

    with own_postgres() if name == "postgres" else own_mysql(kind=mariadb if name == "mariadb" else mysql) as server:
        doctor = DoctorHarness(server.url)
        with doctor.engine.connect() as connection:
            for statement in start:
                connection.exec_driver_sql(statement)
            add(connection, "abandoned")
            for statement in prepare:
                connection.exec_driver_sql(statement)
            connection.invalidate()

        doctor.assert_verdict("small-transactions", "pass", slow_threshold=600)
        result = doctor.assert_verdict("small-transactions", "warn", "1 prepared", slow_threshold=0.1, within=30)
        doctor.apply_fix(result)  # It only lists the transaction, which can still commit.
        doctor.execute(commit)
        doctor.assert_verdict("small-transactions", "pass", slow_threshold=0.1, within=30)
        doctor.engine.dispose()


@pytest.mark.long
@on("sqlite")
def test_prometheus_check_requires_the_alert_rules_and_recent_samples(doctor: DoctorHarness, tmp_path: Path) -> None:
    program = unpack(Layout.of_checkout(), ["prometheus"], "prometheus") / "usr" / "bin" / "prometheus"
    prometheus, relay = [f"127.0.0.1:{port}" for port in range(25_400, 25_500) if port_is_free(port)][:2]
    file, options = tmp_path / "prometheus.yml", {"prometheus": f"http://{prometheus}", "within": 60}
    command = (
        program,
        f"--config.file={file}",
        f"--storage.tsdb.path={tmp_path}/data",
        f"--web.listen-address={prometheus}",
    )
    file.write_text(
        f"scrape_configs: [{{job_name: a, scrape_interval: 3s, static_configs: [{{targets: ['{relay}']}}]}}]"
    )
    with running(*command):
        doctor.assert_verdict("backlog", "warn", "no alert", **options)
    file.write_text(f"{file.read_text()}\nrule_files: [{ROOT / 'deploy' / 'alerts.yaml'}]")
    with running(*command):
        doctor.assert_verdict("backlog", "warn", "no recent sample", **options)
        with running(
            *PILLARBOX,
            "relay",
            "--database",
            doctor.url,
            "--broker",
            "database",
            "--http",
            relay,
        ):
            doctor.assert_verdict("backlog", "pass", **options)
            doctor.assert_verdict("dead-letters", "pass", **options)

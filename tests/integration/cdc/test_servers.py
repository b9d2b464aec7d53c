"""CDC mode with special server setups: a connection pooler, encrypted logs, old versions and restores."""

import json
import shlex
import shutil
import subprocess
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from pillarbox.errors import LogMisconfiguredError
from services.layout import Layout
from services.mysql import MySQL, mariadb, mariadb102, mysql, mysql57
from services.mysql_builds import DebianBuild
from services.postgres import binaries
from tests.integration.cdc.harness import CdcHarness, assert_loss_is_reported_and_recovered, findings, open_cdc_harness
from tests.integration.cdc.test_mysql import add_with_session_setting
from tests.own_mysql import OwnMySQL, own_mysql
from tests.own_pgbouncer import own_pgbouncer
from tests.waiting import wait_until


def test_pooler_is_rejected_for_the_relay_but_supported_for_the_application(postgres_url: str) -> None:
    with (
        open_cdc_harness(postgres_url) as harness,
        own_pgbouncer(postgres_url) as url,
        open_cdc_harness(url, log=False) as pooled,
    ):
        pooled.add()
        with pytest.raises(LogMisconfiguredError, match="PgBouncer"):
            pooled.drain()
        assert harness.drain() == [1]


def keyring(folder: Path) -> AbstractContextManager[OwnMySQL]:
    """Start MySQL with an encrypted binary log.

    MySQL expects its manifest next to the executable and the keyring settings next to the plugin, so both are copied.
    """
    server = mysql(Layout.of_checkout())
    binaries = server.build.fetch(server.layout)
    shutil.copy(binaries.plugins / "component_keyring_file.so", folder)
    command = list(binaries.command)
    for index in {0, len(command) - 1}:  # Debian's build starts with its dynamic loader.
        command[index] = shutil.copy(command[index], str(folder))
        Path(f"{command[index]}.my").write_text('{"components": "file://component_keyring_file"}')
    (folder / "component_keyring_file.cnf").write_text(json.dumps({"path": f"{folder}/keys", "read_only": False}))
    libraries = f"LD_LIBRARY_PATH={binaries.base}/lib"  # conda-forge's build looks for them next to its own folder.
    (folder / "start").write_text(f'{libraries} exec {shlex.join(command)} "$@" --plugin-dir={folder}')
    build = SimpleNamespace(fetch=lambda _: replace(binaries, command=["/bin/sh", str(folder / "start")]))
    return own_mysql("--binlog-encryption=ON", kind=lambda _: replace(server, build=build))


def file_key_management(folder: Path) -> AbstractContextManager[OwnMySQL]:
    server = mariadb(Layout.of_checkout())
    assert isinstance(server.build, DebianBuild)
    build = replace(server.build, package="mariadb-server")  # The core package has no plugins.
    plugins = build.fetch(server.layout).plugins
    (folder / "keys").write_text(f"1;{'ab' * 32}\n")
    keys = ("--plugin-load-add=file_key_management", f"--file-key-management-filename={folder}/keys")
    return own_mysql("--encrypt-binlog", f"--plugin-dir={plugins}", *keys, kind=lambda _: replace(server, build=build))


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("start_server", [keyring, file_key_management], ids=["mysql", "mariadb"])
def test_encrypted_binary_log_is_supported(start_server: Callable[[Path], AbstractContextManager[OwnMySQL]]) -> None:
    with TemporaryDirectory() as folder:
        Path(folder).chmod(0o777)
        with start_server(Path(folder)) as server, open_cdc_harness(server.url) as harness:
            for statement in ("DO 0", "FLUSH BINARY LOGS", "DO 0"):
                harness.add(1, "a secret")
                harness.sql(statement)
                harness.add()
                harness.drain()

            assert (sorted(harness.arrived), harness.count("outbox_receipt")) == ([1, 2, 3, 4, 5, 6], 0)
            assert {b"a secret" in file.read_bytes() for file in server.data.glob("*/binlog.0*")} == {False}


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", [mysql57, mariadb, mariadb102])
def test_binary_log_problems_are_detected_on_mysql_5_7_and_mariadb(kind: Callable[[Layout], MySQL]) -> None:
    with own_mysql(kind=kind) as server, open_cdc_harness(server.url) as harness:
        add_with_session_setting(harness, "binlog_row_image = 'MINIMAL'")
        assert (harness.drain(), harness.count("outbox_receipt")) == ([1, 2], 0)
        for binlog_format in ("STATEMENT", "MIXED"):
            add_with_session_setting(harness, f"binlog_format = '{binlog_format}'")
            assert_loss_is_reported_and_recovered(harness, "logged as a statement")
        harness.add(2)
        newest = harness.sql("FLUSH BINARY LOGS", "SHOW MASTER STATUS")[0][0]
        wait_until(lambda: len(harness.sql(f"PURGE BINARY LOGS TO '{newest}'", "SHOW BINARY LOGS")) == 1)
        assert_loss_is_reported_and_recovered(harness, "purged before it was read")
        harness.add(2)
        harness.sql("RESET MASTER")
        assert_loss_is_reported_and_recovered(harness, "RESET|reset")
        if kind is not mysql57:
            harness.sql("SET GLOBAL log_bin_compress = ON, GLOBAL log_bin_compress_min_len = 10")
            harness.add(2)
            with pytest.raises(LogMisconfiguredError, match="SET GLOBAL log_bin_compress = OFF"):
                harness.drain()
            harness.sql("SET GLOBAL log_bin_compress = OFF")
            assert_loss_is_reported_and_recovered(harness, "are compressed")


@pytest.mark.long
def test_restoring_a_dump_is_treated_as_a_lost_position(postgres_url: str) -> None:
    programs, login = binaries(Layout.of_checkout()), postgres_url.replace("+psycopg", "")
    with open_cdc_harness(postgres_url) as harness:
        harness.add(2)
        dump = subprocess.check_output([programs / "pg_dump", "--clean", login], timeout=60)
        harness.add(2)
        harness.drain()
        subprocess.run([programs / "psql", "-Xq1", "-vON_ERROR_STOP=1", login], input=dump, check=True, timeout=60)
        harness.add(3)

        # Which symptom shows first depends on whether the slot had advanced before the restore.
        assert_loss_is_reported_and_recovered(harness, "tables were restored|publication .* does not exist")


@pytest.mark.long
@pytest.mark.timeout(400)
def test_restoring_data_files_under_a_running_relay_is_reported_and_loses_no_later_event(
    harness: CdcHarness, database_name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    server = request.getfixturevalue(database_name)
    harness.add(2)
    server.kill()
    subprocess.run(["cp", "-a", server.data, tmp_path], check=True, timeout=100)
    server.start()
    with harness.relay().started():
        harness.add(2)
        wait_until(lambda: harness.states() == {"SENT": 4})
        server.kill()
        shutil.rmtree(server.data)
        subprocess.run(["mv", tmp_path / "data", server.data], check=True, timeout=100)
        server.start()
        harness.engine.dispose()
        harness.add(3)

        wait_until(lambda: "database-rewound" in findings(harness))
        wait_until(lambda: harness.states() == {"SENT": 5})
    harness.assert_all_arrived_in_order()

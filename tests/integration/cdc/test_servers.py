"""Servers that are set up for one test: a pooler, encrypted logs, old versions, restores."""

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
from services import apt
from services.mysql import MySQL, mariadb, mariadb102, mysql9, mysql57
from services.place import Place
from services.postgres import binaries
from tests.integration.cdc.test_mysql import add_with
from tests.integration.cdc.world import World, check_loss_is_said_and_cured, findings, world_at
from tests.own_mysql import OwnMySQL, own_mysql
from tests.own_pgbouncer import own_pgbouncer
from tests.own_postgres import VERSION
from tests.waiting import wait_until


def test_a_pooler_before_the_relay_is_refused_and_one_before_the_application_will_do(postgres_url: str) -> None:
    with world_at(postgres_url) as world, own_pgbouncer(postgres_url) as url, world_at(url, log=False) as pooled:
        pooled.add()
        with pytest.raises(LogMisconfiguredError, match="PgBouncer"):
            pooled.drain()
        assert world.drain() == [1]


def keyring(folder: Path) -> AbstractContextManager[OwnMySQL]:
    """MySQL looks for its manifest beside its program, and for the keyring's settings beside the plug-in."""
    found = mysql9(Place.of_checkout())
    binaries = found.build.fetch(found.place)
    loader, *arguments, program = binaries.command
    for file in (loader, program, binaries.base / "lib/mysql/plugin/component_keyring_file.so"):
        shutil.copy(file, folder)
    for file in (loader, program):
        (folder / f"{Path(file).name}.my").write_text('{"components": "file://component_keyring_file"}')
    (folder / "component_keyring_file.cnf").write_text(json.dumps({"path": f"{folder}/keys", "read_only": False}))
    command = [str(folder / Path(loader).name), *arguments, str(folder / Path(program).name)]
    (folder / "start").write_text(f'exec {shlex.join(command)} "$@" --plugin-dir={folder}')
    build = SimpleNamespace(fetch=lambda _: replace(binaries, command=["/bin/sh", str(folder / "start")]))
    return own_mysql("--binlog-encryption=ON", kind=lambda _: replace(found, build=build))


def file_key_management(folder: Path) -> AbstractContextManager[OwnMySQL]:
    plugins = apt.unpack(Place.of_checkout(), ["mariadb-server"], "mariadb-plugins") / "usr/lib/mysql/plugin"
    (folder / "keys").write_text(f"1;{'ab' * 32}\n")
    keys = ("--plugin-load-add=file_key_management", f"--file-key-management-filename={folder}/keys")
    return own_mysql("--encrypt-binlog", f"--plugin-dir={plugins}", *keys, kind=mariadb)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("encrypting", [keyring, file_key_management])
def test_an_encrypted_binary_log_will_do(encrypting: Callable[[Path], AbstractContextManager[OwnMySQL]]) -> None:
    with TemporaryDirectory() as folder:
        Path(folder).chmod(0o777)
        with encrypting(Path(folder)) as server, world_at(server.url) as world:
            for between in ("DO 0", "FLUSH BINARY LOGS", "DO 0"):
                world.add(1, "a secret")
                world.sql(between)
                world.add()
                world.drain()

            assert (sorted(world.arrived), world.count("outbox_receipt")) == ([1, 2, 3, 4, 5, 6], 0)
            assert {b"a secret" in file.read_bytes() for file in server.data.glob("*/binlog.0*")} == {False}


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", [mysql57, mariadb, mariadb102])
def test_what_harms_a_binary_log_is_found_on_the_other_servers_too(kind: Callable[[Place], MySQL]) -> None:
    with own_mysql(kind=kind) as server, world_at(server.url) as world:
        add_with(world, "binlog_row_image = 'MINIMAL'")
        assert (world.drain(), world.count("outbox_receipt")) == ([1, 2], 0)
        for form in ("STATEMENT", "MIXED"):
            add_with(world, f"binlog_format = '{form}'")
            check_loss_is_said_and_cured(world, "logged as a statement")
        world.add(2)
        newest = world.sql("FLUSH BINARY LOGS", "SHOW MASTER STATUS")[0][0]
        wait_until(lambda: len(world.sql(f"PURGE BINARY LOGS TO '{newest}'", "SHOW BINARY LOGS")) == 1)
        check_loss_is_said_and_cured(world, "purged before it was read")
        world.add(2)
        world.sql("RESET MASTER")
        check_loss_is_said_and_cured(world, "RESET|reset")
        if kind is not mysql57:
            world.sql("SET GLOBAL log_bin_compress = ON, GLOBAL log_bin_compress_min_len = 10")
            world.add(2)
            with pytest.raises(LogMisconfiguredError, match="SET GLOBAL log_bin_compress = OFF"):
                world.drain()
            world.sql("SET GLOBAL log_bin_compress = OFF")
            check_loss_is_said_and_cured(world, "are compressed")


@pytest.mark.long
def test_a_dump_that_is_restored_is_a_lost_position(postgres_url: str) -> None:
    programs, login = binaries(Place.of_checkout(), VERSION), postgres_url.replace("+psycopg", "")
    with world_at(postgres_url) as world:
        world.add(2)
        dump = subprocess.check_output([programs / "pg_dump", "--clean", login], timeout=60)
        world.add(2)
        world.drain()
        subprocess.run([programs / "psql", "-Xq1", "-vON_ERROR_STOP=1", login], input=dump, check=True, timeout=60)
        world.add(3)

        # Which symptom shows first depends on whether the slot had advanced before the restore.
        check_loss_is_said_and_cured(world, "tables were restored|publication .* does not exist")


@pytest.mark.long
@pytest.mark.timeout(400)
def test_files_that_are_restored_under_a_running_relay_are_a_finding_and_cost_no_later_event(
    world: World, database_name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    server = request.getfixturevalue(database_name)
    world.add(2)
    server.kill()
    subprocess.run(["cp", "-a", server.data, tmp_path], check=True, timeout=100)
    server.start()
    with world.relay().started():
        world.add(2)
        wait_until(lambda: world.states() == {"SENT": 4})
        server.kill()
        shutil.rmtree(server.data)
        subprocess.run(["mv", tmp_path / "data", server.data], check=True, timeout=100)
        server.start()
        world.engine.dispose()
        world.add(3)

        wait_until(lambda: "database-rewound" in findings(world))
        wait_until(lambda: world.states() == {"SENT": 5})
    world.check_all_arrived_in_order()

"""A separate MySQL server that a test may kill, make read-only or fill up without disturbing other tests."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pymysql

from pillarbox_lab.ports import free_port
from services.layout import Layout, user_for
from services.mysql import MySQL, mysql
from services.versions import get_version

SMALL_MIB = 8
OPTIONS = (
    "--innodb-buffer-pool-size=32M",
    "--innodb-redo-log-capacity=16M",
    "--innodb-data-file-path=ibdata1:12M:autoextend:max:20M",
    "--performance-schema=OFF",
    # Tests kill only the process, so its writes survive without fsync.
    "--innodb-flush-log-at-trx-commit=2",
    "--sync-binlog=0",
)


def get_reset_statement() -> str:
    """Return the statement that deletes the binary logs and GTIDs on the selected version of MySQL."""
    return "RESET MASTER" if get_version("mysql") == "8.0" else "RESET BINARY LOGS AND GTIDS"


class OwnMySQL:
    """``url`` points to an empty database, with a user who has all privileges."""

    def __init__(self, folder: Path, options: Sequence[str] = (), kind: Callable[[Layout], MySQL] = mysql) -> None:
        self._small = folder / "small"
        self._mounted = False
        self.data = folder / "data"
        shared = Layout.of_checkout()
        template = kind(shared)
        layout = Layout(shared.checkout, folder, shared.cache, free_port() - template.port_offset)
        # A tablespace outside the data folder must be in a directory that the server knows at start-up.
        extra_options = (*OPTIONS, f"--innodb-directories={self._small}") if kind is mysql else OPTIONS[-3:]
        self._server: MySQL = replace(template, layout=layout, options=(*template.options, *extra_options, *options))
        self.url = self._server.settings()[template.variable]

    def start(self, **environment: str) -> None:
        """Start the server with these environment variables, and wait until it is ready."""
        replace(self._server, environment=environment).start()

    def stop(self) -> None:
        """Shut the server down cleanly."""
        self._server.end()

    def kill(self) -> None:
        self._server.process.kill()

    def execute(self, *statements: str) -> None:
        """Execute statements as the administrator, in autocommit mode."""
        port = self._server.layout.port(self._server.port_offset)
        login = {"host": "127.0.0.1", "port": port, "user": "pillarbox", "password": "pillarbox"}
        with pymysql.connect(**login, database="pillarbox", autocommit=True, read_timeout=30) as connection:
            for statement in statements:
                connection.cursor().execute(statement)

    def small_tablespace(self) -> str:
        """Return a tablespace that holds only a few MiB.

        It is on a small tmpfs. If mounting is not permitted, it is the system tablespace, which is limited to 20 MiB.
        """
        if not self._mounted and not self._mount():
            return "innodb_system"
        self.execute(f"CREATE TABLESPACE small ADD DATAFILE '{self._small}/small.ibd'")
        return "small"

    def drop_small_tablespace(self) -> None:
        """Drop the small tablespace, which must be empty."""
        if self._mounted:
            self.execute("DROP TABLESPACE small")

    def close(self) -> None:
        """Kill the server and unmount the small file system."""
        self.kill()
        if self._mounted:
            subprocess.run(["umount", self._small], check=True, timeout=20)

    def _mount(self) -> bool:
        self._small.mkdir()
        size = f"size={SMALL_MIB}m,mode=777"
        result = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", size, "tmpfs", self._small], capture_output=True, timeout=20, check=False
        )
        self._mounted = result.returncode == 0
        return self._mounted


@contextmanager
def own_mysql(*options: str, kind: Callable[[Layout], MySQL] = mysql) -> Iterator[OwnMySQL]:
    """Start a temporary server with extra command-line options."""
    folder = Path(tempfile.mkdtemp(prefix="pillarbox-mysql-", dir=_in_memory()))
    os.chmod(folder, 0o755)
    if (owner := user_for("nobody")) is not None:
        shutil.chown(folder, owner)

    server = OwnMySQL(folder, options, kind)
    try:
        server.start()
        yield server
    finally:
        server.close()
        shutil.rmtree(folder, ignore_errors=True)


def _in_memory() -> Path | None:
    # Initializing the data folder (150 MiB) needs a hundred fsyncs, which take ten seconds on a busy disk.
    memory = Path("/dev/shm")
    if memory.is_dir() and shutil.disk_usage(memory).free > 2**30:
        return memory
    return None

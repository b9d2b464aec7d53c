"""A separate PostgreSQL server that a test may kill or fill up without disturbing other tests."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg

from pillarbox_lab.ports import free_port
from services.layout import Layout, user_for
from services.postgres import binaries

OPTIONS = {
    "listen_addresses": "127.0.0.1",
    "unix_socket_directories": "",
    "max_prepared_transactions": "10",
    "fsync": "off",  # the process is killed here, not the machine
}


class OwnPostgres:
    """``url`` points to an empty database. After ``mount_small``, ``small`` is a folder for a tablespace of 24 MiB."""

    def __init__(self, folder: Path, programs: Path, primary: OwnPostgres | None = None, **options: str) -> None:
        self.options = OPTIONS | options
        self._folder = folder
        self._programs = programs
        self.data = folder / "data"
        self._user = user_for("postgres")
        self._port = free_port()
        self._process: subprocess.Popen[bytes] | None = None
        self.small: Path | None = None
        self.url = f"postgresql+psycopg://pillarbox@127.0.0.1:{self._port}/postgres"
        self._give_to_server_user(folder)
        command = [
            programs / "initdb",
            "-D",
            folder / "data",
            "-U",
            "pillarbox",
            "-A",
            "trust",
            "-E",
            "UTF8",
            "--no-sync",
        ]
        if primary is not None:  # as its standby
            login = primary.url.replace("+psycopg", "")
            command = [programs / "pg_basebackup", "-D", folder / "data", "-d", login, "-R", "-c", "fast", "--no-sync"]
        subprocess.run(command, user=self._user, cwd="/", check=True, capture_output=True, timeout=120)

    def start(self) -> None:
        """Start the server and wait until it is ready."""
        options = [f"--{name}={value}" for name, value in self.options.items()]
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                [self._programs / "postgres", "-D", self._folder / "data", "-p", str(self._port), *options],
                user=self._user,
                cwd="/",
                stdout=log,
                stderr=log,
            )

        deadline = time.monotonic() + 60
        while True:
            with suppress(psycopg.OperationalError):
                psycopg.connect(self.url.replace("+psycopg", ""), connect_timeout=2).close()
                return

            assert time.monotonic() < deadline, (self._folder / "log").read_text()[-2_000:]
            time.sleep(0.05)

    def stop(self) -> None:
        """Shut the server down cleanly, without waiting for its clients to disconnect."""
        assert self._process is not None
        self._process.send_signal(signal.SIGINT)
        self._process.wait(120)

    def kill(self) -> None:
        """Simulate a crash with SIGQUIT. The server exits without a checkpoint, and recovers at its next start."""
        assert self._process is not None
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait(30)

    def mount_small(self) -> bool:
        """Mount a small file system at ``small``. Return False if mounting is not permitted."""
        mount_point = self._folder / "small"
        mount_point.mkdir()
        result = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", mount_point],
            capture_output=True,
            timeout=20,
            check=False,
        )
        if result.returncode != 0:
            return False

        self.small = mount_point / "space"
        self.small.mkdir()
        self._give_to_server_user(self.small)
        return True

    def close(self) -> None:
        """Kill the server and unmount the small file system."""
        if self._process is not None and self._process.poll() is None:
            self.kill()
        if self.small is not None:
            subprocess.run(["umount", self.small.parent], check=True, timeout=20)

    def _give_to_server_user(self, folder: Path) -> None:
        if self._user is not None:
            shutil.chown(folder, self._user)


@contextmanager
def own_postgres(
    primary: OwnPostgres | None = None, version: int | None = None, **options: str
) -> Iterator[OwnPostgres]:
    """Start a temporary server, which takes about two seconds. Raise FileNotFoundError if it is not installed."""
    programs = binaries(Layout.of_checkout(), version)
    if not (programs / "initdb").exists():
        raise FileNotFoundError(programs / "initdb")

    folder = Path(tempfile.mkdtemp(prefix="pillarbox-postgres-"))
    os.chmod(folder, 0o755)
    server = OwnPostgres(folder, programs, primary, **options)
    try:
        server.start()
        yield server
    finally:
        server.close()
        shutil.rmtree(folder, ignore_errors=True)

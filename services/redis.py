"""One Redis server without authentication. It syncs every write to its append-only file."""

import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from services import conda
from services.apt import Package
from services.layout import Layout
from services.process import Process

REDIS = "redis-server=8.8.0"
OLDEST_REDIS = "redis-server=7.0.12"
VALKEY = "valkey-server=9.1.0"
PORT = 26
# The size limit is low, so that a test can exceed it cheaply.
CONFIGURATION = """\
bind 127.0.0.1
port {port}
dir "{folder}"
save ""
appendonly yes
appendfsync always
proto-max-bulk-len 2mb
"""


@dataclass(frozen=True, slots=True)
class Redis:
    layout: Layout
    name: str = "redis"
    needs: Sequence[Package] = ()

    def settings(self) -> Mapping[str, str]:
        return {"PILLARBOX_TEST_REDIS": f"redis://127.0.0.1:{self.layout.port(PORT)}"}

    def parts(self) -> Mapping[str, Process]:
        return {self.name: Process.at(self.layout, self.name)}

    def fetch(self) -> None:
        program(self.layout)

    def running(self) -> bool:
        return self.parts()[self.name].pid() is not None

    def start(self) -> None:
        process = self.parts()[self.name]
        port = self.layout.port(PORT)
        if process.pid() is None:
            process.spawn([program(self.layout), write_configuration(self.layout.path("data", self.name), port)])
        process.wait(lambda: ping(port) == b"+PONG", seconds=60)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        self.parts()[self.name].end()


def program(layout: Layout, package: str = REDIS) -> Path:
    """Return the path of the server's program in a conda-forge package."""
    return conda.unpack(layout, package, package.replace("=", "-")) / "bin" / package.partition("=")[0]


def write_configuration(folder: Path, port: int, extra: str = "") -> Path:
    """Write a configuration file into the data folder. The lines in `extra` override the defaults."""
    path = folder / "redis.conf"
    path.write_text(CONFIGURATION.format(port=port, folder=folder) + extra)
    return path


def ping(port: int) -> bytes:
    """Return the server's reply to PING, or nothing if it does not reply."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=2) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(200).strip()
    except OSError:
        return b""

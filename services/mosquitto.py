"""Mosquitto, the MQTT broker of the alarms example. It runs without authentication and without persistence."""

import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from services import apt
from services.apt import Package
from services.layout import Layout, user_for
from services.process import Process

PACKAGES = ["mosquitto", "libdlt2", "libwrap0", "libnsl2", "libtirpc3"]
PORT = 25
CONFIGURATION = """\
listener {port} 127.0.0.1
allow_anonymous true
max_queued_messages 100000
set_tcp_nodelay true
"""
# MQTT 5.0, 3.1 and 3.14: clean start, no keep-alive, no properties, an empty client id.
CONNECT = b"\x10\x0d\x00\x04MQTT\x05\x02\x00\x00\x00\x00\x00"
DISCONNECT = b"\xe0\x00"


@dataclass(frozen=True, slots=True)
class Mosquitto:
    layout: Layout
    name: str = "mosquitto"
    needs: Sequence[Package] = ()

    def settings(self) -> Mapping[str, str]:
        return {"PILLARBOX_TEST_MOSQUITTO": f"mqtt://127.0.0.1:{self.layout.port(PORT)}"}

    def parts(self) -> Mapping[str, Process]:
        return {self.name: Process.at(self.layout, self.name)}

    def fetch(self) -> None:
        self._root()

    def running(self) -> bool:
        return self.parts()[self.name].pid() is not None

    def start(self) -> None:
        process = self.parts()[self.name]
        if process.pid() is None:
            root = self._root()
            libraries = ":".join(map(str, root.glob("**/lib/*-linux-gnu")))
            command: list[str | Path] = [root / "usr/sbin/mosquitto", "-c", self._configuration()]
            process.spawn(command, user=user_for("nobody"), env={"LD_LIBRARY_PATH": libraries})
        process.wait(lambda: answers("127.0.0.1", self.layout.port(PORT)), seconds=20)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        self.parts()[self.name].end()

    def _root(self) -> Path:
        return apt.unpack(self.layout, PACKAGES, self.name)

    def _configuration(self) -> Path:
        path = self.layout.path("data") / "mosquitto.conf"
        path.write_text(CONFIGURATION.format(port=self.layout.port(PORT)))
        return path


def answers(host: str, port: int) -> bool:
    """Return whether the broker accepts an MQTT 5 client, that is, sends a CONNACK with reason code 0."""
    try:
        with socket.create_connection((host, port), timeout=5) as connection, connection.makefile("rb") as reader:
            connection.sendall(CONNECT)
            answer = reader.read(4)
            connection.sendall(DISCONNECT)
    except OSError:
        return False
    return answer[:1] == b"\x20" and answer[3:] == b"\x00"

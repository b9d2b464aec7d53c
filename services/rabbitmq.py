"""RabbitMQ, one node, with its management API; user and password `guest`: 3.10 of Debian 12, and a 4 of conda-forge.

It has two processes: the node, and epmd, Erlang's port mapper. A node without epmd would start one that outlives it and
that nobody owns, so an own one is started first, on a port of its own.
"""

import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import pika
from pika.exceptions import AMQPError

from pillarbox_lab.ports import port_is_free
from services import conda
from services.apt import Package
from services.place import Place, user_for
from services.process import Process

# The script itself: the one on PATH insists on the package's own data folder and hides why a start fails.
SERVER = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")
AMQP, DISTRIBUTION, MANAGEMENT, EPMD = 30, 31, 32, 33
VERSION_4 = "4.2.5"
CONFIGURATION = """\
listeners.tcp.default = 127.0.0.1:{amqp}
management.tcp.ip = 127.0.0.1
management.tcp.port = {management}
disk_free_limit.absolute = 50MB
# The default of RabbitMQ 4. With version 3's 128 MiB, a test of an oversized message can run into its timeout.
max_message_size = 16777216
log.file.level = info
"""
# The distribution port listens on all addresses unless told; idle schedulers are not to spin on a small machine.
ERLANG = "-kernel inet_dist_use_interface {127,0,0,1} +sbwt none +sbwtdcpu none +sbwtdio none"


@dataclass(frozen=True, slots=True)
class RabbitMQ:
    place: Place
    name: str = "rabbitmq"
    needs: Sequence[Package] = (Package("rabbitmq-server"),)
    port_mapper = "epmd"
    ports_after = 0

    def settings(self) -> Mapping[str, str]:
        variable = f"PILLARBOX_TEST_{self.name.upper()}"
        return {
            variable: f"amqp://guest:guest@127.0.0.1:{self._port(AMQP)}/%2F",
            f"{variable}_MANAGEMENT": f"http://guest:guest@127.0.0.1:{self._port(MANAGEMENT)}",
        }

    def parts(self) -> Mapping[str, Process]:
        return {name: Process.at(self.place, name) for name in (self.port_mapper, self.name)}

    def fetch(self) -> None:
        """Nothing: the package is installed."""

    def programs(self) -> tuple[Path, str]:
        """The server's script, and the search path with its Erlang."""
        return SERVER, "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"

    def running(self) -> bool:
        return all(process.pid() is not None for process in self.parts().values())

    def start(self) -> None:
        parts, owner = self.parts(), user_for("rabbitmq")
        environment = self._environment(owner)
        if parts[self.port_mapper].pid() is None:
            parts[self.port_mapper].spawn(["epmd"], user=owner, env=environment)
            epmd_port = self._port(EPMD)
            parts[self.port_mapper].wait(lambda: not port_is_free(epmd_port), seconds=10)
        if parts[self.name].pid() is None:
            parts[self.name].spawn([self.programs()[0]], user=owner, env=environment)
        parts[self.name].wait(self._answers, seconds=180)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        parts = self.parts()
        parts[self.name].end(seconds=30)
        parts[self.port_mapper].end()

    def _port(self, offset: int) -> int:
        return self.place.port(offset + self.ports_after)

    def _environment(self, owner: str | None) -> dict[str, str]:
        """All that the node knows: nothing of the packaged configuration, nothing of ours."""
        home = self.place.path("data", self.name, owner=owner)
        configuration = home / "rabbitmq.conf"
        configuration.write_text(CONFIGURATION.format(amqp=self._port(AMQP), management=self._port(MANAGEMENT)))
        plugins = home / "enabled_plugins"
        plugins.write_text("[rabbitmq_management].\n")
        return {
            "HOME": str(home),  # where Erlang keeps its cookie
            "PATH": self.programs()[1],
            "LANG": "C.UTF-8",
            # Makes the script become the node, instead of waiting for it as a second process.
            "RUNNING_UNDER_SYSTEMD": "true",
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(self._port(EPMD)),
            "RABBITMQ_NODENAME": "pillarbox@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(self._port(AMQP)),
            "RABBITMQ_DIST_PORT": str(self._port(DISTRIBUTION)),
            "RABBITMQ_MNESIA_BASE": str(self.place.path("data", self.name, "mnesia", owner=owner)),
            "RABBITMQ_LOG_BASE": str(self.place.path("data", self.name, "log", owner=owner)),
            "RABBITMQ_CONFIG_FILE": str(configuration),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(plugins),
            "RABBITMQ_CONF_ENV_FILE": str(home / "no-such-file"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ERLANG,
        }

    def _answers(self) -> bool:
        parameters = pika.ConnectionParameters(
            "127.0.0.1",
            self._port(AMQP),
            socket_timeout=5,
            stack_timeout=5,
            blocked_connection_timeout=5,
        )
        try:
            pika.BlockingConnection(parameters).close()
        except (AMQPError, OSError):
            return False
        return self._management_answers()

    def _management_answers(self) -> bool:
        """The virtual host check; the older aliveness test leaves a queue behind."""
        url = f"http://127.0.0.1:{self._port(MANAGEMENT)}/api/health/checks/virtual-hosts"
        login = b64encode(b"guest:guest").decode()
        request = urllib.request.Request(url, headers={"Authorization": f"Basic {login}"})
        try:
            with urllib.request.urlopen(request, timeout=5) as response:
                return bool(response.status == 200)
        except (urllib.error.URLError, OSError):
            return False


@dataclass(frozen=True, slots=True)
class RabbitMQ4(RabbitMQ):
    """The current major version, which counts how often a message came back; beside the old one."""

    name: str = "rabbitmq4"
    port_mapper = "epmd4"
    ports_after = 5

    def fetch(self) -> None:
        """From conda-forge: a third of a gigabyte on disk, with an Erlang of its own."""
        conda.unpack(self.place, f"rabbitmq-server={VERSION_4}", self._folder.name)

    def programs(self) -> tuple[Path, str]:
        return (
            self._folder / "lib/rabbitmq/sbin/rabbitmq-server",
            f"{self._folder / 'bin'}:{RabbitMQ.programs(self)[1]}",
        )

    def _environment(self, owner: str | None) -> dict[str, str]:
        # Its Erlang remembers the folder that it was unpacked into, and that has another name since then.
        return RabbitMQ._environment(self, owner) | {"ERL_ROOTDIR": str(self._folder / "lib/erlang")}

    @property
    def _folder(self) -> Path:
        return self.place.cache / f"rabbitmq-{VERSION_4}"

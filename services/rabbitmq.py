"""Single RabbitMQ nodes with the management API: 3.10 from Debian 12, and 4 from conda-forge. The login is guest/guest.

Each has two processes: the node, and epmd, Erlang's port mapper. epmd is started first, on its own port, because the
node would otherwise start one that keeps running after the node has stopped.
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
from services.layout import Layout, user_for
from services.process import Process

# The wrapper on the PATH only accepts the package's own data folder, and hides the reason for a failed start.
SERVER = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")
AMQP = 30
DISTRIBUTION = 31
MANAGEMENT = 32
EPMD = 33
CONFIGURATION = """\
listeners.tcp.default = 127.0.0.1:{amqp}
management.tcp.ip = 127.0.0.1
management.tcp.port = {management}
disk_free_limit.absolute = 50MB
# The default of RabbitMQ 4. With version 3's 128 MiB, a test of an oversized message can run into its timeout.
max_message_size = 16777216
log.file.level = info
"""
# Bind the distribution port to the loopback interface, and stop idle schedulers from busy-waiting.
ERLANG = "-kernel inet_dist_use_interface {127,0,0,1} +sbwt none +sbwtdcpu none +sbwtdio none"


@dataclass(frozen=True, slots=True)
class RabbitMQ:
    layout: Layout
    name: str = "rabbitmq"
    needs: Sequence[Package] = (Package("rabbitmq-server"),)
    port_mapper = "epmd"
    port_shift = 0

    def settings(self) -> Mapping[str, str]:
        variable = f"PILLARBOX_TEST_{self.name.upper()}"
        return {
            variable: f"amqp://guest:guest@127.0.0.1:{self._port(AMQP)}/%2F",
            f"{variable}_MANAGEMENT": f"http://guest:guest@127.0.0.1:{self._port(MANAGEMENT)}",
        }

    def parts(self) -> Mapping[str, Process]:
        return {name: Process.at(self.layout, name) for name in (self.port_mapper, self.name)}

    def fetch(self) -> None:
        """Do nothing, because the package is installed."""

    def programs(self) -> tuple[Path, str]:
        """Return the server's script, and a PATH that contains its Erlang."""
        return SERVER, "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"

    def running(self) -> bool:
        return all(process.pid() is not None for process in self.parts().values())

    def start(self) -> None:
        parts = self.parts()
        owner = user_for("rabbitmq")
        environment = self.build_environment(owner)
        if parts[self.port_mapper].pid() is None:
            parts[self.port_mapper].spawn(["epmd"], user=owner, env=environment)
            epmd_port = self._port(EPMD)
            parts[self.port_mapper].wait(lambda: not port_is_free(epmd_port), seconds=10)

        if parts[self.name].pid() is None:
            parts[self.name].spawn([self.programs()[0]], user=owner, env=environment)
        parts[self.name].wait(self._is_ready, seconds=180)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        parts = self.parts()
        parts[self.name].end(seconds=30)
        parts[self.port_mapper].end()

    def _port(self, offset: int) -> int:
        return self.layout.port(offset + self.port_shift)

    def build_environment(self, owner: str | None) -> dict[str, str]:
        """Return the node's complete environment, which ignores the package's configuration."""
        home = self.layout.path("data", self.name, owner=owner)
        configuration = home / "rabbitmq.conf"
        configuration.write_text(CONFIGURATION.format(amqp=self._port(AMQP), management=self._port(MANAGEMENT)))
        plugins = home / "enabled_plugins"
        plugins.write_text("[rabbitmq_management, rabbitmq_consistent_hash_exchange].\n")

        return {
            "HOME": str(home),  # where Erlang keeps its cookie
            "PATH": self.programs()[1],
            "LANG": "C.UTF-8",
            # Makes the script exec the node instead of running it as a child.
            "RUNNING_UNDER_SYSTEMD": "true",
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(self._port(EPMD)),
            "RABBITMQ_NODENAME": "pillarbox@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(self._port(AMQP)),
            "RABBITMQ_DIST_PORT": str(self._port(DISTRIBUTION)),
            "RABBITMQ_MNESIA_BASE": str(self.layout.path("data", self.name, "mnesia", owner=owner)),
            "RABBITMQ_LOG_BASE": str(self.layout.path("data", self.name, "log", owner=owner)),
            "RABBITMQ_CONFIG_FILE": str(configuration),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(plugins),
            "RABBITMQ_CONF_ENV_FILE": str(home / "no-such-file"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ERLANG,
        }

    def _is_ready(self) -> bool:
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

        return self._management_is_ready()

    def _management_is_ready(self) -> bool:
        """Use the virtual host health check, because the older aliveness test leaves a queue behind."""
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
    """RabbitMQ 4, whose quorum queues have a default delivery limit."""

    name: str = "rabbitmq4"
    port_mapper = "epmd4"
    port_shift = 5
    version = "4.2.5"

    def fetch(self) -> None:
        """Download about 330 MB from conda-forge, including Erlang."""
        conda.unpack(self.layout, f"rabbitmq-server={self.version}", self._folder.name)

    def programs(self) -> tuple[Path, str]:
        return (
            self._folder / "lib/rabbitmq/sbin/rabbitmq-server",
            f"{self._folder / 'bin'}:{RabbitMQ.programs(self)[1]}",
        )

    def build_environment(self, owner: str | None) -> dict[str, str]:
        # Erlang has the path built in to which it was unpacked, but that folder has since been renamed.
        return RabbitMQ.build_environment(self, owner) | {"ERL_ROOTDIR": str(self._folder / "lib/erlang")}

    @property
    def _folder(self) -> Path:
        return self.layout.cache / f"rabbitmq-{self.version}"

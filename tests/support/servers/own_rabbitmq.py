"""Separate RabbitMQ nodes that a test may restart or upgrade without disturbing other tests."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from pillarbox_lab.ports import free_port
from services.layout import PORTS_IN_A_BLOCK, Layout
from services.rabbitmq import AMQP, MANAGEMENT, SERVER, RabbitMQ, RabbitMQ4
from tests.support.servers.certificates import Authority

TLS = 34
LISTENER = """\
listeners.ssl.1 = 127.0.0.1:{port}
ssl_options.cacertfile = {folder}/ca.pem
ssl_options.certfile = {folder}/server.pem
ssl_options.keyfile = {folder}/server.key
ssl_options.verify = verify_peer
ssl_options.fail_if_no_peer_cert = false
"""


@dataclass(frozen=True)
class OwnRabbitMQ(RabbitMQ):
    """The folder ``certificates`` has ``ca.pem``, and a .pem and a .key for ``server`` (localhost) and ``client``."""

    certificates: Path = Path()

    @property
    def url(self) -> str:
        """The URL without TLS."""
        return f"amqp://guest:guest@127.0.0.1:{self.layout.port(AMQP)}/"

    def tls(self, host: str = "localhost", **files: Path) -> str:
        """Return the URL with TLS, and with these files as options."""
        query = "&".join(f"{name}={path}" for name, path in files.items())
        return f"amqps://guest:guest@{host}:{self.layout.port(TLS)}/?{query}"

    @property
    def management(self) -> str:
        """The address of the management API; user and password are guest."""
        return f"http://127.0.0.1:{self.layout.port(MANAGEMENT)}"

    def restart(self) -> None:
        """Restart the node cleanly, as a package upgrade does."""
        self.parts()[self.name].end(seconds=30)
        self.start()

    def build_environment(self, owner: str | None) -> dict[str, str]:
        environment: Mapping[str, str] = super().build_environment(owner)
        with Path(environment["RABBITMQ_CONFIG_FILE"]).open("a") as file:
            file.write(LISTENER.format(port=self.layout.port(TLS), folder=self.certificates))
        return dict(environment)


@contextmanager
def own_rabbitmq() -> Iterator[OwnRabbitMQ]:
    """Start a temporary node, which takes 5 to 10 seconds. Raise FileNotFoundError if it is not installed."""
    if not SERVER.exists():
        raise FileNotFoundError(SERVER)
    with tempfile.TemporaryDirectory(prefix="pillarbox-rabbitmq-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        folder.chmod(0o755)
        authority = Authority(folder / "tls")
        authority.issue("server", "localhost")
        authority.issue("client", "relay.example")
        node = OwnRabbitMQ(Layout(folder, folder, folder, free_port(PORTS_IN_A_BLOCK)), certificates=folder / "tls")
        try:
            node.start()
            yield node
        finally:
            node.end()


class UpgradableRabbitMQ(RabbitMQ4):
    """The only minor version of RabbitMQ 3 whose data RabbitMQ 4 accepts."""

    version = "3.13.7"

    @property
    def url(self) -> str:
        return f"amqp://guest:guest@127.0.0.1:{self._port(AMQP)}/?management=http://127.0.0.1:{self._port(MANAGEMENT)}"

    def upgrade(self) -> None:
        """Start RabbitMQ 4 with this node's data and ports."""
        successor = RabbitMQ4(self.layout)
        successor.fetch()
        self.end()
        successor.start()


@contextmanager
def upgradable_rabbitmq() -> Iterator[UpgradableRabbitMQ]:
    """Start a temporary node. The first call downloads it from conda-forge."""
    with tempfile.TemporaryDirectory(prefix="pillarbox-rabbitmq-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        folder.chmod(0o755)
        node = UpgradableRabbitMQ(Layout(folder, folder, Layout.of_checkout().cache, free_port(PORTS_IN_A_BLOCK)))
        node.fetch()
        try:
            node.start()
            yield node
        finally:
            node.end()

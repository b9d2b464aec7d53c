"""A temporary RabbitMQ cluster of three local nodes, which a test may kill one by one."""

from __future__ import annotations

import json
import tempfile
import threading
import urllib.parse
import urllib.request
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pillarbox_lab.ports import free_port
from services.layout import PORTS_IN_A_BLOCK, Layout
from services.process import Process
from services.rabbitmq import AMQP, EPMD, MANAGEMENT, SERVER, RabbitMQ, RabbitMQ4

PARTITION_HANDLING = "cluster_partition_handling = pause_minority\n"
PEER_DISCOVERY = """\
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = pillarbox1@localhost
cluster_formation.classic_config.nodes.2 = pillarbox2@localhost
cluster_formation.classic_config.nodes.3 = pillarbox3@localhost
"""
NUMBERS = (1, 2, 3)


@dataclass(frozen=True)
class Node(RabbitMQ):
    """A cluster node. All nodes share the first node's Erlang cookie and port mapper."""

    number: int = 1
    epmd_port: int = 0
    extra_configuration: str = ""

    @property
    def process(self) -> Process:
        return self.parts()[self.name]

    @property
    def host(self) -> str:
        return f"127.0.0.1:{self.layout.port(AMQP)}"

    @property
    def management(self) -> str:
        return f"http://127.0.0.1:{self.layout.port(MANAGEMENT)}"

    def ask(self, path: str) -> Any:
        """Send a GET request to the node's management API."""
        login = b64encode(b"guest:guest").decode()
        request = urllib.request.Request(f"{self.management}/api/{path}", headers={"Authorization": f"Basic {login}"})
        with urllib.request.urlopen(request, timeout=10) as response:
            return json.load(response)

    def build_environment(self, owner: str | None) -> dict[str, str]:
        environment: Mapping[str, str] = super().build_environment(owner)

        # The first node starts alone. RabbitMQ 4 would spend almost two minutes looking for the others.
        peer_discovery = PEER_DISCOVERY if self.number > 1 else ""
        with Path(environment["RABBITMQ_CONFIG_FILE"]).open("a") as file:
            file.write(PARTITION_HANDLING + peer_discovery + self.extra_configuration)
        return {
            **environment,
            "HOME": str(self.layout.path("data", "home", owner=owner)),
            "RABBITMQ_NODENAME": f"pillarbox{self.number}@localhost",
            "ERL_EPMD_PORT": str(self.epmd_port),
        }


class Node4(Node, RabbitMQ4):
    """A node of RabbitMQ 4. Unlike version 3, it can bind a queue while another node is frozen."""

    port_shift = 0


@dataclass(frozen=True)
class Cluster:
    """The three nodes. ``url`` lists all of them."""

    nodes: tuple[Node, Node, Node]

    @property
    def url(self) -> str:
        return f"amqp://guest:guest@{','.join(node.host for node in self.nodes)}/"

    def leader_of(self, queue: str, *, asked: Node | None = None) -> Node:
        """Return the leader of a quorum queue according to the node ``asked``, by default the first node."""
        details = (asked or self.nodes[0]).ask(f"queues/%2F/{urllib.parse.quote(queue)}")
        return next(node for node in self.nodes if details["leader"] == f"pillarbox{node.number}@localhost")

    def online(self, queue: str) -> int:
        """Return how many of the queue's members are online, according to the first running node."""
        for node in self.nodes:
            if node.process.pid() is not None:
                return len(node.ask(f"queues/%2F/{urllib.parse.quote(queue)}")["online"])
        return 0

    def others(self, node: Node) -> list[Node]:
        return [other for other in self.nodes if other is not node]


@contextmanager
def rabbitmq_cluster(extra_configuration: str = "", node_class: type[Node] = Node) -> Iterator[Cluster]:
    """Start the cluster, which takes 15 to 30 seconds. Raise FileNotFoundError if RabbitMQ is not installed."""
    if not SERVER.exists():
        raise FileNotFoundError(SERVER)
    with tempfile.TemporaryDirectory(prefix="pillarbox-cluster-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        folder.chmod(0o755)
        first = free_port(PORTS_IN_A_BLOCK * len(NUMBERS))
        cache = Layout.of_checkout().cache
        places = [Layout(folder, folder, cache, first + (number - 1) * PORTS_IN_A_BLOCK) for number in NUMBERS]
        nodes = [
            node_class(
                layout,
                f"rabbitmq{number}",
                number=number,
                epmd_port=first + EPMD,
                extra_configuration=extra_configuration,
            )
            for number, layout in zip(NUMBERS, places, strict=True)
        ]
        nodes[0].fetch()
        try:
            nodes[0].start()
            together([nodes[1], nodes[2]])
            nodes[0].process.wait(lambda: sum(member["running"] for member in nodes[0].ask("nodes")) == 3, seconds=60)
            yield Cluster((nodes[0], nodes[1], nodes[2]))
        finally:
            for node in reversed(nodes):
                node.process.kill()
            nodes[0].end()


def together(nodes: list[Node]) -> None:
    """Start nodes in parallel. After the cluster lost its majority, each node waits for the others' tables."""
    failures: list[Exception] = []

    def start(node: Node) -> None:
        try:
            node.start()
        except Exception as error:  # noqa: BLE001 - raised below, in the caller's thread
            failures.append(error)

    threads = [threading.Thread(target=start, args=(node,)) for node in nodes]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]

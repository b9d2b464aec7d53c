"""A temporary Kafka cluster whose brokers the lab may freeze and kill.

It has three brokers and a separate controller, so killing a broker does not affect the controller quorum. All nodes
listen on 127.0.0.1 and keep their data in one temporary folder.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from subprocess import DEVNULL, STDOUT, Popen, run
from typing import Final

import psutil

from pillarbox_lab.errors import LabError
from pillarbox_lab.kafka.topics import wait_for
from pillarbox_lab.kafka_launcher import KafkaNode, broker_settings, controller_settings, registered_brokers
from pillarbox_lab.ports import free_port

BROKER_IDS: Final = (1, 2, 3)
_CONTROLLER_ID: Final = 0
_START_TIMEOUT: Final = 120.0  # seconds; on an idle machine, the cluster starts in about 8 s
_SETTINGS: Final[Mapping[str, object]] = {
    "offsets.topic.num.partitions": 1,
    # The controller declares a broker dead after 6 s without a heartbeat (the default is 9 s). A frozen follower
    # stays in the in-sync replica set for those 6 s, because the leader itself removes a follower only after 30 s.
    "broker.session.timeout.ms": 6_000,
    "broker.heartbeat.interval.ms": 500,
    "replica.lag.time.max.ms": 30_000,
    "replica.fetch.wait.max.ms": 200,
}


class Cluster:
    """The processes of the cluster. Brokers are identified by their node IDs.

    Attributes:
        bootstrap: The addresses of all brokers, separated by commas.
        via: A `proxy=broker` pair of addresses for each broker, as in `--kafka-address-map`. The lab can start a
            proxy on the first address to inject network faults.
    """

    def __init__(self, java: tuple[str, ...], jars: Path, folder: Path) -> None:
        self._addresses = {node: _free_address() for node in (_CONTROLLER_ID, *BROKER_IDS)}
        proxy_routes = {node: (_free_address(), _free_address()) for node in BROKER_IDS}
        controller = self._addresses[_CONTROLLER_ID]
        role_settings = {_CONTROLLER_ID: controller_settings(controller)}
        for node, (proxy, behind) in proxy_routes.items():
            role_settings[node] = broker_settings(
                self.address(node), controller=controller, proxy=proxy, behind_proxy=behind
            )

        self._nodes = {
            node: KafkaNode(node, jars, folder / str(node), {**_SETTINGS, **settings}, java=java)
            for node, settings in role_settings.items()
        }
        self._running: dict[int, Popen[bytes]] = {}
        self.bootstrap = ",".join(map(self.address, BROKER_IDS))
        self.via = ",".join(f"{proxy}={behind}" for proxy, behind in proxy_routes.values())

    def address(self, node: int) -> str:
        return self._addresses[node]

    def format(self) -> None:
        """Create the data folder of each node."""
        controller = self._nodes[_CONTROLLER_ID]
        with self._log_path(_CONTROLLER_ID).open("ab") as log:
            command = controller.format_command()
            result = run(command, stdin=DEVNULL, stdout=log, stderr=STDOUT, timeout=_START_TIMEOUT, check=False)
        if result.returncode != 0:
            raise LabError(f"Kafka's storage tool failed: {self._log_tail(_CONTROLLER_ID)}")
        for node in BROKER_IDS:
            self._nodes[node].copy_format_from(controller)

    def start(self, *nodes: int) -> None:
        """Start brokers and wait until they are registered.

        A killed broker can register again only after its old session has expired, so a restart takes longer.
        """
        for node in nodes:
            self._spawn(node)
        goal = f"brokers {', '.join(map(str, nodes))} are up"
        wait_for(lambda: all(set(nodes) <= self._brokers_known_to(node) for node in nodes), goal, _START_TIMEOUT)

    def start_all(self) -> None:
        """Start the controller and all brokers."""
        self._spawn(_CONTROLLER_ID)
        self.start(*BROKER_IDS)

    def kill(self, node: int) -> None:
        """Send SIGKILL to a node and wait until it has exited."""
        self._running[node].kill()
        self._running.pop(node).wait(10)

    def freeze(self, *nodes: int) -> None:
        """Send SIGSTOP to nodes. Their connections stay open."""
        for node in nodes:
            psutil.Process(self._running[node].pid).suspend()

    def thaw(self, *nodes: int) -> None:
        """Send SIGCONT to nodes."""
        for node in nodes:
            psutil.Process(self._running[node].pid).resume()

    def kill_all(self) -> None:
        for node in list(self._running):
            self.kill(node)

    def _spawn(self, node: int) -> None:
        with self._log_path(node).open("ab") as log:
            self._running[node] = Popen(self._nodes[node].start_command(), stdin=DEVNULL, stdout=log, stderr=STDOUT)

    def _brokers_known_to(self, node: int) -> set[int]:
        if self._running[node].poll() is not None:
            raise LabError(f"The lab's Kafka broker {node} has exited: {self._log_tail(node)}")
        return registered_brokers(self.address(node))

    def _log_path(self, node: int) -> Path:
        return self._nodes[node].data.with_suffix(".log")

    def _log_tail(self, node: int) -> str:
        return self._log_path(node).read_text(errors="replace")[-1_000:]


@contextmanager
def private_cluster(home: Path) -> Iterator[Cluster]:
    """Start a temporary cluster, which takes about 8 seconds, and delete it on exit.

    Args:
        home: An unpacked Kafka distribution, or a folder with its jars.

    Raises:
        LabError: Kafka or Java (from ``JAVA_HOME`` or ``PATH``) is missing, or a broker does not start (PB-100).
    """
    jars = _find_jars(home)
    java = _java_command()
    folder = Path(tempfile.mkdtemp(prefix="pillarbox_lab_kafka_"))
    try:
        cluster = Cluster(java, jars, folder)
        try:
            cluster.format()
            cluster.start_all()
            yield cluster
        finally:
            cluster.kill_all()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _find_jars(home: Path) -> Path:
    for folder in (home / "libs", home):
        if any(folder.glob("kafka_*.jar")):
            return folder.resolve()
    raise LabError(
        f"{home} has no Kafka: neither libs/kafka_*.jar nor kafka_*.jar.",
        fix="Set --kafka-home to the folder of an unpacked Kafka distribution (4.0 or later).",
    )


def _java_command() -> tuple[str, ...]:
    in_java_home = Path(os.environ.get("JAVA_HOME", "/nowhere")) / "bin" / "java"
    java = str(in_java_home) if in_java_home.is_file() else shutil.which("java")
    if java is None:
        raise LabError("Java is needed to run Kafka, but was not found.", fix="Install a JDK or JRE, 17 or later.")
    # setpriv makes the kernel kill the brokers if the lab itself is killed.
    setpriv = shutil.which("setpriv")
    return (setpriv, "--pdeathsig", "KILL", java) if setpriv else (java,)


def _free_address() -> str:
    return f"127.0.0.1:{free_port()}"

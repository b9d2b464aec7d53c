"""Apache RocketMQ 5.5, for the lab's transactional (half) messages. It runs in one JVM, and starts only on request."""

import json
import shutil
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pillarbox_lab.kafka_launcher import JVM_OPTIONS
from services import apt, maven
from services.apt import Package
from services.layout import Layout, user_for
from services.process import Process

VERSION = "5.5.0"
LIBRARIES = [f"org.apache.rocketmq:rocketmq-{part}:{VERSION}" for part in ("proxy", "namesrv")]
NAME_SERVER = 0
BROKER = 3  # the broker also takes the ports 2 below and 1 above its own
GRPC = 5
OPENED = ["java.net", "java.nio", "sun.nio.ch", "jdk.internal.ref"]
SETTINGS = {
    "brokerName": "pillarbox",
    "brokerIP1": "127.0.0.1",
    "autoCreateTopicEnable": "false",
    "mappedFileSizeCommitLog": 64 << 20,
    "mappedFileSizeConsumeQueue": 300_000,
    "maxHashSlotNum": 10_000,
    "maxIndexNum": 200_000,
    "maxMessageSize": 1 << 20,
    # On a busy machine, let a send wait instead of refusing it after 0.2 s in the queue.
    "brokerFastFailureEnable": "false",
    "osPageCacheBusyTimeOutMills": 30_000,
    # Check an undecided half message 15 times, as by default, but every 2 s instead of every 30 s.
    "transactionCheckInterval": 2000,
    "transactionTimeOut": 3000,
    # How often decisions are persisted. If this exceeds the check interval, messages are delivered repeatedly.
    "transactionOpBatchInterval": 500,
}


@dataclass(frozen=True, slots=True)
class RocketMQ:
    layout: Layout
    name: str = "rocketmq"
    needs: Sequence[Package] = (apt.JAVA, apt.MAVEN)

    def settings(self) -> Mapping[str, str]:
        return {"PILLARBOX_TEST_ROCKETMQ": f"rocketmq://{self._address(GRPC)}?broker={self._address(BROKER)}"}

    def parts(self) -> Mapping[str, Process]:
        return {self.name: Process.at(self.layout, self.name)}

    def fetch(self) -> None:
        self._jars()

    def running(self) -> bool:
        return self.parts()[self.name].pid() is not None

    def start(self) -> None:
        process = self.parts()[self.name]
        if process.pid() is None:
            process.spawn(self._java(self._home()), user=user_for("nobody"))
        # The proxy listens last, once the broker has recovered its store and registered.
        process.wait(lambda: _listens(self.layout.port(GRPC)), seconds=300)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        self.parts()[self.name].end()

    def _jars(self) -> Path:
        return maven.jars(self.layout, f"rocketmq-{VERSION}", *LIBRARIES)

    def _address(self, offset: int) -> str:
        return f"127.0.0.1:{self.layout.port(offset)}"

    def _java(self, home: Path) -> list[str | Path]:
        opens = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPENED]
        properties = ["-Djava.net.preferIPv4Stack=true", f"-Duser.home={home}", f"-Drocketmq.home.dir={home}"]
        return [
            "java",
            "-Xmx512m",
            *JVM_OPTIONS,
            *opens,
            *properties,
            "-cp",
            f"{self._jars()}/*",
            home / "RocketMQ.java",
            home,
        ]

    def _home(self) -> Path:
        """Write the configuration files, and return the folder that holds them, the logs and the data."""
        home = self.layout.path("data", self.name, owner=user_for("nobody"))
        port = self.layout.port
        shared = {"namesrvAddr": self._address(NAME_SERVER), "bindAddress": "127.0.0.1"}
        for name, settings in (
            ("namesrv", {"listenPort": port(NAME_SERVER)}),
            ("broker", {"listenPort": port(BROKER), **SETTINGS}),
        ):
            (home / f"{name}.conf").write_text(
                "".join(f"{key}={value}\n" for key, value in (shared | settings).items())
            )

        proxy = {
            "rocketMQClusterName": "DefaultCluster",
            "proxyMode": "CLUSTER",
            "transactionHeartbeatPeriodSecond": 1,  # how soon the broker learns which producer serves a new topic
            "namesrvAddr": self._address(NAME_SERVER),
            "grpcServerPort": port(GRPC),
            "useEndpointPortFromRequest": True,  # a client that came through the lab's fault proxy stays behind it
        }
        (home / "proxy.json").write_text(json.dumps(proxy))
        shutil.copy(Path(__file__).with_name("RocketMQ.java"), home)
        return home


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(2)
        return probe.connect_ex(("127.0.0.1", port)) == 0

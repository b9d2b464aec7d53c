"""Apache RocketMQ 5.5, for the lab's half messages: name server, broker and proxy in one JVM. Started only by name."""

import json
import shutil
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pillarbox_lab.kafka_launcher import JVM_OPTIONS
from services import apt, maven
from services.apt import Package
from services.place import Place, user_for
from services.process import Process

VERSION = "5.5.0"
LIBRARIES = [f"org.apache.rocketmq:rocketmq-{part}:{VERSION}" for part in ("proxy", "namesrv")]
NAME_SERVER, BROKER, GRPC = 0, 3, 5  # the broker also takes the ports 2 below and 1 above its own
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
    # On a busy machine a send is to wait, and not be refused after 0.2 s in a queue.
    "brokerFastFailureEnable": "false",
    "osPageCacheBusyTimeOutMills": 30_000,
    # A half message is asked about 15 times, as by default, but every 2 s instead of every 30 s.
    "transactionCheckInterval": 2000,
    "transactionTimeOut": 3000,
    # How often "this one is decided" is written down. Above the check interval, it is delivered again and again.
    "transactionOpBatchInterval": 500,
}


@dataclass(frozen=True, slots=True)
class RocketMQ:
    place: Place
    name: str = "rocketmq"
    needs: Sequence[Package] = (apt.JAVA, apt.MAVEN)

    def settings(self) -> Mapping[str, str]:
        return {"PILLARBOX_TEST_ROCKETMQ": f"rocketmq://{self._at(GRPC)}?broker={self._at(BROKER)}"}

    def parts(self) -> Mapping[str, Process]:
        return {self.name: Process.at(self.place, self.name)}

    def fetch(self) -> None:
        self._jars()

    def running(self) -> bool:
        return self.parts()[self.name].pid() is not None

    def start(self) -> None:
        process = self.parts()[self.name]
        if process.pid() is None:
            process.spawn(self._java(self._home()), user=user_for("nobody"))
        # The proxy listens last, once the broker has recovered its store and registered.
        process.wait(lambda: _listens(self.place.port(GRPC)), seconds=300)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        self.parts()[self.name].end()

    def _jars(self) -> Path:
        return maven.jars(self.place, f"rocketmq-{VERSION}", *LIBRARIES)

    def _at(self, offset: int) -> str:
        return f"127.0.0.1:{self.place.port(offset)}"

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
        """The folder of its settings, logs and store."""
        home, port = self.place.path("data", self.name, owner=user_for("nobody")), self.place.port
        shared = {"namesrvAddr": self._at(NAME_SERVER), "bindAddress": "127.0.0.1"}
        for name, own in (
            ("namesrv", {"listenPort": port(NAME_SERVER)}),
            ("broker", {"listenPort": port(BROKER), **SETTINGS}),
        ):
            (home / f"{name}.conf").write_text("".join(f"{key}={value}\n" for key, value in (shared | own).items()))
        proxy = {
            "rocketMQClusterName": "DefaultCluster",
            "proxyMode": "CLUSTER",
            "transactionHeartbeatPeriodSecond": 1,  # how soon the broker knows whom to ask about a new topic
            "namesrvAddr": self._at(NAME_SERVER),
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

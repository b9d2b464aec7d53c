"""ElasticMQ, a server with the API of Amazon SQS. It enforces SQS's limits, and keeps its messages in memory."""

import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pillarbox_lab.kafka_launcher import JVM_OPTIONS
from services import apt, maven
from services.apt import Package
from services.layout import Layout
from services.process import Process

VERSION = "1.7.1"
PORT = 28
CONFIGURATION = """\
include classpath("application.conf")
node-address {{ host = "127.0.0.1", port = {port} }}
rest-sqs {{ bind-hostname = "127.0.0.1", bind-port = {port}, sqs-limits = strict }}
rest-stats.enabled = false
"""


@dataclass(frozen=True, slots=True)
class ElasticMQ:
    layout: Layout
    name: str = "sqs"
    needs: Sequence[Package] = (apt.JAVA, apt.MAVEN)

    @property
    def url(self) -> str:
        return f"sqs://us-east-1?endpoint=http://127.0.0.1:{self.layout.port(PORT)}"

    def settings(self) -> Mapping[str, str]:
        return {"PILLARBOX_TEST_SQS": self.url}

    def parts(self) -> Mapping[str, Process]:
        return {self.name: Process.at(self.layout, self.name)}

    def fetch(self) -> None:
        self._jars()

    def running(self) -> bool:
        return self.parts()[self.name].pid() is not None

    def start(self) -> None:
        process = self.parts()[self.name]
        port = self.layout.port(PORT)
        if process.pid() is None:
            path = self.layout.path("data", self.name) / "elasticmq.conf"
            path.write_text(CONFIGURATION.format(port=port))
            options = ["-Xmx384m", *JVM_OPTIONS, f"-Dconfig.file={path}", "-cp", f"{self._jars()}/*"]
            process.spawn(["java", *options, "org.elasticmq.server.Main"])
        process.wait(lambda: listens(port), seconds=180)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        self.parts()[self.name].end()

    def _jars(self) -> Path:
        return maven.jars(self.layout, f"elasticmq-{VERSION}", f"org.elasticmq:elasticmq-server_2.13:{VERSION}")


def listens(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(2)
        return probe.connect_ex(("127.0.0.1", port)) == 0

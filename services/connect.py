"""A Kafka Connect worker with Debezium and Pillarbox's transform. It starts only on request.

The worker is one version behind the brokers: Debezium 3.6 uses a class that kafka-clients 4.4.0 has moved.
"""

import hashlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pillarbox.ops.debezium import connect
from pillarbox_lab.connect_worker import LocalWorker
from services import apt, maven
from services.apt import Package
from services.cache import kept
from services.kafka import Kafka
from services.layout import Layout, user_for
from services.process import Process

VERSIONS = {"connect": "4.3.1", "debezium": "3.6.1.Final"}
WORKER = [f"org.apache.kafka:connect-runtime:{VERSIONS['connect']}", "org.slf4j:slf4j-simple:1.7.36"]
DEBEZIUM = [
    f"io.debezium:debezium-connector-{database}:{VERSIONS['debezium']}" for database in ("mysql", "postgres", "mariadb")
]
VARIABLE = "PILLARBOX_TEST_CONNECT"
PORT = 58
# Benchmarks measure this JVM, so unlike the brokers it gets the optimizing compiler and a heap for a large queue.
JVM = ["-Xms2g", "-Xmx2g", "-XX:+UseParallelGC", "-Dorg.slf4j.simpleLogger.showDateTime=true"]
PROPERTIES = {"offset.flush.interval.ms": 2000}  # tests wait for the flush, whose default interval is a minute


@dataclass(frozen=True, slots=True)
class Connect:
    """`kafka` is the brokers' URL. It defaults to the one in the environment, or else to this checkout's cluster."""

    layout: Layout
    kafka: str = ""
    name: str = "connect"
    needs: Sequence[Package] = (apt.JDK, apt.MAVEN)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.layout.port(PORT)}"

    @property
    def process(self) -> Process:
        return Process.at(self.layout, self.name)

    def settings(self) -> Mapping[str, str]:
        return {VARIABLE: self.url, f"{VARIABLE}_HOME": str(self._home())}

    def parts(self) -> Mapping[str, Process]:
        return {self.name: self.process}

    def fetch(self) -> None:
        self.home()

    def running(self) -> bool:
        return self.process.pid() is not None

    def start(self) -> None:
        kafka = self.kafka or {**Kafka(self.layout).settings(), **os.environ}["PILLARBOX_TEST_KAFKA"]
        port = self.layout.port(PORT)
        worker = LocalWorker(self.home(), kafka.removeprefix("kafka://"), f"connect{port}", port)
        if not self.running():
            command = worker.command(self.layout.path("data") / "connect.properties", JVM, PROPERTIES)
            self.process.spawn(command, user=user_for("nobody"))
        self.process.wait(connect.ConnectClient(self.url).is_ready, seconds=180)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        self.process.end()

    def home(self) -> Path:
        """Return a folder with `libs` and `plugins`, as `pillarbox lab run --debezium` expects it."""

        def make(new: Path) -> None:
            (new / "libs").symlink_to(maven.jars(self.layout, f"connect-{VERSIONS['connect']}", *WORKER))
            connect.build_plugin(new / "libs", new / "plugins")
            debezium = maven.jars(self.layout, f"debezium-connectors-{VERSIONS['debezium']}", *DEBEZIUM)
            (new / "plugins" / "debezium").symlink_to(debezium)

        return kept(self._home(), make)

    def _home(self) -> Path:
        digest = hashlib.sha256(connect.PLUGIN_SOURCE.read_bytes() + repr(VERSIONS).encode()).hexdigest()[:12]
        return self.layout.cache / f"connect-home-{digest}"

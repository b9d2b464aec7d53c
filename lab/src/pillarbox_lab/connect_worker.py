"""A Kafka Connect worker on 127.0.0.1, for the lab and for tests. Production has workers of its own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class LocalWorker:
    """``home`` has Kafka's jars in ``libs`` and Debezium in ``plugins``. Its own topics are named after ``group``."""

    home: Path
    bootstrap: str
    group: str
    port: int

    @property
    def url(self) -> str:
        """Of its REST interface."""
        return f"http://127.0.0.1:{self.port}"

    def command(self, file: Path, jvm: Sequence[str], more: Mapping[str, object]) -> list[str]:
        """Write its properties, and ``more`` of them, to ``file``; returns the command line that starts it."""
        properties = {
            "bootstrap.servers": self.bootstrap,
            "group.id": self.group,
            "listeners": self.url,
            "plugin.path": self.home / "plugins",
            "plugin.discovery": "service_load",
            "key.converter": "org.apache.kafka.connect.json.JsonConverter",
            "value.converter": "org.apache.kafka.connect.json.JsonConverter",
            "offset.storage.partitions": 1,
            "status.storage.partitions": 1,
            "scheduled.rebalance.max.delay.ms": 0,  # by default a dead worker's task waits five minutes for it
        }
        for kind in ("config", "offset", "status"):
            properties |= {f"{kind}.storage.topic": f"{self.group}.{kind}", f"{kind}.storage.replication.factor": -1}
        file.write_text("".join(f"{name}={value}\n" for name, value in {**properties, **more}.items()))
        return [
            "java",
            *jvm,
            "-cp",
            f"{self.home}/libs/*",
            "org.apache.kafka.connect.cli.ConnectDistributed",
            str(file),
        ]

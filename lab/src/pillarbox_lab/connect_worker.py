"""Builds the command that starts a Kafka Connect worker on 127.0.0.1. It is for the lab and tests only."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class LocalWorker:
    """The configuration of a local Kafka Connect worker.

    Attributes:
        home: A directory with Kafka's JAR files in ``libs`` and Debezium in ``plugins``.
        bootstrap: Kafka's bootstrap servers.
        group: The worker's group ID, which is also the prefix of its internal topics.
        port: The port of its REST API.
    """

    home: Path
    bootstrap: str
    group: str
    port: int

    @property
    def url(self) -> str:
        """The URL of the worker's REST API."""
        return f"http://127.0.0.1:{self.port}"

    def command(self, file: Path, jvm_options: Sequence[str], overrides: Mapping[str, object]) -> list[str]:
        """Write the properties and ``overrides`` to ``file``, then return the command that starts the worker."""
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
            # By default, Connect waits 5 minutes before it reassigns the tasks of a crashed worker.
            "scheduled.rebalance.max.delay.ms": 0,
        }
        # A replication factor of -1 selects the broker's default.
        for kind in ("config", "offset", "status"):
            properties |= {f"{kind}.storage.topic": f"{self.group}.{kind}", f"{kind}.storage.replication.factor": -1}
        file.write_text("".join(f"{name}={value}\n" for name, value in {**properties, **overrides}.items()))
        return [
            "java",
            *jvm_options,
            "-cp",
            f"{self.home}/libs/*",
            "org.apache.kafka.connect.cli.ConnectDistributed",
            str(file),
        ]

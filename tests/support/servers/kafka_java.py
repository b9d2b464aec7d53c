"""Run Kafka's Java command-line tools, in the same version as the brokers."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping
from pathlib import Path

from pillarbox_lab.kafka_launcher import JVM_OPTIONS
from services.cache import kept
from services.kafka import kafka_jars
from services.layout import Layout
from services.maven import jar

TOOLS = "org.apache.kafka:kafka-tools:4.4.0"
TOOLS_SHA256 = "4eb9a7fbfd63badfd8d1a677aa2d54b47b2b2d442ff7d68fd223972afea1954c"
SEPARATOR = "\x1f"
"""Separates key and body on the tool's standard input. Neither may contain it or a newline."""


def java_produce(servers: str, topic: str, bodies_by_key: Mapping[str, str]) -> None:
    """Send one record per key with the Java client's default partitioner, and wait for the acknowledgements."""
    options = ["--bootstrap-server", servers, "--topic", topic]
    reader = ["--reader-property", "parse.key=true", "--reader-property", f"key.separator={SEPARATOR}"]
    lines = "".join(f"{key}{SEPARATOR}{body}\n" for key, body in bodies_by_key.items())
    _run("ConsoleProducer", *options, *reader, text=lines)


def java_quota(servers: str, client_id: str, bytes_per_second: int) -> None:
    """Set a client's produce quota. The Python client has no API for this."""
    client = ["--entity-type", "clients", "--entity-name", client_id]
    quota = f"producer_byte_rate={bytes_per_second}"
    _run("ConfigCommand", "--bootstrap-server", servers, "--alter", *client, "--add-config", quota)


def _run(tool: str, *arguments: str, text: str = "") -> None:
    layout = Layout.of_checkout()
    tools = kept(layout.cache / "kafka-tools-alone-4.4.0", lambda new: _fetch(layout, new))
    classpath = f"{tools}/*:{kafka_jars(layout)}/*"
    subprocess.run(
        ["java", "-Xmx128m", *JVM_OPTIONS, "-cp", classpath, f"org.apache.kafka.tools.{tool}", *arguments],
        input=text.encode(),
        capture_output=True,
        check=True,
        timeout=90,
    )


def _fetch(layout: Layout, folder: Path) -> None:
    jar(layout, TOOLS, TOOLS_SHA256, folder)

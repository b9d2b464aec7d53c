"""Kafka's own tools in Java, of the same release as the brokers."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping
from pathlib import Path

from pillarbox_lab.kafka_launcher import JVM_OPTIONS
from services.cache import kept
from services.kafka import kafka_jars
from services.maven import jar
from services.place import Place

TOOLS = "org.apache.kafka:kafka-tools:4.4.0"
TOOLS_SHA256 = "4eb9a7fbfd63badfd8d1a677aa2d54b47b2b2d442ff7d68fd223972afea1954c"
SEPARATOR = "\x1f"
"""Between key and body on the tool's standard input; neither may hold it, nor a line's end."""


def java_produce(servers: str, topic: str, bodies_by_key: Mapping[str, str]) -> None:
    """Send a record for each key by the Java client with its default partitioner; returns when all are answered."""
    options = ["--bootstrap-server", servers, "--topic", topic]
    reader = ["--reader-property", "parse.key=true", "--reader-property", f"key.separator={SEPARATOR}"]
    lines = "".join(f"{key}{SEPARATOR}{body}\n" for key, body in bodies_by_key.items())
    _run("ConsoleProducer", *options, *reader, text=lines)


def java_quota(servers: str, client_id: str, bytes_per_second: int) -> None:
    """Let the cluster take no more than this from a client; the Python client has no call for it."""
    client = ["--entity-type", "clients", "--entity-name", client_id]
    quota = f"producer_byte_rate={bytes_per_second}"
    _run("ConfigCommand", "--bootstrap-server", servers, "--alter", *client, "--add-config", quota)


def _run(tool: str, *arguments: str, text: str = "") -> None:
    place = Place.of_checkout()
    tools = kept(place.cache / "kafka-tools-alone-4.4.0", lambda new: _fetch(place, new))
    classpath = f"{tools}/*:{kafka_jars(place)}/*"
    subprocess.run(
        ["java", "-Xmx128m", *JVM_OPTIONS, "-cp", classpath, f"org.apache.kafka.tools.{tool}", *arguments],
        input=text.encode(),
        capture_output=True,
        check=True,
        timeout=90,
    )


def _fetch(place: Place, folder: Path) -> None:
    jar(place, TOOLS, TOOLS_SHA256, folder)

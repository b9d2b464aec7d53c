"""Test streams on a NATS server, and a separate server that a test may kill, freeze and restart."""

from __future__ import annotations

import json
import signal
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.brokers.nats.connection import Connection, connect
from pillarbox.brokers.nats.headers import unescape_headers
from pillarbox.brokers.nats.url import parse_nats_url
from pillarbox_lab.conformance.publisher_harness import Arrived
from pillarbox_lab.ports import free_port
from services.access import unique
from services.layout import PORTS_IN_A_BLOCK, Layout
from services.nats import PORT, Nats, answers, program


class Streams:
    """Creates and reads streams, and deletes them when it is closed."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._parsed = parse_nats_url(url)
        self._loop = LoopThread("tests-nats")
        self._connection: Connection | None = None
        self._created: list[str] = []

    def api(self, subject: str, request: object = None) -> dict[str, Any]:
        """Send a JetStream API request and return the response, which may contain an ``error``."""
        if self._connection is None or self._connection.ended.is_set():
            self._connection = self._loop.run(connect(self._parsed, "tests", first=0, seconds=10), 20)
        return self._loop.run(_request(self._connection, subject, request), 20)

    def make(self, *subjects: str, name: str | None = None, **config: Any) -> str:
        """Create a stream and return its name. ``{}`` in a subject is replaced by the name, the default subject."""
        name = name or unique("t")
        stream_subjects = [subject.format(name) for subject in subjects or ("{}",)]
        defaults = {"name": name, "subjects": stream_subjects, "storage": "file", "num_replicas": 1}
        response = self.api(f"STREAM.CREATE.{name}", {**defaults, **config})
        assert "error" not in response, response
        self._created.append(name)
        return name

    def delete(self, name: str) -> None:
        """Delete a stream."""
        self.api(f"STREAM.DELETE.{name}")

    def last(self, name: str) -> int:
        """Return the sequence number of the last message, or 0 if there has never been one."""
        return int(self.api(f"STREAM.INFO.{name}")["state"]["last_seq"])

    def count(self, name: str) -> int:
        """Return the number of messages in a stream."""
        return int(self.api(f"STREAM.INFO.{name}")["state"]["messages"])

    def messages(self, stream: str, subject: str | None = None) -> list[Arrived]:
        """Return the messages of a stream, or of one of its subjects, in order."""
        self.api("INFO")
        assert self._connection is not None
        return self._loop.run(_read_all(self._connection, stream, subject), 60)

    def publish(self, subject: str, body: bytes, headers: dict[str, str] | None = None) -> None:
        """Publish a raw message, as another producer would."""

        async def send(connection: Connection) -> bytes:
            return bytes((await connection.request(subject, body, timeout=10, headers=headers)).data)

        self.api("INFO")
        assert self._connection is not None
        assert "seq" in json.loads(self._loop.run(send(self._connection), 20))

    def close(self) -> None:
        """Delete the streams."""
        for name in self._created:
            self.delete(name)
        self._loop.stop(self._connection.shut_down() if self._connection else None)


async def _request(connection: Connection, subject: str, request: object) -> dict[str, Any]:
    body = b"" if request is None else json.dumps(request).encode()
    return dict(json.loads((await connection.request(f"$JS.API.{subject}", body, timeout=10)).data))


async def _read_all(connection: Connection, stream: str, subject: str | None) -> list[Arrived]:
    """Read a stream through an ephemeral consumer, without acknowledging anything."""
    config = {"ack_policy": "none", "deliver_policy": "all", "mem_storage": True, "inactive_threshold": 5_000_000_000}
    if subject is not None:
        config["filter_subject"] = subject
    response = await _request(connection, f"CONSUMER.CREATE.{stream}", {"stream_name": stream, "config": config})
    waiting = int(response["num_pending"])
    if not waiting:
        return []
    inbox = connection.new_inbox()
    subscription = await connection.subscribe(inbox)
    request = json.dumps({"batch": waiting, "expires": 20_000_000_000}).encode()
    await connection.publish(f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{response['name']}", request, reply=inbox)
    arrived = []
    for _ in range(waiting):
        message = await subscription.next_msg(20)
        headers = unescape_headers(message.headers)
        key = headers.pop("key", None)
        arrived.append(Arrived(headers, message.data, key, None, message.metadata.sequence.stream))
    await subscription.unsubscribe()
    return arrived


@dataclass(frozen=True)
class OwnNats(Nats):
    """``extra`` is appended to the configuration file, and ``jetstream`` is added to its block of that name.

    ``ready`` checks whether the server is ready on a port. An ``extra`` of ``server_name: ""`` removes the name.
    """

    extra: str = ""
    jetstream: str = ""
    ready: Callable[[int], bool] = answers

    @property
    def url(self) -> str:
        return f"nats://127.0.0.1:{self.layout.port(PORT)}"

    @property
    def port(self) -> int:
        return self.layout.port(PORT)

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the server."""
        self.parts()[self.name].send(number)

    def reload(self, extra: str) -> None:
        """Replace ``extra`` in the configuration file, and tell the server to read it again."""
        replace(self, extra=extra).write_configuration()
        self.send(signal.SIGHUP)

    def kill(self) -> None:
        """Kill the server and wait until it has exited."""
        self.parts()[self.name].kill()

    def start(self) -> None:
        """Start the server and wait until it is ready."""
        process = self.parts()[self.name]
        if process.pid() is None:
            process.spawn([program(Layout.of_checkout()), "-c", self.write_configuration()])
        process.wait(lambda: self.ready(self.port), seconds=20)

    def write_configuration(self) -> Path:
        path = super().write_configuration()
        configuration = path.read_text().replace("jetstream {", f"jetstream {{\n{self.jetstream}\n")
        path.write_text(configuration + self.extra)
        return path


@contextmanager
def own_nats(extra: str = "", ready: Callable[[int], bool] = answers, *, jetstream: str = "") -> Iterator[OwnNats]:
    """Start a temporary server, which takes about 0.1 s."""
    with tempfile.TemporaryDirectory(prefix="pillarbox-nats-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        layout = Layout(folder, folder, folder, free_port(PORTS_IN_A_BLOCK))
        server = OwnNats(layout, extra=extra, jetstream=jetstream, ready=ready)
        try:
            server.start()
            yield server
        finally:
            server.end()


@contextmanager
def nats_cluster() -> Iterator[list[OwnNats]]:
    """Start a cluster of three nodes. They still have to elect a leader."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    routes = ", ".join(f"nats://{address}" for address in addresses)
    with ExitStack() as stack:
        nodes = []
        for number, address in enumerate(addresses):
            settings = f"server_name: node{number}\ncluster {{ name: shop, listen: {address}, routes: [{routes}] }}"
            nodes.append(stack.enter_context(own_nats(settings)))
        yield nodes

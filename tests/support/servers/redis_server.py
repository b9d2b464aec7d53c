"""Test streams on a Redis server, and a separate server that a test may reconfigure, kill, freeze and restart."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import redis

from pillarbox_lab.conformance.publisher_harness import Arrived
from pillarbox_lab.ports import free_port
from services.access import unique
from services.layout import Layout
from services.process import Process
from services.redis import REDIS, ping, program, write_configuration


class Streams:
    """Reads streams with a plain client. When it is closed, it deletes the keys that begin with its names."""

    def __init__(self, url: str) -> None:
        self.client = redis.Redis.from_url(url, socket_timeout=30, protocol=2)
        self._prefix = unique("t")

    def new_name(self) -> str:
        return unique(self._prefix)

    def messages(self, stream: str) -> list[Arrived]:
        arrived = []
        for _, fields in self.client.xrange(stream):
            body = fields.pop(b"payload")
            headers = {name.decode(): value.decode() for name, value in fields.items()}
            key = headers.pop("key", None)
            arrived.append(Arrived(headers, body, key))
        return arrived

    def ids(self, stream: str) -> list[str]:
        return [message.headers["id"] for message in self.messages(stream)]

    def close(self) -> None:
        if keys := self.client.keys(f"{self._prefix}*"):
            self.client.delete(*keys)
        self.client.close()


class OwnRedis:
    """A server in a temporary folder. ``client`` is a plain client for it."""

    def __init__(self, folder: Path, package: str) -> None:
        self.port = free_port()
        self.url = f"redis://127.0.0.1:{self.port}"
        self.process = Process("redis", folder / "process.json", folder / "log")
        self.streams = Streams(self.url)
        self.client = self.streams.client
        self._folder = folder
        self.program = program(Layout.of_checkout(), package)

    def start(self, extra: str = "", *, while_loading: bool = False) -> None:
        """Start the server with additional lines in its configuration file, and wait until it has loaded its data."""
        self.process.spawn([self.program, write_configuration(self._folder, self.port, extra)])
        not_ready = (b"",) if while_loading else (b"", b"-LOADING")
        self.process.wait(lambda: ping(self.port).partition(b" ")[0] not in not_ready, seconds=60)

    def kill(self) -> None:
        self.process.kill()
        self.client.connection_pool.disconnect()


@contextmanager
def own_redis(extra: str = "", package: str = REDIS) -> Iterator[OwnRedis]:
    """Start a temporary server, which takes about 0.1 s."""
    with tempfile.TemporaryDirectory(prefix="pillarbox-redis-", ignore_cleanup_errors=True) as folder:
        server = OwnRedis(Path(folder), package)
        try:
            server.start(extra)
            yield server
        finally:
            server.kill()


@contextmanager
def own_sentinel(primary: OwnRedis) -> Iterator[OwnRedis]:
    """Start a temporary Sentinel that reports this server as the primary named "shop"."""
    with tempfile.TemporaryDirectory(prefix="pillarbox-sentinel-", ignore_cleanup_errors=True) as folder:
        sentinel = OwnRedis(Path(folder), REDIS)
        configuration = Path(folder, "sentinel.conf")
        lines = ["bind 127.0.0.1", f"port {sentinel.port}", f"sentinel monitor shop 127.0.0.1 {primary.port} 2"]
        configuration.write_text("\n".join(lines))
        try:
            sentinel.process.spawn([sentinel.program, configuration, "--sentinel"])
            sentinel.process.wait(lambda: bool(ping(sentinel.port)), seconds=60)
            yield sentinel
        finally:
            sentinel.kill()

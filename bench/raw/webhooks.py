"""A hand-written webhook sender, and the HTTP server that both sides post to.

The sender uses the same library and number of connections as Pillarbox, and sends the same signed requests. It does not
keep any order. The server runs in its own process and does as little as possible, so that it is not the bottleneck.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import aiohttp

from bench.job import Job
from bench.raw.loop import Position, Row, headers_of

if TYPE_CHECKING:
    from bench.servers import Broker

TITLE = "Webhooks"
KEY = b"a benchmark's secret of 32 bytes"
CONNECTIONS = 16


@contextmanager
def fresh_broker(database: str) -> Iterator[Broker]:
    """Start the server. The URL of the `Broker` is that of the endpoint ``bench``."""
    from bench.servers import Broker

    with subprocess.Popen([sys.executable, "-m", __name__], stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            port = int(server.stdout.readline())
            yield Broker(f"http://127.0.0.1:{port}/", "webhook:bench", lambda: _count_requests(port))
        finally:
            server.kill()


def open_publisher(job: Job) -> RawSender:
    return RawSender(urlsplit(job.broker).port or 80)


class RawSender:
    """Posts the rows of a batch over a fixed number of connections, on a background thread."""

    def __init__(self, port: int) -> None:
        self._loop = asyncio.new_event_loop()
        self._url = f"http://127.0.0.1:{port}/"
        self._session = self._loop.run_until_complete(self._create_session())
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def start(self, rows: Sequence[Row]) -> None:
        self._count = len(rows)
        self._future = asyncio.run_coroutine_threadsafe(self._post_all(iter(rows)), self._loop)

    def finish(self) -> Sequence[Position]:
        self._future.result(60)
        return [(None, None)] * self._count

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._session.close(), self._loop).result(10)

    async def _create_session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar())

    async def _post_all(self, rows: Iterator[Row]) -> None:
        await asyncio.gather(*(self._post(rows) for _ in range(CONNECTIONS)))

    async def _post(self, rows: Iterator[Row]) -> None:
        for row in rows:
            envelope = b'{"type":%b,"timestamp":"%b","schemaVersion":%d,"data":%b}'
            body, timestamp = (
                envelope % (json.dumps(row[3]).encode(), row[8].encode(), row[4], row[11]),
                int(time.time()),
            )
            signature = hmac.digest(KEY, f"{row[2]}.{timestamp}.".encode() + body, "sha256")
            headers = [
                ("user-agent", "raw"),
                ("content-type", row[10]),
                ("webhook-id", row[2]),
                ("webhook-timestamp", str(timestamp)),
                ("webhook-signature", "v1," + base64.b64encode(signature).decode()),
                ("pillarbox-event", json.dumps({**headers_of(row), "key": row[7]})),
            ]
            async with self._session.post(self._url, data=body, headers=headers) as response:
                response.raise_for_status()


def _count_requests(port: int) -> int:
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(b"COUNT\r\n\r\n")
        return int(connection.recv(100))


async def _serve() -> None:
    count = 0

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal count
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while (head := await reader.readuntil(b"\r\n\r\n")).startswith(b"POST"):
                await reader.readexactly(int(head.lower().partition(b"content-length: ")[2].partition(b"\r")[0]))
                count += 1
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
            writer.write(b"%d" % count)
        writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_serve())

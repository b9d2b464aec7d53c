"""A real HTTP server that records webhooks, and answers each path as a test tells it to."""

from __future__ import annotations

import base64
import json
import select
import socket
import ssl
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import urlsplit

SECRET = "whsec_" + base64.b64encode(b"a secret of thirty-two bytes ...").decode()
TOKEN = "token-in-the-url"


class Request(NamedTuple):
    headers: dict[str, str]
    body: bytes
    target: str

    @property
    def data(self) -> Any:
        return json.loads(self.body)["data"]


Behavior = Callable[[Request], int | bytes | Iterator[bytes]]
"""Returns a status, or the raw bytes of a response, or the pieces of one. After raw bytes, the connection is closed."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: WebhookServer

    def handle(self) -> None:
        with suppress(OSError):  # The client may disconnect at any time.
            super().handle()

    def do_CONNECT(self) -> None:
        """Act as a proxy. The tunnel leads to the requested port on this machine, whatever the host is."""
        request, self.close_connection = Request(self._read_headers(), b"", self.path), True
        self.server.requests["CONNECT"].append(request)
        status = self.server.behaviors["CONNECT"](request)
        self.wfile.write(b"HTTP/1.1 %d X\r\n\r\n" % (200 if status == 204 else status))
        if status != 204:
            return
        with socket.create_connection(("127.0.0.1", int(self.path.rpartition(":")[2]))) as upstream:
            peers = {self.connection: upstream, upstream: self.connection}
            while data := (source := select.select([*peers], [], [])[0][0]).recv(65_536):
                peers[source].sendall(data)

    def do_POST(self) -> None:
        length = int(self.headers["content-length"] or -1)
        if length < 0 or len(body := self.rfile.read(length)) < length:
            self.close_connection = True
            return
        name = urlsplit(self.path).path.split("/")[1]
        request = Request(self._read_headers(), body, self.path)
        self.server.requests[name].append(request)
        response = self.server.behaviors[name](request)
        if isinstance(response, int):
            if response < 300:
                self.server.accepted[name].append(request)
            self.wfile.write(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % response)
            return
        self.close_connection = True
        for piece in [response] if isinstance(response, bytes) else response:
            self.wfile.write(piece)

    def _read_headers(self) -> dict[str, str]:
        return {name.lower(): value for name, value in self.headers.items()}

    def log_message(self, *_: Any) -> None: ...


class WebhookServer(ThreadingHTTPServer):
    """Each attribute is keyed by the endpoint's name. ``accepted`` has the requests that got a 2xx status."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.behaviors: dict[str, Behavior] = defaultdict(lambda: lambda request: 204)
        self.requests: dict[str, list[Request]] = defaultdict(list)
        self.accepted: dict[str, list[Request]] = defaultdict(list)


@contextmanager
def webhook_server(tls: ssl.SSLContext | None = None) -> Iterator[WebhookServer]:
    with WebhookServer() as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
            server.url = f"https://localhost:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()

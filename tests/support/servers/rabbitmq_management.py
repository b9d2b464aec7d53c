"""The parts of RabbitMQ's management API that the tests use."""

from __future__ import annotations

import json
import threading
import time
import urllib.parse
import urllib.request
import uuid
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pika
import pytest
from sqlalchemy import make_url

from services.access import PREFIX, RABBITMQS, read_settings
from services.waiting import wait_until


def management_address(rabbitmq_url: str) -> str:
    """Return the management URL of the node at an AMQP URL. Skip the test if it is not known."""
    settings, port = read_settings(), make_url(rabbitmq_url).port
    for name in (f"{PREFIX}{server.upper()}" for server in RABBITMQS):
        if name in settings and make_url(settings[name]).port == port and f"{name}_MANAGEMENT" in settings:
            return settings[f"{name}_MANAGEMENT"]
    pytest.skip(f"{PREFIX}RABBITMQ_MANAGEMENT is not set")


def with_api(rabbitmq_url: str) -> str:
    """Add the ``management`` option to an AMQP URL."""
    address = make_url(management_address(rabbitmq_url))
    return f"{rabbitmq_url}?management={address.drivername}://{address.host}:{address.port}"


@contextmanager
def hiding_statistics(rabbitmq_url: str, is_hidden: Callable[[], bool] = lambda: True) -> Iterator[str]:
    """Yield an AMQP URL whose management API answers as it does with ``management.disable_stats``."""
    address = with_api(rabbitmq_url).partition("management=")[2]

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = f"{self.path.partition('?')[0]}?disable_stats=true" if is_hidden() else self.path
            request = urllib.request.Request(address + path, headers=dict(self.headers))
            with urllib.request.urlopen(request, timeout=30) as reply:
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + reply.read())

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"{rabbitmq_url}?management=http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def without_limit_check(rabbitmq_url: str) -> str:
    """Let a consumer read quorum queues at once. RabbitMQ 3 needs several seconds to report a new queue's policy."""
    return f"{rabbitmq_url}?allow_delivery_limit=*"


@dataclass(frozen=True, slots=True)
class Management:
    """The management API, for one virtual host."""

    base: str
    authorization: str
    vhost: str

    @classmethod
    def of(cls, rabbitmq_url: str) -> Management:
        """Return the API for the virtual host of an AMQP URL. Skip the test if its address is not known."""
        url = make_url(management_address(rabbitmq_url))
        login = b64encode(f"{url.username}:{url.password}".encode()).decode()
        return cls(
            f"{url.drivername}://{url.host}:{url.port}/api", f"Basic {login}", make_url(rabbitmq_url).database or "/"
        )

    def close_connections(self, *, but: pika.BlockingConnection, seconds: float = 15) -> int:
        """Wait until the virtual host has connections other than ``but``, close them, and return their number."""
        own_port = but._impl._transport._sock.getsockname()[1]  # noqa: SLF001 - pika does not expose its socket
        deadline = time.monotonic() + seconds
        while True:
            listed = [
                connection
                for connection in self._call("GET", f"/vhosts/{self._vhost}/connections")
                if connection.get("peer_port") != own_port
            ]
            if listed or time.monotonic() > deadline:
                break
            time.sleep(0.1)  # the API's statistics lag behind by some seconds
        for connection in listed:
            self._call("DELETE", f"/connections/{urllib.parse.quote(connection['name'], safe='')}")
        return len(listed)

    def limit_connections(self, count: int) -> None:
        self._call("PUT", f"/vhost-limits/{self._vhost}/max-connections", {"value": count})

    def set_policy(self, queue: str, *, wait: bool = True, apply_to: str = "queues", **definition: object) -> None:
        """Apply a policy to one queue and wait until it is in effect. Write ``_`` for ``-`` in its keys."""
        settings = {name.replace("_", "-"): value for name, value in definition.items()}
        body = {"pattern": f"^{queue}$", "definition": settings, "apply-to": apply_to}
        self._call("PUT", f"/policies/{self._vhost}/{queue}", body)
        if not wait:
            return
        # RabbitMQ 3 reports the policy only as part of the statistics.
        query = "" if self._call("GET", "/overview")["rabbitmq_version"].startswith("3.") else "?disable_stats=true"
        path = f"/queues/{self._vhost}/{queue}{query}"
        wait_until(  # The API's queue statistics are up to five seconds old.
            lambda: self._call("GET", path).get("effective_policy_definition") == settings,
            30,
            "the policy",
            interval=0.1,
        )

    @contextmanager
    def user(
        self, *, may_write_topic: tuple[str, str], configure: str = ".*", read: str = ".*"
    ) -> Iterator[tuple[str, str]]:
        """Yield the name and password of a temporary user who may publish to one exchange, with matching keys."""
        with self.user_with(configure, ".*", read) as (name, password):
            exchange, pattern = may_write_topic
            topic = {"exchange": exchange, "write": pattern, "read": ".*"}
            self._call("PUT", f"/topic-permissions/{self._vhost}/{name}", topic)
            yield name, password

    @contextmanager
    def user_with(self, configure: str, write: str, read: str, *, tags: str = "") -> Iterator[tuple[str, str]]:
        """Yield the name and password of a temporary user with exactly these permissions."""
        name, password = f"t_{uuid.uuid4().hex[:12]}", uuid.uuid4().hex
        self._call("PUT", f"/users/{name}", {"password": password, "tags": tags})
        try:
            self.set_permissions(name, configure, write, read)
            yield name, password
        finally:
            self._call("DELETE", f"/users/{name}")

    def set_permissions(self, user: str, configure: str, write: str, read: str) -> None:
        self._call("PUT", f"/permissions/{self._vhost}/{user}", {"configure": configure, "write": write, "read": read})

    @property
    def _vhost(self) -> str:
        return urllib.parse.quote(self.vhost, safe="")

    def _call(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        headers = {"Authorization": self.authorization, "Content-Type": "application/json"}
        request = urllib.request.Request(f"{self.base}{path}", data, headers, method=method)
        with urllib.request.urlopen(request, timeout=15) as response:
            text = response.read()
        return json.loads(text) if text else None

"""RabbitMQ's management API, as far as tests need it: close connections, make users."""

from __future__ import annotations

import json
import time
import urllib.parse
import urllib.request
import uuid
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pika
import pytest
from sqlalchemy import make_url

from tests.servers import PREFIX, RABBITMQS, read_settings


def management_address(rabbitmq_url: str) -> str:
    """The management API of the node that an AMQP URL leads to; skips the test when it is not known."""
    settings, port = read_settings(), make_url(rabbitmq_url).port
    for name in (f"{PREFIX}{one.upper()}" for one in RABBITMQS):
        if name in settings and make_url(settings[name]).port == port and f"{name}_MANAGEMENT" in settings:
            return settings[f"{name}_MANAGEMENT"]
    pytest.skip(f"{PREFIX}RABBITMQ_MANAGEMENT is not set")


def with_api(rabbitmq_url: str) -> str:
    """The URL with the address of its broker's management API."""
    place = make_url(management_address(rabbitmq_url))
    return f"{rabbitmq_url}?management={place.drivername}://{place.host}:{place.port}"


@dataclass(frozen=True, slots=True)
class Management:
    """The API of one virtual host's node."""

    base: str
    authorization: str
    vhost: str

    @classmethod
    def of(cls, rabbitmq_url: str) -> Management:
        """For the virtual host of an AMQP URL; skips the test when the API's address is not known."""
        url = make_url(management_address(rabbitmq_url))
        login = b64encode(f"{url.username}:{url.password}".encode()).decode()
        return cls(
            f"{url.drivername}://{url.host}:{url.port}/api", f"Basic {login}", make_url(rabbitmq_url).database or "/"
        )

    def close_connections(self, *, but: pika.BlockingConnection, seconds: float = 15) -> int:
        """Close this virtual host's connections, except the test's own; waits until the API lists one to close."""
        mine = but._impl._transport._sock.getsockname()[1]
        deadline = time.monotonic() + seconds
        while True:
            listed = [
                one for one in self._call("GET", f"/vhosts/{self._vhost}/connections") if one.get("peer_port") != mine
            ]
            if listed or time.monotonic() > deadline:
                break
            time.sleep(0.1)  # the API's statistics lag behind by some seconds
        for one in listed:
            self._call("DELETE", f"/connections/{urllib.parse.quote(one['name'], safe='')}")
        return len(listed)

    def set_policy(self, queue: str, **definition: object) -> None:
        """A policy for one queue, in force when this returns; ``_`` stands for ``-`` in the names of its settings."""
        settings = {name.replace("_", "-"): value for name, value in definition.items()}
        body = {"pattern": f"^{queue}$", "definition": settings, "apply-to": "queues"}
        self._call("PUT", f"/policies/{self._vhost}/{queue}", body)
        # RabbitMQ 3 reports the policy only as part of the statistics.
        query = "" if self._call("GET", "/overview")["rabbitmq_version"].startswith("3.") else "?disable_stats=true"
        until = time.monotonic() + 30
        while self._call("GET", f"/queues/{self._vhost}/{queue}{query}").get("effective_policy_definition") != settings:
            assert time.monotonic() < until, "the policy is not in force"
            time.sleep(0.1)  # what the API knows of a queue is up to five seconds old

    @contextmanager
    def user(
        self, *, may_write_topic: tuple[str, str], configure: str = ".*", read: str = ".*"
    ) -> Iterator[tuple[str, str]]:
        """A user who may write to one topic exchange, with routing keys that fit the pattern: name and password."""
        name, password = f"t_{uuid.uuid4().hex[:12]}", uuid.uuid4().hex
        exchange, pattern = may_write_topic
        self._call("PUT", f"/users/{name}", {"password": password, "tags": ""})
        resources = {"configure": configure, "write": ".*", "read": read}
        self._call("PUT", f"/permissions/{self._vhost}/{name}", resources)
        topic = {"exchange": exchange, "write": pattern, "read": ".*"}
        self._call("PUT", f"/topic-permissions/{self._vhost}/{name}", topic)
        try:
            yield name, password
        finally:
            self._call("DELETE", f"/users/{name}")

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

"""A consumer waits for RabbitMQ's management API, and finds it behind a reverse proxy or on another node."""

from __future__ import annotations

import json
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from sqlalchemy import make_url

from pillarbox import Consumer, install
from pillarbox.brokers.publishing import Confirmed
from pillarbox.brokers.rabbitmq.inspection import inspect
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Exchange, Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message
from pillarbox_lab.proxy import FaultProxy
from tests.support.servers.rabbitmq_broker import bind_queue
from tests.support.servers.rabbitmq_management import management_address


@pytest.fixture
def api(rabbitmq4_url: str) -> Iterator[FaultProxy]:
    with FaultProxy("127.0.0.1", make_url(management_address(rabbitmq4_url)).port) as proxy:
        yield proxy


@contextmanager
def serving(handler: type[BaseHTTPRequestHandler]) -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_a_consumer_reads_nothing_until_the_api_returns(
    rabbitmq4_url: str, sqlite_url: str, api: FaultProxy, caplog: pytest.LogCaptureFixture
) -> None:
    install(sqlite_url, ["inbox"])
    broker = f"{rabbitmq4_url}?management=http://127.0.0.1:{api.port}"
    consumer, sent = Consumer("stock", database=sqlite_url, broker=broker, sources=["orders"]), message(Topic("orders"))
    consumer.on(sent.event_type)(lambda event: None)
    api.refuse()
    with pytest.raises(BrokerUnavailableError, match="management API"):
        consumer.start()
    with closing(open_publisher(rabbitmq4_url, timeout=20)) as publisher:
        assert publisher.publish([sent]) == [Confirmed()]

    with consumer.start(timeout=0) as running:
        running.wait_until(lambda: "management API" in str(consumer.health().errors), 30)
        assert not consumer.health().ready
        assert consumer.stats.received == 0
        api.heal()
        running.wait_until(lambda: consumer.stats.applied == 1, 30)
    assert caplog.text.count("rabbitmq-plugins enable rabbitmq_management") == 1


def test_a_truncated_response_is_an_outage() -> None:
    class Truncating(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{")

    with serving(Truncating) as address, pytest.raises(BrokerUnavailableError, match="IncompleteRead"):
        inspect(f"amqp://rabbit?management={address}", [Topic("orders")])


def test_the_path_of_the_address_is_used(rabbitmq4_url: str, api: FaultProxy) -> None:
    class ReverseProxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if not self.path.startswith("/rabbitmq/api/"):
                self.send_error(404)
                return
            url = f"http://127.0.0.1:{api.port}{self.path.removeprefix('/rabbitmq')}"
            with urllib.request.urlopen(urllib.request.Request(url, headers=dict(self.headers)), timeout=30) as reply:
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + reply.read())

    bind_queue(rabbitmq4_url, "orders", "stock.orders")
    with serving(ReverseProxy) as address:
        (orders,) = inspect(f"{rabbitmq4_url}?management={address}/rabbitmq/", [Topic("orders")], timeout=30)
    assert [queue.name for queue in orders.queues] == ["stock.orders"]


@pytest.mark.parametrize("fault", ["refuse", pytest.param("freeze", marks=pytest.mark.long)])
def test_the_next_host_is_asked_if_the_first_does_not_answer(
    rabbitmq4_url: str, api: FaultProxy, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The hosts are all local, so their APIs cannot have the default port.
    addresses = {"first": f"http://127.0.0.1:{api.port}", "second": management_address(rabbitmq4_url)}
    monkeypatch.setattr("pillarbox.brokers.rabbitmq.management_api._default_address", lambda node: addresses[node.host])
    bind_queue(rabbitmq4_url, "orders", "stock.orders")
    getattr(api, fault)()
    url = f"amqp://guest:guest@first,second/{make_url(rabbitmq4_url).database}"
    (orders,) = inspect(url, [Topic("orders")], timeout=20)
    assert [queue.name for queue in orders.queues] == ["stock.orders"]


@pytest.mark.parametrize(
    ("mirrors", "policy", "warning"),
    [
        ([], {"ha-promote-on-failure": "when-synced"}, "no synchronized mirror"),
        (["rabbit@b"], {}, "set ha-promote-on-failure"),
        (["rabbit@b"], {"ha-promote-on-failure": "always"}, "set ha-promote-on-failure"),
        (["rabbit@b"], {"ha-promote-on-failure": "when-synced"}, None),
    ],
    ids=["unsynchronized", "default", "always", "when-synced"],
)
def test_a_mirrored_queue_is_safe_only_if_its_next_leader_has_all_events(
    mirrors: list[str], policy: dict[str, str], warning: str | None
) -> None:
    """The test serves the queue's description itself, because a mirror needs a cluster of RabbitMQ 3."""
    queue = {
        "type": "classic",
        "durable": True,
        "auto_delete": False,
        "arguments": {},
        "effective_policy_definition": {"ha-mode": "all", **policy},
        "slave_nodes": ["rabbit@b"],
        "synchronised_slave_nodes": mirrors,
    }

    class Cluster(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(queue).encode())

    with serving(Cluster) as address:
        (destination,) = inspect(f"amqp://rabbit?management={address}", [Exchange("", "orders")])

    warnings = destination.queues[0].warnings
    assert warning in str(warnings) if warning else warnings == ()

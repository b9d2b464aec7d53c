"""Plain HTTP requests to an API go directly, and HTTPS requests follow the environment's proxy settings."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pika
import pytest

from pillarbox import PillarboxError
from pillarbox.brokers.rabbitmq.management_api import ManagementApi
from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url
from pillarbox.brokers.sqs.client import Client, RequestError, parse_aws_url
from pillarbox.ops.debezium.connect import ConnectClient
from tests.support.servers.rabbitmq_management import with_api

CLOSED_PORT = "127.0.0.1:1"


@pytest.fixture
def proxied(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Configure a proxy that cannot reach any server, and yield the targets of the requests that it receives."""
    targets = []

    class Proxy(BaseHTTPRequestHandler):
        def refuse(self) -> None:
            targets.append(self.path)
            self.send_error(503)

        do_GET = do_POST = do_CONNECT = refuse  # noqa: N815 - the names that the base class calls

    with HTTPServer(("127.0.0.1", 0), Proxy) as server, monkeypatch.context() as environment:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        for name in ("http_proxy", "https_proxy", "all_proxy"):
            environment.setenv(name, f"http://proxy:s3cret@127.0.0.1:{server.server_port}")
        monkeypatch.setenv("no_proxy", "")
        yield targets
        server.shutdown()


def test_a_rabbitmq_consumer_receives_its_messages_without_the_proxy(rabbitmq4_url: str, proxied: list[str]) -> None:
    with closing(RabbitSource(with_api(rabbitmq4_url), "stock", ["orders"])) as source:
        source.open()
        assert proxied == []

        with pika.BlockingConnection(pika.URLParameters(rabbitmq4_url)) as connection:
            connection.channel().basic_publish("orders", "order.created", b"{}")
        assert len(source.poll(60, 1)) == 1

    assert proxied == []


def call_rabbitmq(address: str) -> None:
    url = parse_rabbitmq_url(f"amqp://127.0.0.1?management={address}", connect_timeout=30)
    ManagementApi(url, time.monotonic() + 30).arguments("queues")


def call_connect(address: str) -> None:
    ConnectClient(address).plugins()


def call_sqs(address: str) -> None:
    with closing(Client(parse_aws_url(f"sqs://eu-west-1?endpoint={address}"), "sqs", 30)) as client:
        client.queue_url("orders")


@pytest.mark.usefixtures("aws_credentials")
@pytest.mark.parametrize("call", [call_rabbitmq, call_connect, call_sqs])
@pytest.mark.parametrize(
    ("scheme", "no_proxy", "uses_proxy"), [("http", "", False), ("https", "", True), ("https", "127.0.0.1", False)]
)
def test_only_https_uses_the_proxy_and_its_error_names_no_proxy(
    proxied: list[str],
    monkeypatch: pytest.MonkeyPatch,
    call: Callable[[str], None],
    scheme: str,
    no_proxy: str,
    uses_proxy: bool,
) -> None:
    monkeypatch.setenv("no_proxy", no_proxy)
    with pytest.raises((PillarboxError, RequestError)) as caught:
        call(f"{scheme}://{CLOSED_PORT}")

    assert proxied == ([CLOSED_PORT] if uses_proxy else [])
    assert ("NO_PROXY" in str(caught.value)) == uses_proxy
    assert "s3cret" not in str(caught.value)

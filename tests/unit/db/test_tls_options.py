"""A TLS option that would have no effect is refused before anything connects."""

import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from pillarbox.brokers.kafka.consumer_client import parse_consumer_url
from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.brokers.nats.url import parse_nats_url
from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url
from pillarbox.errors import InvalidUrlError, KafkaConnectUnavailableError
from pillarbox.ops.debezium.connect import ConnectClient
from tests.support.servers.certificates import Authority


def parse(url: str) -> object:
    if url.startswith("amqp"):
        return parse_rabbitmq_url(url, connect_timeout=1)
    if url.startswith("kafka"):
        return parse_kafka_url(url, timeout=1)
    return parse_nats_url(url) if url.startswith("nats") else ConnectClient(url)


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("amqp://host?ca=ca.pem", "without TLS"),
        ("amqp://host?verify=yes", "without TLS"),
        ("amqps://host?key=client.key", "no cert"),
        ("amqps://host?ca=", "empty"),
        ("amqps://host?ca=ca.pem&verify=no", "would ignore"),
        ("amqps://host?verify=yes&verify=no", "different values"),
        ("amqps://host?management=http://host:15672", "plain text"),
        ("amqps://host?management=https://host%3Fca=ca.pem", "options of its own"),
        ("nats://host?tls=no&ca=ca.pem", "without TLS"),
        ("kafka://host?ssl.ca.location=ca.pem", "without TLS"),
        ("kafka://host?enable.ssl.certificate.verification=true", "without TLS"),
        ("kafka://user:password@host?security.protocol=SASL_PLAINTEXT&ssl.ca.location=ca.pem", "without TLS"),
        ("http://connect:8083?ca=ca.pem", "without TLS"),
        ("https://connect:8083?sslrootcert=ca.pem", "unknown option"),
    ],
)
def test_a_tls_option_without_effect_is_refused(url: str, reason: str) -> None:
    with pytest.raises(InvalidUrlError, match=reason):
        parse(url)


def test_a_kafka_consumers_url_and_config_are_checked_together() -> None:
    parse_consumer_url("kafka://host?ssl.ca.location=ca.pem", {"security.protocol": "ssl"}, timeout=1)
    with pytest.raises(InvalidUrlError, match="without TLS"):
        parse_consumer_url("kafka://host", {"ssl.ca.location": "ca.pem"}, timeout=1)


class RedirectToHttp(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(302)
        self.send_header("Location", "http://127.0.0.1:1/")
        self.end_headers()


@pytest.fixture
def https_url(tmp_path: Path) -> Iterator[str]:
    Authority(tmp_path / "tls").issue("server", "localhost")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "tls/server.pem", tmp_path / "tls/server.key")
    with HTTPServer(("127.0.0.1", 0), RedirectToHttp) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"https://localhost:{server.server_port}"
        server.shutdown()


def test_connects_client_uses_the_given_ca_and_refuses_a_redirect_to_plain_text(https_url: str, tmp_path: Path) -> None:
    with pytest.raises(KafkaConnectUnavailableError, match="certificate verify failed"):
        ConnectClient(https_url).plugins()
    with pytest.raises(KafkaConnectUnavailableError, match="redirects from https"):
        ConnectClient(f"{https_url}?ca={tmp_path}/tls/ca.pem").plugins()

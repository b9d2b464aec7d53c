"""RabbitMQ over TLS, with a dedicated node and CA: certificate verification and its error messages."""

from __future__ import annotations

import json
import shutil
import time
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pika
import pytest

from pillarbox.brokers.publishing import Confirmed, Rejected, Unavailable
from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox.errors import BrokerUnavailableError
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import Arrived, message, messages
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order
from pillarbox_lab.conformance.source_harness import fetch
from services.waiting import wait_until
from tests.support.brokers.publisher_pump import OrderedPump
from tests.support.deadlines import FOREVER
from tests.support.servers.certificates import Authority, subject_of
from tests.support.servers.own_rabbitmq import OwnRabbitMQ, own_rabbitmq
from tests.support.servers.rabbitmq_broker import QUEUE
from tests.support.servers.rabbitmq_management import with_api

pytestmark = pytest.mark.long  # because they start their own RabbitMQ node


@pytest.fixture(scope="module")
def node() -> Iterator[OwnRabbitMQ]:
    try:
        with own_rabbitmq() as node:
            yield node
    except FileNotFoundError as missing:
        pytest.skip(f"RabbitMQ is not installed: {missing}")


@pytest.fixture(autouse=True)
def queue(node: OwnRabbitMQ) -> Iterator[None]:
    with closing(pika.BlockingConnection(pika.URLParameters(node.url))) as connection:
        connection.channel().queue_declare("events", durable=True, arguments={"x-queue-type": "quorum"})
    yield
    with closing(pika.BlockingConnection(pika.URLParameters(node.url))) as connection:
        connection.channel().queue_delete("events")


@pytest.fixture
def ca(node: OwnRabbitMQ) -> Path:
    return node.certificates / "ca.pem"


def test_messages_confirmed_over_tls_are_in_the_queue(node: OwnRabbitMQ, ca: Path) -> None:
    """The batch exceeds a channel's window, and one message is larger than a TLS record."""
    sent = [message(QUEUE, payload=b"x" * 200_000), *messages(QUEUE, 2_500)]
    with closing(open_publisher(node.tls(ca=ca), timeout=15)) as publisher:
        assert publisher.publish(sent) == [Confirmed()] * 2_501
        assert publisher.publish(messages(QUEUE, 200, keys=5)) == [Confirmed()] * 200
    assert len(consume_all(node)) == 2_701


def test_a_full_consumer_stops_reading_over_tls_and_stays_connected(node: OwnRabbitMQ, ca: Path) -> None:
    url, size = f"{node.tls(ca=ca)}&allow_delivery_limit=*", 500_000
    with closing(open_publisher(url, timeout=30)) as publisher:
        assert publisher.publish([message(QUEUE, payload=b"x" * size) for _ in range(40)]) == [Confirmed()] * 40
    with closing(RabbitSource(f"{url}&heartbeat=1", "stock", ["queue:events"], prefetch_bytes=size)) as source:
        source.open()
        time.sleep(13)  # pika checks twice in this time whether the connection is silent.
        assert size <= source.buffered_bytes <= 2 * size
        assert not any(incoming.redelivered for incoming in fetch(source, 40))


def test_PB_005_untrusted_ca_is_reported(node: OwnRabbitMQ, tmp_path: Path) -> None:
    untrusted = Authority(tmp_path / "foreign").ca
    assert_connection_fails(node.tls(), "certificate verify failed", "ca=FILE")
    assert_connection_fails(node.tls(ca=untrusted), "certificate verify failed", "Check that the file")


def test_PB_005_a_certificate_for_another_host_is_refused(node: OwnRabbitMQ, ca: Path) -> None:
    assert_connection_fails(node.tls("127.0.0.1", ca=ca), "127.0.0.1", "certificate")
    with closing(open_publisher(node.tls("127.0.0.1") + "verify=no", timeout=10)) as publisher:
        assert publisher.publish([message(QUEUE)]) == [Confirmed()]


def test_PB_005_tls_mismatch_between_url_and_port_fails_quickly(node: OwnRabbitMQ, ca: Path) -> None:
    plain_port, tls_port = node.url.split(":")[-1].strip("/"), node.tls().split(":")[-1].split("/")[0]
    assert_connection_fails(node.tls(ca=ca).replace(tls_port, plain_port), "TLS", "5671")
    assert_connection_fails(node.url.replace(plain_port, tls_port), "amqps://")


def test_PB_005_management_port_in_the_url_is_explained(rabbitmq_url: str) -> None:
    api_port = urlsplit(with_api(rabbitmq_url).partition("management=")[2]).port
    assert_connection_fails(rabbitmq_url.replace(f":{urlsplit(rabbitmq_url).port}", f":{api_port}"), "management API")


def test_client_presents_its_certificate(node: OwnRabbitMQ, ca: Path, tmp_path: Path) -> None:
    folder = node.certificates
    url = node.tls(ca=ca, cert=folder / "client.pem", key=folder / "client.key")
    with closing(open_publisher(url, timeout=10)):
        wait_until(lambda: subject_of("relay.example") in subjects(node), interval=0.1)
    untrusted = Authority(tmp_path / "foreign")
    untrusted.issue("client", "relay.example")
    folder = tmp_path / "foreign"
    assert_connection_fails(node.tls(ca=ca, cert=folder / "client.pem", key=folder / "client.key"), "RabbitMQ")


def test_renewed_certificates_are_used_for_the_next_connection(node: OwnRabbitMQ, ca: Path, tmp_path: Path) -> None:
    ca_copy, untrusted = tmp_path / "ca.pem", Authority(tmp_path / "foreign").ca
    shutil.copy(ca, ca_copy)
    with closing(open_publisher(node.tls(ca=ca_copy), timeout=8)) as publisher:
        for authority, outcome in ((ca, Confirmed), (untrusted, Unavailable), (ca, Confirmed)):
            shutil.copy(authority, ca_copy)
            publisher.close()  # The next publish reconnects.
            assert isinstance(publisher.publish([message(QUEUE)])[0], outcome)
        ca_copy.write_text("half written")
        publisher.close()
        assert isinstance(publisher.publish([message(QUEUE)])[0], Confirmed), "the last valid CA must be reused"


def test_graceful_restart_under_load_only_delays_messages(node: OwnRabbitMQ, ca: Path) -> None:
    """As in a package upgrade, the node closes its connections with code 320 and is unavailable for some seconds."""
    publisher = open_publisher(node.tls(ca=ca), timeout=4)
    with closing(publisher), OrderedPump(publisher, QUEUE) as pump:
        node.restart()
        pump.wait_for_confirms(500)
    assert pump.odd
    assert not any(isinstance(outcome, Rejected) for outcome in pump.odd)
    assert_delivered_in_order(pump.sent, consume_all(node))


# Helpers ------------------------------------------------------------------------------------------------------------


def assert_connection_fails(url: str, *expected_texts: str) -> None:
    """The connection fails without waiting for the deadline. The error contains these words and no password."""
    with pytest.raises(BrokerUnavailableError) as caught:
        open_publisher(url, timeout=FOREVER)
    for part in expected_texts:
        assert part in str(caught.value)
    assert "guest" not in str(caught.value)


def subjects(node: OwnRabbitMQ) -> set[str]:
    """Return the subjects of the connected clients' certificates."""
    login = b64encode(b"guest:guest").decode()
    request = urllib.request.Request(f"{node.management}/api/connections", headers={"Authorization": f"Basic {login}"})
    with urllib.request.urlopen(request, timeout=10) as response:
        return {connection.get("peer_cert_subject", "") for connection in json.load(response)}


def consume_all(node: OwnRabbitMQ) -> list[Arrived]:
    results = []
    with closing(pika.BlockingConnection(pika.URLParameters(node.url))) as connection:
        channel = connection.channel()
        for _, properties, body in channel.consume("events", auto_ack=True, inactivity_timeout=1):
            if body is None:
                break
            headers = dict(properties.headers)
            results.append(Arrived(headers, body, headers.pop("key", None)))
    return results

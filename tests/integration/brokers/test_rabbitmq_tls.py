"""RabbitMQ over TLS, with a node and an authority of its own: whom it trusts, and what it says of whom it does not."""

from __future__ import annotations

import json
import shutil
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pika
import pytest

from pillarbox.brokers.publishing import Confirmed, Rejected, Unavailable
from pillarbox.brokers.registry import open_publisher
from pillarbox.errors import BrokerUnavailableError
from pillarbox_lab.conformance.publisher_harness import Arrived, message, messages
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order
from tests.certificates import Authority
from tests.deadlines import FOREVER
from tests.own_rabbitmq import OwnRabbitMQ, own_rabbitmq
from tests.publisher_pump import OrderedPump
from tests.rabbitmq_broker import QUEUE
from tests.waiting import wait_until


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


def test_publishing_over_TLS_confirms_what_then_is_in_the_queue(node: OwnRabbitMQ, ca: Path) -> None:
    """More than one window of a channel, and one message larger than a TLS record."""
    sent = [message(QUEUE, payload=b"x" * 200_000), *messages(QUEUE, 2_500)]
    with closing(open_publisher(node.tls(ca=ca), deadline=15)) as publisher:
        assert publisher.publish(sent) == [Confirmed()] * 2_501
        assert publisher.publish(messages(QUEUE, 200, keys=5)) == [Confirmed()] * 200
    assert len(taken(node)) == 2_701


def test_PB_005_an_authority_that_is_not_trusted_is_named(node: OwnRabbitMQ, tmp_path: Path) -> None:
    foreign = Authority(tmp_path / "foreign", "another authority").ca
    for url in (node.tls(ca=foreign), node.tls()):
        refused(url, "certificate verify failed", "ca=FILE")


def test_PB_005_a_certificate_for_another_host_is_refused(node: OwnRabbitMQ, ca: Path) -> None:
    refused(node.tls("127.0.0.1", ca=ca), "127.0.0.1", "certificate")
    with closing(open_publisher(node.tls("127.0.0.1") + "verify=no", deadline=10)) as publisher:
        assert publisher.publish([message(QUEUE)]) == [Confirmed()]


def test_PB_005_TLS_at_a_port_without_and_none_at_a_port_with_it_end_quickly(node: OwnRabbitMQ, ca: Path) -> None:
    plain_port, tls_port = node.url.split(":")[-1].strip("/"), node.tls().split(":")[-1].split("/")[0]
    refused(node.tls(ca=ca).replace(tls_port, plain_port), "TLS", "5671")
    refused(node.url.replace(plain_port, tls_port), "amqps://")


def test_the_client_shows_its_certificate(node: OwnRabbitMQ, ca: Path, tmp_path: Path) -> None:
    folder = node.certificates
    url = node.tls(ca=ca, cert=folder / "client.pem", key=folder / "client.key")
    with closing(open_publisher(url, deadline=10)):
        wait_until(lambda: "CN=relay.example" in subjects(node), interval=0.1)
    foreign = Authority(tmp_path / "foreign", "another authority")
    foreign.issue("client", "relay.example")
    folder = tmp_path / "foreign"
    refused(node.tls(ca=ca, cert=folder / "client.pem", key=folder / "client.key"), "RabbitMQ")


def test_certificates_renewed_on_disk_count_for_the_next_connection(
    node: OwnRabbitMQ, ca: Path, tmp_path: Path
) -> None:
    mine, foreign = tmp_path / "ca.pem", Authority(tmp_path / "foreign", "another authority").ca
    shutil.copy(ca, mine)
    with closing(open_publisher(node.tls(ca=mine), deadline=8)) as publisher:
        for authority, outcome in ((ca, Confirmed), (foreign, Unavailable), (ca, Confirmed)):
            shutil.copy(authority, mine)
            publisher.close()  # it connects anew for the next event
            assert isinstance(publisher.publish([message(QUEUE)])[0], outcome)
        mine.write_text("half written")
        publisher.close()
        assert isinstance(publisher.publish([message(QUEUE)])[0], Confirmed), "with what was read last"


@pytest.mark.long
def test_a_node_that_restarts_in_order_under_load_costs_waiting_and_nothing_else(node: OwnRabbitMQ, ca: Path) -> None:
    """As a package upgrade does: it says goodbye to its clients (320), and is away for some seconds."""
    publisher = open_publisher(node.tls(ca=ca), deadline=4)
    with closing(publisher), OrderedPump(publisher, QUEUE) as pump:
        node.restart()
        pump.wait_for_confirms(500)
    assert pump.odd
    assert not any(isinstance(outcome, Rejected) for outcome in pump.odd)
    assert_delivered_in_order(pump.sent, taken(node))


# Helpers ------------------------------------------------------------------------------------------------------------


def refused(url: str, *says: str) -> None:
    """The connection fails without waiting for the deadline. The error contains these words and no password."""
    with pytest.raises(BrokerUnavailableError) as caught:
        open_publisher(url, deadline=FOREVER)
    for part in says:
        assert part in str(caught.value)
    assert "guest" not in str(caught.value)


def subjects(node: OwnRabbitMQ) -> set[str]:
    """Of the certificates that clients have shown."""
    login = b64encode(b"guest:guest").decode()
    request = urllib.request.Request(f"{node.management}/api/connections", headers={"Authorization": f"Basic {login}"})
    with urllib.request.urlopen(request, timeout=10) as response:
        return {one.get("peer_cert_subject", "") for one in json.load(response)}


def taken(node: OwnRabbitMQ) -> list[Arrived]:
    found = []
    with closing(pika.BlockingConnection(pika.URLParameters(node.url))) as connection:
        channel = connection.channel()
        for _, properties, body in channel.consume("events", auto_ack=True, inactivity_timeout=1):
            if body is None:
                break
            headers = dict(properties.headers)
            found.append(Arrived(headers, body, headers.pop("key", None)))
    return found

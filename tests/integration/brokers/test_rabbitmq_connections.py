"""RabbitMQ connections to hosts that are down, frozen, full or stop sending heartbeats, and what is logged."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress

import pytest

from pillarbox.brokers.publishing import Confirmed, Unavailable
from pillarbox.errors import BrokerUnavailableError
from pillarbox_lab.brokers import make_publisher, make_source, open_publisher
from pillarbox_lab.conformance.publisher_harness import message
from services.waiting import wait_until
from tests.support.servers.rabbitmq_broker import QUEUE, RabbitBroker, rabbit_broker
from tests.support.servers.rabbitmq_management import Management


@pytest.fixture
def broker(rabbitmq_url: str) -> Iterator[RabbitBroker]:
    with rabbit_broker(rabbitmq_url) as broker:
        yield broker


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port that accepts connections but never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening.getsockname()[1]


@pytest.fixture
def unreachable_port() -> Iterator[int]:
    """A port on which connecting times out, because its backlog is full and Linux drops further attempts."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listening, ExitStack() as waiting:
        port = listening.getsockname()[1]
        with suppress(TimeoutError):
            while True:
                waiting.enter_context(socket.create_connection(("127.0.0.1", port), timeout=0.3))
        yield port


def test_frozen_host_is_skipped_within_the_deadline(broker: RabbitBroker, silent_port: int) -> None:
    url = broker.url.replace("@", f"@127.0.0.1:{silent_port},127.0.0.1:1,")
    with closing(open_publisher(url, timeout=6)) as publisher:
        assert publisher.publish([message(QUEUE)]) == [Confirmed()]
        broker.proxy.cut()  # Reconnecting starts with the frozen host again.
        wait_until(lambda: publisher.publish([message(QUEUE)]) == [Confirmed()])


def test_connection_that_opens_after_the_deadline_is_used_for_the_next_batch(
    broker: RabbitBroker, unreachable_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host name has several addresses, and their connect timeouts add up to more than the batch's deadline."""
    ports = (unreachable_port, unreachable_port, broker.proxy.port)
    addresses = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)) for port in ports]
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda host, *rest, **named: addresses if host == "cluster" else resolve(host, *rest, **named),
    )
    url = broker.url.replace("127.0.0.1", "cluster")
    with closing(make_publisher(url, timeout=2)) as publisher:
        (first,) = publisher.publish([message(QUEUE)])
        assert isinstance(first, Unavailable)
        assert publisher.publish([message(QUEUE)]) == [Confirmed()]
    assert len(broker.bodies()) == 1


@pytest.mark.long
def test_missing_heartbeats_close_an_idle_connection(broker: RabbitBroker, caplog: pytest.LogCaptureFixture) -> None:
    """pika detects this within 2 * (heartbeat + 5) seconds. Otherwise the next publish would wait for its deadline."""
    with closing(open_publisher(f"{broker.url}?heartbeat=1", timeout=10)) as publisher:
        assert publisher.publish([message(QUEUE)]) == [Confirmed()]
        broker.proxy.freeze()
        wait_until(lambda: "the connection was lost: AMQPHeartbeatTimeout" in caplog.text)
        broker.proxy.heal()
        assert publisher.publish([message(QUEUE)]) == [Confirmed()]


def test_connection_limit_is_not_reported_as_a_missing_permission(each_rabbitmq_url: str) -> None:
    Management.of(each_rabbitmq_url).limit_connections(0)
    expected = r"PB-005.*has reached a connection limit.*NOT_ALLOWED.*raise the limit"
    with pytest.raises(BrokerUnavailableError, match=expected):
        open_publisher(each_rabbitmq_url)
    with (
        closing(make_source(each_rabbitmq_url, "stock", ["orders"], {})) as source,
        pytest.raises(BrokerUnavailableError, match=expected),
    ):
        source.open()

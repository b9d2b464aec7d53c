"""A virtual host of the shared RabbitMQ node, behind a fault proxy."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pika
from sqlalchemy import make_url

from pillarbox.brokers.publishing import Publisher
from pillarbox.events.destination import Exchange
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import Arrived
from pillarbox_lab.proxy import FaultProxy

QUEUE = Exchange("", "events")


def queue_name(source: str) -> str:
    """Return the queue of a source in the form ``queue:NAME``."""
    return source.removeprefix("queue:")


class RabbitBroker:
    """The test's virtual host, with the queue ``events``. ``url`` goes through ``proxy``; ``direct`` does not."""

    def __init__(self, url: str, proxy: FaultProxy) -> None:
        self.direct = url
        self.proxy = proxy
        self.url = make_url(url).set(host="127.0.0.1", port=proxy.port).render_as_string(hide_password=False)
        self.connection = pika.BlockingConnection(pika.URLParameters(url))
        self.channel = self.connection.channel()
        self.channel.queue_declare("events", durable=True)

    def publisher(self, timeout: float = 5) -> Publisher:
        return open_publisher(self.url, timeout=timeout)

    def bodies(self, queue: str = "events") -> list[bytes]:
        return [message.body for message in self.arrived(queue)]

    def arrived(self, queue: str = "events") -> list[Arrived]:
        """Remove and return all messages in the queue."""
        messages = []
        while (delivery := self.channel.basic_get(queue, auto_ack=True))[0] is not None:
            headers = dict(delivery[1].headers)
            messages.append(Arrived(headers, delivery[2], headers.pop("key", None)))
        return messages


def bind_queue(url: str, exchange: str, queue: str, routing_key: str = "#", kind: str = "topic") -> None:
    """Create an exchange and a classic queue, and bind them."""
    with closing(pika.BlockingConnection(pika.URLParameters(url))) as connection:
        channel = connection.channel()
        channel.exchange_declare(exchange, kind, durable=True)
        channel.queue_declare(queue, durable=True, arguments={"x-single-active-consumer": True})
        channel.queue_bind(queue, exchange, routing_key)


def declare_durably(url: str, name: str = "events") -> None:
    """Declare a durable queue that survives even if the node is killed immediately afterwards.

    RabbitMQ 3 declares a queue in a Mnesia transaction, whose commit record is written up to 2 s later (by a cast
    to mnesia_recover, after RabbitMQ's own sync). If the node is killed in between, it forgets the queue, although it
    has sent declare-ok and even publisher confirms. Declaring another queue syncs the earlier commit record to disk.
    """
    with closing(pika.BlockingConnection(pika.URLParameters(url))) as connection:
        channel = connection.channel()
        for queue in (name, f"{name}-after", f"{name}-after-that"):
            channel.queue_declare(queue, durable=True)


@contextmanager
def rabbit_broker(url: str) -> Iterator[RabbitBroker]:
    """Start a fault proxy in front of the virtual host of an AMQP URL."""
    address = make_url(url)
    with FaultProxy(address.host, address.port) as proxy:
        yield RabbitBroker(url, proxy)

"""RabbitMQ for the publisher conformance suite."""

import time

import pika

from pillarbox.brokers.publishing import Publisher
from pillarbox.events.destination import Destination, Exchange
from pillarbox_lab.brokers import make_publisher
from pillarbox_lab.conformance.publisher_harness import Arrived
from services.access import unique


class RabbitMQ:
    def __init__(self, url: str) -> None:
        self.url = url
        self.too_large = 16 * 1024 * 1024 + 1  # see max_message_size in services/rabbitmq.py
        self.connection = pika.BlockingConnection(pika.URLParameters(url))
        self.channel = self.connection.channel()

    def publisher(self) -> Publisher:
        return make_publisher(self.url, timeout=60)

    def new_destination(self) -> Destination:
        destination = Exchange(unique("exchange"), "things")
        self.create(destination)
        return destination

    def missing_destination(self) -> Destination:
        return Exchange(unique("missing"), "things")

    def create(self, destination: Destination) -> None:
        """Declare an exchange and a bound queue with the same name."""
        self.channel.exchange_declare(destination.name, "direct", durable=True)
        self.channel.queue_declare(destination.name, durable=True, arguments={"x-queue-type": "quorum"})
        self.channel.queue_bind(destination.name, destination.name, destination.routing_key)

    def arrived(self, destination: Destination, at_least: int) -> list[Arrived]:
        channel = self.connection.channel()
        arrived: list[Arrived] = []
        deadline = time.monotonic() + 10
        for method, properties, body in channel.consume(destination.name, auto_ack=True, inactivity_timeout=0.1):
            if method is not None:
                headers = dict(properties.headers)
                arrived.append(Arrived(headers, body, headers.pop("key", None)))
            elif len(arrived) >= at_least or time.monotonic() > deadline:
                break
        channel.close()
        return arrived

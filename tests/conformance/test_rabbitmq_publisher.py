"""Runs the publisher conformance suite against RabbitMQ with quorum queues."""

import time

import pika
import pytest

from pillarbox.brokers.publishing import Publisher
from pillarbox.brokers.registry import make_publisher
from pillarbox.events.destination import Destination, Exchange
from pillarbox_lab.conformance.publisher import PublisherConformance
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


class TestRabbitMQ(PublisherConformance):
    @pytest.fixture
    def under_test(self, rabbitmq_url: str) -> RabbitMQ:
        return RabbitMQ(rabbitmq_url)


class TestRabbitMQ4(PublisherConformance):
    # These slow tests exercise the client rather than the broker, so running them on RabbitMQ 3 is enough.
    test_messages_arrive_once_and_in_order_for_each_key = None  # type: ignore[assignment]
    test_very_large_batch_keeps_its_order = None  # type: ignore[assignment]
    test_threads_may_share_a_publisher = None  # type: ignore[assignment]
    test_publish_returns_after_its_timeout_if_the_broker_freezes_during_a_batch = None  # type: ignore[assignment]
    test_message_that_arrives_without_an_acknowledgement_is_unknown = None  # type: ignore[assignment]
    test_closing_does_not_wait_for_a_frozen_broker = None  # type: ignore[assignment]

    @pytest.fixture
    def under_test(self, rabbitmq4_url: str) -> RabbitMQ:
        return RabbitMQ(rabbitmq4_url)

"""RabbitMQ for the consumer conformance suites."""

from collections.abc import Iterator, Sequence
from uuid import uuid4

import pika
import pytest

from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.message import Message
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.consumer import ConsumerCapabilities
from tests.support.servers.rabbitmq_broker import queue_name

SINGLE_ACTIVE: dict[str, object] = {"x-single-active-consumer": True}


class Rabbit:
    """The suites publish before their consumers exist, so each source is an existing queue.

    They also use a source as a destination, so its exchange has the whole name, including ``queue:``.
    """

    capabilities = ConsumerCapabilities("amqp", broadcast=False, message_ids=False)

    def __init__(self, url: str, arguments: dict[str, object] | None = None) -> None:
        self.broker = url
        self.arguments = arguments
        self.connection = pika.BlockingConnection(pika.URLParameters(url))
        self.channel = self.connection.channel()

    def new_source(self) -> str:
        source = f"queue:source-{uuid4().hex[:8]}"
        self.channel.exchange_declare(source, "fanout", durable=True)
        self.channel.queue_declare(queue_name(source), durable=True, arguments=self.arguments)
        self.channel.queue_bind(queue_name(source), source)
        return source

    def send(self, messages: Sequence[Message]) -> None:
        publisher = open_publisher(self.broker)
        assert all(isinstance(outcome, Confirmed) for outcome in publisher.publish(messages))
        publisher.close()

    def send_raw(self, source: str, body: bytes) -> None:
        self.channel.basic_publish("", queue_name(source), body)

    def unacknowledged(self, source: str, consumer: str) -> int:
        # When a consumer disconnects, RabbitMQ requeues its unacknowledged messages.
        return int(self.channel.queue_declare(queue_name(source), passive=True).method.message_count)


class RabbitBroker:
    @pytest.fixture
    def under_test(self, rabbitmq_url: str) -> Iterator[Rabbit]:
        under_test = Rabbit(rabbitmq_url)
        yield under_test
        under_test.connection.close()

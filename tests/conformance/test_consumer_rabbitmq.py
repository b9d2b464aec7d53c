"""Runs the consumer delivery suite against a real RabbitMQ server and PostgreSQL."""

from collections.abc import Iterator, Sequence
from uuid import uuid4

import pika
import pytest
from sqlalchemy import Engine

from pillarbox.brokers.publishing import Confirmed
from pillarbox.brokers.registry import open_publisher
from pillarbox.events.message import Message
from pillarbox_lab.conformance.consumer import ConsumerCapabilities, DeliveryConformance
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from tests.conformance.shared_database import shared_database
from tests.rabbitmq_broker import queue_name

SINGLE_ACTIVE: dict[str, object] = {"x-single-active-consumer": True}


class Rabbit:
    """The suites publish before their consumers exist, so each source is an existing queue.

    They also use a source as a destination, so its exchange has the whole name, including ``queue:``.
    """

    capabilities = ConsumerCapabilities("amqp", broadcast=False)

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


@pytest.fixture
def under_test(rabbitmq_url: str) -> Iterator[Rabbit]:
    under_test = Rabbit(rabbitmq_url)
    yield under_test
    under_test.connection.close()


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class TestRabbitMQ(DeliveryConformance, HoldConformance):
    def test_each_consumer_name_applies_every_event(self, harness: ConsumerHarness, under_test: Rabbit) -> None:
        """A plain source gives each consumer its own queue, which receives the events from its first start on."""
        broker = f"{under_test.broker}?declare=classic"
        first, second = (harness.recording_consumer(broker=broker, sources=["things"]) for _ in range(2))
        message = harness.message(destination="things")
        with first.start(), second.start() as running:
            harness.send(message)
            running.wait_until(lambda: first.stats.applied == second.stats.applied == 1, 30)
        assert harness.effects() == [message.event_id] * 2

    def test_missing_source_is_reported_at_startup(self, harness: ConsumerHarness, under_test: Rabbit) -> None:
        """By default, the consumer would create the source."""
        under_test.broker += "?declare=no"
        super().test_missing_source_is_reported_at_startup(harness)


class TestRabbitMQ4(TestRabbitMQ):
    """RabbitMQ 4 differs from RabbitMQ 3 in how it requeues prefetched messages."""

    @pytest.fixture
    def under_test(self, rabbitmq4_url: str) -> Iterator[Rabbit]:
        under_test = Rabbit(rabbitmq4_url)
        yield under_test
        under_test.connection.close()

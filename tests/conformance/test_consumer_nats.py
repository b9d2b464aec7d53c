"""Runs the consumer delivery suite against a real NATS server and PostgreSQL."""

from collections.abc import Iterator, Sequence

import pytest
from sqlalchemy import Engine

from pillarbox.brokers.nats.url import durable_name
from pillarbox.brokers.publishing import Confirmed
from pillarbox.brokers.registry import open_publisher
from pillarbox.events.message import Message
from pillarbox_lab.conformance.consumer import ConsumerCapabilities, DeliveryConformance
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from tests.conformance.shared_database import shared_database
from tests.nats_server import Streams


class Nats:
    capabilities = ConsumerCapabilities("nats")

    def __init__(self, url: str) -> None:
        self.broker = url
        self.streams = Streams(url)

    def new_source(self) -> str:
        return self.streams.make()

    def send(self, messages: Sequence[Message]) -> None:
        publisher = open_publisher(self.broker)
        assert all(isinstance(outcome, Confirmed) for outcome in publisher.publish(messages))
        publisher.close()

    def send_raw(self, source: str, body: bytes) -> None:
        self.streams.publish(source, body)

    def unacknowledged(self, source: str, consumer: str) -> int:
        info = self.streams.api(f"CONSUMER.INFO.{source}.{durable_name(consumer, source)}")
        return int(info["num_pending"] + info["num_ack_pending"])


class NatsBroker:
    @pytest.fixture
    def under_test(self, nats_url: str) -> Iterator[Nats]:
        under_test = Nats(nats_url)
        yield under_test
        under_test.streams.close()


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class TestNats(NatsBroker, DeliveryConformance, HoldConformance):
    """Each test gets a new stream."""

"""NATS JetStream for the consumer conformance suites."""

from collections.abc import Iterator, Sequence

import pytest

from pillarbox.brokers.nats.url import durable_name
from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.message import Message
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.consumer import ConsumerCapabilities
from tests.support.servers.nats_server import Streams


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

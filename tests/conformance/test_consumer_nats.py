"""Runs the consumer delivery suite against a real NATS server and PostgreSQL."""

import time
from collections.abc import Iterator, Sequence

import pytest
from sqlalchemy import Engine

from pillarbox.brokers.nats.url import DEAD_STREAM, dead_letter_subject, durable_name
from pillarbox.brokers.publishing import Confirmed
from pillarbox.brokers.registry import open_publisher
from pillarbox.events.message import KEY, Message
from pillarbox_lab.conformance.consumer import ConsumerCapabilities, DeadLetterCopy, DeliveryConformance
from pillarbox_lab.conformance.publisher_harness import Arrived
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
        # Some tests publish the same event twice, and the server's deduplication would drop the second copy.
        publisher = open_publisher(f"{self.broker}?deduplicate=no")
        assert all(isinstance(outcome, Confirmed) for outcome in publisher.publish(messages))
        publisher.close()

    def send_raw(self, source: str, body: bytes) -> None:
        self.streams.publish(source, body)

    def dead_letters(self, name: str, at_least: int) -> list[DeadLetterCopy]:
        source, consumer = name.removesuffix(".dead").rsplit(".", 1)
        deadline = time.monotonic() + 10
        while True:
            letters = self.streams.messages(DEAD_STREAM, dead_letter_subject(source, consumer))
            if len(letters) >= at_least or time.monotonic() > deadline:
                return [DeadLetterCopy(message.key, _headers_with_key(message), message.body) for message in letters]

    def unacknowledged(self, source: str, consumer: str) -> int:
        info = self.streams.api(f"CONSUMER.INFO.{source}.{durable_name(consumer, source)}")
        return int(info["num_pending"] + info["num_ack_pending"])


def _headers_with_key(message: Arrived) -> dict[str, str]:
    """Return the headers including the key, which NATS carries as a header."""
    return message.headers if message.key is None else {**message.headers, KEY: message.key}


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


class TestNats(NatsBroker, DeliveryConformance):
    """Each test gets a new stream."""

"""NATS JetStream for the publisher conformance suite."""

import time
from collections.abc import Iterator

import pytest

from pillarbox.brokers.publishing import Publisher
from pillarbox.events.destination import Destination, Topic
from pillarbox_lab.brokers import make_publisher
from pillarbox_lab.conformance.publisher_harness import Arrived
from services.access import unique
from tests.support.servers.nats_server import Streams


class Nats:
    too_large = 1024 * 1024 + 1  # just above the server's default max_payload

    def __init__(self, url: str) -> None:
        self.url = url
        self.streams = Streams(url)

    def publisher(self) -> Publisher:
        return make_publisher(self.url, timeout=30)

    def new_destination(self) -> Destination:
        return Topic(self.streams.make())

    def missing_destination(self) -> Destination:
        return Topic(unique("missing"))

    def create(self, destination: Destination) -> None:
        self.streams.make(name=destination.name)

    def arrived(self, destination: Destination, at_least: int) -> list[Arrived]:
        deadline = time.monotonic() + 10
        while self.streams.count(destination.name) < at_least and time.monotonic() < deadline:
            time.sleep(0.01)
        return self.streams.messages(destination.name)


class NatsBroker:
    @pytest.fixture
    def under_test(self, nats_url: str) -> Iterator[Nats]:
        under_test = Nats(nats_url)
        yield under_test
        under_test.streams.close()

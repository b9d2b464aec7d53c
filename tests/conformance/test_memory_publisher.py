"""Runs the publisher conformance suite against the in-memory publisher."""

import pytest

from pillarbox.brokers.publishing import Outcome, Rejected
from pillarbox.events.destination import Destination, Topic
from pillarbox.events.message import Message, to_headers
from pillarbox_lab.conformance.publisher import PublisherConformance
from pillarbox_lab.conformance.publisher_harness import Arrived
from services.access import unique
from tests.support.brokers.memory_publisher import MemoryPublisher


class InMemory:
    too_large = 1_000_001
    url = None

    def __init__(self) -> None:
        self.missing: set[str] = set()
        self.shared = MemoryPublisher(self.choose_outcome)

    def choose_outcome(self, message: Message) -> Outcome | None:
        if message.destination in self.missing:
            return Rejected(f"no topic {message.destination!r}", scope="destination", certain=True)
        if len(message.payload) >= self.too_large:
            return Rejected("too large", scope="event", certain=True)
        return None

    def publisher(self) -> MemoryPublisher:
        return self.shared

    def new_destination(self) -> Destination:
        return Topic(unique("topic"))

    def missing_destination(self) -> Destination:
        name = unique("missing")
        self.missing.add(name)
        return Topic(name)

    def create(self, destination: Destination) -> None:
        self.missing.remove(destination.name)

    def arrived(self, destination: Destination, at_least: int) -> list[Arrived]:
        published = [message for message in self.shared.arrived if message.destination == destination.name]
        return [
            Arrived(dict(to_headers(message)), message.payload, message.key, 0, offset)
            for offset, message in enumerate(published)
        ]


class TestMemory(PublisherConformance):
    @pytest.fixture
    def under_test(self) -> InMemory:
        return InMemory()

"""Redis for the publisher and consumer conformance suites."""

from collections.abc import Iterator, Sequence
from contextlib import closing

import pytest

from pillarbox.brokers.publishing import Confirmed, Publisher
from pillarbox.events.destination import Destination, Topic
from pillarbox.events.message import Message
from pillarbox_lab.brokers import make_publisher, open_publisher
from pillarbox_lab.conformance.consumer import ConsumerCapabilities
from pillarbox_lab.conformance.publisher_harness import Arrived
from tests.support.servers.redis_server import Streams


class Redis:
    """The broker for both the publisher and the consumer suites. A confirmed entry is readable at once."""

    capabilities = ConsumerCapabilities("redis", missing_sources=False)
    too_large = 2 * 1024 * 1024 + 1  # just above the test server's proto-max-bulk-len

    def __init__(self, url: str) -> None:
        self.url = self.broker = url
        self.streams = Streams(url)

    def close(self) -> None:
        self.streams.close()

    def publisher(self) -> Publisher:
        return make_publisher(self.url, timeout=60)

    def new_destination(self) -> Destination:
        return Topic(self.streams.new_name())

    def missing_destination(self) -> Destination:
        """Redis creates streams on demand, so return a key that has another type."""
        destination = self.new_destination()
        self.streams.client.set(destination.name, "not a stream")
        return destination

    def create(self, destination: Destination) -> None:
        self.streams.client.delete(destination.name)

    def arrived(self, destination: Destination, at_least: int) -> list[Arrived]:
        return self.streams.messages(destination.name)

    def new_source(self) -> str:
        return self.streams.new_name()

    def send(self, messages: Sequence[Message]) -> None:
        with closing(open_publisher(self.url, timeout=60)) as publisher:
            assert set(publisher.publish(messages)) == {Confirmed()}

    def send_raw(self, source: str, body: bytes) -> None:
        self.streams.client.xadd(source, {"payload": body})

    def unacknowledged(self, source: str, consumer: str) -> int:
        (group,) = (group for group in self.streams.client.xinfo_groups(source) if group["name"] == consumer.encode())
        return int(group["pending"]) + len(self.streams.client.xrange(source, b"(" + group["last-delivered-id"]))


class RedisBroker:
    @pytest.fixture
    def under_test(self, redis_url: str) -> Iterator[Redis]:
        with closing(Redis(redis_url)) as under_test:
            yield under_test

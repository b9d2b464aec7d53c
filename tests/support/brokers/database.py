"""The database broker for the publisher and consumer conformance suites."""

from collections.abc import Sequence
from contextlib import closing

from pillarbox.brokers.database.publisher import DatabasePublisher
from pillarbox.brokers.database.sql.topics import NewRecord, Topics
from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.destination import Destination, Topic
from pillarbox.events.message import Message
from pillarbox_lab.conformance.consumer import ConsumerCapabilities
from pillarbox_lab.conformance.publisher_harness import Arrived
from services.access import unique


class DatabaseUnderTest:
    """The database broker in the database at a SQLAlchemy URL, for both the publisher and the consumer suites."""

    capabilities = ConsumerCapabilities("database", missing_sources=False)
    too_large = 1_000_001

    def __init__(self, database_url: str) -> None:
        self.broker = f"database+{database_url}"
        self.url = None if database_url.startswith("sqlite") else self.broker
        self.topics = Topics(self.broker)
        self.topics.database.create_file()

    def close(self) -> None:
        self.topics.close()

    def publisher(self) -> DatabasePublisher:
        return DatabasePublisher(self.broker, max_record_bytes=1_000_000)

    def new_destination(self) -> Destination:
        return Topic(self.new_source())

    def missing_destination(self) -> None:
        return None  # Publishing creates the topic.

    def create(self, destination: Destination) -> None:
        raise AssertionError("The database broker has no missing topics")

    def arrived(self, destination: Destination, at_least: int) -> list[Arrived]:
        return [
            Arrived(record.headers, record.body, record.key, record.partition, record.offset)
            for record in self.topics.records(destination.name)
        ]

    def new_source(self) -> str:
        return unique("topic")

    def send(self, messages: Sequence[Message]) -> None:
        with closing(DatabasePublisher(self.broker)) as publisher:
            outcomes = publisher.publish(messages)
        assert all(isinstance(outcome, Confirmed) for outcome in outcomes), outcomes

    def send_raw(self, source: str, body: bytes) -> None:
        self.topics.append([NewRecord(source, None, {}, body)])

    def unacknowledged(self, source: str, consumer: str) -> int:
        return sum(found.waiting for found in self.topics.subscriptions() if found[:2] == (consumer, source))

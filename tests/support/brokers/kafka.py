"""Kafka for the consumer conformance suites, and the MySQL database that they use with it."""

from collections.abc import Iterator, Sequence

import pytest
from confluent_kafka import Consumer as Client
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine

from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.message import Message
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.consumer import ConsumerCapabilities
from services.access import bootstrap_of
from tests.support.consumer.shared_database import shared_database
from tests.support.plugins.services_fixtures import MakeTopic


class Kafka:
    capabilities = ConsumerCapabilities("kafka")

    def __init__(self, url: str, admin: AdminClient, make_topic: MakeTopic) -> None:
        self.broker = url
        self.admin = admin
        self.make_topic = make_topic

    def new_source(self) -> str:
        return self.make_topic(3)

    def send(self, messages: Sequence[Message]) -> None:
        publisher = open_publisher(self.broker)
        assert [outcome for outcome in publisher.publish(messages) if not isinstance(outcome, Confirmed)] == []
        publisher.close()

    def send_raw(self, source: str, body: bytes) -> None:
        producer = Producer({"bootstrap.servers": bootstrap_of(self.broker)})
        producer.produce(source, body)
        assert producer.flush(20) == 0

    def unacknowledged(self, source: str, consumer: str) -> int:
        client = self._client(consumer)
        lag = 0
        for committed in client.committed([TopicPartition(source, number) for number in range(3)], timeout=10):
            end = client.get_watermark_offsets(committed, timeout=10)[1]
            lag += end - max(0, committed.offset)
        client.close()
        return lag

    def _client(self, group: str) -> Client:
        return Client({"bootstrap.servers": bootstrap_of(self.broker), "group.id": group, "log_level": 0})


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "mysql", tmp_path_factory) as engine:
        yield engine


class KafkaBroker:
    @pytest.fixture
    def under_test(self, kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic) -> Kafka:
        return Kafka(kafka_url, kafka_admin, make_topic)

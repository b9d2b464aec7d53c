"""Runs the `Source` conformance suites against every broker, without a `Consumer` or a database."""

from collections.abc import Iterator

import pytest
from confluent_kafka.admin import AdminClient

from pillarbox_lab.conformance.consumer_positions import PositionConformance
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.memory import InMemory
from tests.support.brokers.nats import NatsBroker
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.plugins.services_fixtures import MakeTopic


class TestMemory(PositionConformance):
    @pytest.fixture
    def under_test(self) -> InMemory:
        return InMemory()


class TestKafka(PositionConformance):
    @pytest.fixture
    def under_test(self, kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic) -> Kafka:
        return Kafka(kafka_url, kafka_admin, make_topic)


class TestRabbitMQ(PositionConformance):
    @pytest.fixture
    def under_test(self, rabbitmq_url: str) -> Iterator[Rabbit]:
        under_test = Rabbit(rabbitmq_url)
        yield under_test
        under_test.connection.close()


class TestNats(NatsBroker, PositionConformance): ...

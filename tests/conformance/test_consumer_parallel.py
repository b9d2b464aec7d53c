"""Runs the conformance suite for concurrent handlers against every broker, on PostgreSQL and MySQL."""

from collections.abc import Iterator

import pytest
from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_parallel import ParallelConformance, ParallelDeliveryConformance
from tests.conformance.shared_database import shared_database
from tests.conformance.test_consumer_in_memory import InMemory
from tests.conformance.test_consumer_kafka import Kafka
from tests.conformance.test_consumer_nats import NatsBroker
from tests.conformance.test_consumer_rabbitmq import Rabbit
from tests.services_fixtures import MakeTopic

pytestmark = pytest.mark.services


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class InMemoryBroker:
    @pytest.fixture
    def under_test(self) -> InMemory:
        return InMemory()


class KafkaBroker:
    @pytest.fixture
    def under_test(self, kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic) -> Kafka:
        return Kafka(kafka_url, kafka_admin, make_topic)


class RabbitBroker:
    @pytest.fixture
    def under_test(self, rabbitmq_url: str) -> Iterator[Rabbit]:
        under_test = Rabbit(rabbitmq_url)
        yield under_test
        under_test.connection.close()


class TestParallelInMemory(InMemoryBroker, ParallelConformance): ...


class TestParallelKafka(KafkaBroker, ParallelDeliveryConformance): ...


class TestParallelRabbitMQ(RabbitBroker, ParallelDeliveryConformance): ...


class TestParallelNats(NatsBroker, ParallelDeliveryConformance): ...


class TestParallelMySQL(InMemoryBroker, ParallelConformance):
    @pytest.fixture(scope="class")
    @classmethod
    def database(cls, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
        with shared_database(request, "mysql", tmp_path_factory) as engine:
            yield engine

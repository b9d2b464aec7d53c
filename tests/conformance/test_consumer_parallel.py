"""Runs the conformance suite for concurrent handlers against every broker, on PostgreSQL and MySQL."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_parallel import ParallelConformance, ParallelDeliveryConformance
from tests.support.brokers.kafka import KafkaBroker
from tests.support.brokers.memory import InMemoryBroker
from tests.support.brokers.nats import NatsBroker
from tests.support.brokers.rabbitmq import RabbitBroker
from tests.support.consumer.shared_database import shared_database

pytestmark = pytest.mark.services


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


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

"""Runs the batch conformance suites against every broker and every database."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_batches import (
    BatchConformance,
    BatchDeliveryConformance,
    BatchTransactionConformance,
)
from services.access import DATABASES
from tests.support.brokers.kafka import KafkaBroker
from tests.support.brokers.memory import InMemoryBroker
from tests.support.brokers.nats import NatsBroker
from tests.support.brokers.rabbitmq import RabbitBroker
from tests.support.consumer.shared_database import shared_database

DEFAULT_SERVERS = {"postgres", "mysql"}
DATABASE_PARAMS = [
    "sqlite",
    *(pytest.param(name, marks=() if name in DEFAULT_SERVERS else pytest.mark.long) for name in DATABASES),
]


pytestmark = pytest.mark.services


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class TestBatchesInMemory(InMemoryBroker, BatchConformance): ...


class TestBatchesKafka(KafkaBroker, BatchDeliveryConformance): ...


class TestBatchesRabbitMQ(RabbitBroker, BatchDeliveryConformance): ...


class TestBatchesNats(NatsBroker, BatchDeliveryConformance): ...


class TestBatchesOnDatabases(InMemoryBroker, BatchTransactionConformance):
    @pytest.fixture(scope="class", params=DATABASE_PARAMS)
    @classmethod
    def database(cls, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
        with shared_database(request, request.param, tmp_path_factory) as engine:
            yield engine

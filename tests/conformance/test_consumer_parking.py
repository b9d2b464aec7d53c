"""Runs the conformance suites for parking and for handlers without a transaction against every database."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_parking import ParkingConformance
from pillarbox_lab.conformance.consumer_without_transaction import SlowHandlerConformance, WithoutTransactionConformance
from services.access import DATABASES
from tests.support.brokers.kafka import KafkaBroker
from tests.support.brokers.memory import InMemoryBroker
from tests.support.brokers.nats import NatsBroker
from tests.support.brokers.rabbitmq import RabbitBroker
from tests.support.consumer.shared_database import shared_database
from tests.support.plugins.matrix import MAIN_DATABASES


@pytest.fixture(scope="class")
def database(
    request: pytest.FixtureRequest, database_name: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Engine]:
    with shared_database(request, database_name, tmp_path_factory) as engine:
        yield engine


class TestParking(InMemoryBroker, ParkingConformance, WithoutTransactionConformance):
    @pytest.fixture(scope="class", params=["sqlite", *MAIN_DATABASES])
    @classmethod
    def database_name(cls, request: pytest.FixtureRequest) -> str:
        return str(request.param)


@pytest.mark.long
class TestParkingOnOtherDatabases(TestParking):
    @pytest.fixture(scope="class", params=[name for name in DATABASES if name not in MAIN_DATABASES])
    @classmethod
    def database_name(cls, request: pytest.FixtureRequest) -> str:
        return str(request.param)


@pytest.mark.long
@pytest.mark.services
class SlowHandlers(SlowHandlerConformance):
    @pytest.fixture(scope="class")
    @classmethod
    def database_name(cls) -> str:
        return "postgres"


class TestSlowHandlersKafka(KafkaBroker, SlowHandlers): ...


class TestSlowHandlersRabbitMQ(RabbitBroker, SlowHandlers): ...


class TestSlowHandlersNats(NatsBroker, SlowHandlers): ...

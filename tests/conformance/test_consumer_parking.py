"""Runs the conformance suites for parking and for handlers without a transaction against every database."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_parking import ParkingConformance
from pillarbox_lab.conformance.consumer_without_transaction import SlowHandlerConformance, WithoutTransactionConformance
from services.access import DATABASES
from tests.conformance.shared_database import shared_database
from tests.conformance.test_consumer_nats import NatsBroker
from tests.conformance.test_consumer_parallel import InMemoryBroker, KafkaBroker, RabbitBroker
from tests.matrix import MAIN_DATABASES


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

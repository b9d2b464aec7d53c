"""Runs the conformance suites for parking and for handlers without a transaction against every database."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_parking import ParkingConformance
from pillarbox_lab.conformance.consumer_without_transaction import WithoutTransactionConformance
from tests.conformance.shared_database import shared_database
from tests.conformance.test_consumer_in_memory import InMemory
from tests.servers import DATABASES


class TestParking(ParkingConformance, WithoutTransactionConformance):
    @pytest.fixture
    def under_test(self) -> InMemory:
        return InMemory()

    @pytest.fixture(scope="class", params=["sqlite", *DATABASES])
    @classmethod
    def database_name(cls, request: pytest.FixtureRequest) -> str:
        return str(request.param)

    @pytest.fixture(scope="class")
    @classmethod
    def database(
        cls, request: pytest.FixtureRequest, database_name: str, tmp_path_factory: pytest.TempPathFactory
    ) -> Iterator[Engine]:
        with shared_database(request, database_name, tmp_path_factory) as engine:
            yield engine

"""Runs the delivery suite against the in-memory broker, and the transaction suite against every database."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer import (
    DeliveryConformance,
    TransactionConformance,
)
from services.access import DATABASES
from tests.support.brokers.memory import InMemory
from tests.support.consumer.shared_database import shared_database


@pytest.fixture
def under_test() -> InMemory:
    return InMemory()


class TestMemory(DeliveryConformance):
    @pytest.fixture
    def database(self, sqlite_url: str) -> Iterator[Engine]:
        engine = consumer_engine(sqlite_url)
        install(engine, ["inbox"])
        yield engine
        engine.dispose()


class TestDatabases(TransactionConformance):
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

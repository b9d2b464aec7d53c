"""Runs the delivery suite against the in-memory broker, and the transaction suite against every database."""

from collections.abc import Iterator, Sequence
from uuid import uuid4

import pytest
from sqlalchemy import Engine

from pillarbox.brokers.memory.source import MemoryBroker
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.events.message import Message
from pillarbox_lab.conformance.consumer import (
    ConsumerCapabilities,
    DeliveryConformance,
    TransactionConformance,
)
from services.access import DATABASES
from tests.conformance.shared_database import shared_database


class InMemory:
    capabilities = ConsumerCapabilities("memory")

    def __init__(self) -> None:
        self.broker = MemoryBroker()

    def new_source(self) -> str:
        name = f"source-{uuid4().hex[:8]}"
        self.broker.declare(name)
        return name

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self.broker.send(message)

    def send_raw(self, source: str, body: bytes) -> None:
        self.broker.publish(source, body, {})

    def unacknowledged(self, source: str, consumer: str) -> int:
        return self.broker.unacknowledged(source, consumer)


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

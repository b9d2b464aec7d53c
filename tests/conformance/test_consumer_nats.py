"""Runs the consumer delivery suite against a real NATS server and PostgreSQL."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer import DeliveryConformance, OperationsConformance
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from tests.support.brokers.nats import NatsBroker
from tests.support.consumer.shared_database import shared_database


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class TestNats(NatsBroker, DeliveryConformance, HoldConformance, OperationsConformance):
    """Each test gets a new stream."""

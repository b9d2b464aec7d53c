"""Runs the failure policy conformance suite. The policies do not depend on the broker."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_policies import PolicyConformance
from tests.support.brokers.memory import InMemoryBroker
from tests.support.consumer.shared_database import shared_database

pytestmark = pytest.mark.services


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class TestPolicies(InMemoryBroker, PolicyConformance): ...

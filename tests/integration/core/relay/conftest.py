"""Fixtures that run every test in this package on MySQL and PostgreSQL."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.relay.process_harness import RelayHarness


@pytest.fixture(params=["mysql", "postgres"])
def database_name(request: pytest.FixtureRequest) -> str:
    """Override the default list of databases."""
    return str(request.param)


@pytest.fixture
def harness(database_url: str, tmp_path: Path) -> Iterator[RelayHarness]:
    harness = RelayHarness(database_url, "orders", tmp_path)
    yield harness
    harness.close()


@pytest.fixture
def broker() -> MemoryPublisher:
    """Return an in-memory broker that records the messages it receives."""
    return MemoryPublisher()

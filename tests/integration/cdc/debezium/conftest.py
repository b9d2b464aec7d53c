"""Fixtures for Kafka Connect and for an outbox that is managed with `pillarbox debezium`."""

from collections.abc import Iterator

import pytest

from tests.acceptance.conftest import inline as inline
from tests.acceptance.processes import Inline
from tests.integration.cdc.debezium.harness import DebeziumHarness, OpenHarness, open_debezium_harness
from tests.kafka_connect import kafka_connect
from tests.services_fixtures import MakeTopic, require_server


@pytest.fixture(scope="package")
def connect_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with kafka_connect(require_server(request, "kafka").url) as url:
        yield url


@pytest.fixture
def harness_for(inline: Inline, connect_url: str, kafka_url: str, make_topic: MakeTopic) -> OpenHarness:
    return lambda url, prefix="": open_debezium_harness(inline, connect_url, url, kafka_url, make_topic(3), prefix)


@pytest.fixture
def harness(harness_for: OpenHarness, database_url: str) -> Iterator[DebeziumHarness]:
    with harness_for(database_url) as opened:
        yield opened

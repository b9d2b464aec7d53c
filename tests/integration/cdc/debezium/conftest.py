"""Kafka Connect, and an outbox that is driven by `pillarbox cdc`."""

from collections.abc import Iterator

import pytest

from tests.acceptance.conftest import inline as inline
from tests.acceptance.processes import Inline
from tests.integration.cdc.debezium.shop import OpenShop, Shop, open_shop
from tests.kafka_connect import kafka_connect
from tests.services_fixtures import MakeTopic, _need


@pytest.fixture(scope="package")
def connect_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with kafka_connect(_need(request, "kafka").url) as url:
        yield url


@pytest.fixture
def shop_on(inline: Inline, connect_url: str, kafka_url: str, make_topic: MakeTopic) -> OpenShop:
    return lambda url, prefix="": open_shop(inline, connect_url, url, kafka_url, make_topic(3), prefix)


@pytest.fixture
def shop(shop_on: OpenShop, database_url: str) -> Iterator[Shop]:
    with shop_on(database_url) as opened:
        yield opened

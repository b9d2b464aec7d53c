"""Runs the publisher and consumer conformance suites against Redis. The long tests add Valkey and Redis 7.0."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer import DeliveryConformance, OperationsConformance
from pillarbox_lab.conformance.consumer_batches import BatchDeliveryConformance
from pillarbox_lab.conformance.consumer_control import ControlConformance
from pillarbox_lab.conformance.consumer_parallel import ParallelDeliveryConformance
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from pillarbox_lab.conformance.consumer_positions import PositionConformance
from pillarbox_lab.conformance.consumer_without_transaction import SlowHandlerConformance
from pillarbox_lab.conformance.publisher import PublisherConformance
from services.redis import OLDEST_REDIS, VALKEY
from tests.support.brokers.redis import Redis, RedisBroker
from tests.support.consumer.shared_database import shared_database
from tests.support.servers.redis_server import own_redis


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class TestPublisher(RedisBroker, PublisherConformance): ...


class TestSource(RedisBroker, PositionConformance): ...


class TestDelivery(RedisBroker, DeliveryConformance, HoldConformance, OperationsConformance): ...


@pytest.mark.long
class TestConsumerFeatures(
    RedisBroker,
    ParallelDeliveryConformance,
    BatchDeliveryConformance,
    ControlConformance,
    SlowHandlerConformance,
): ...


@pytest.mark.long
@pytest.mark.services
class OtherServers:
    @pytest.fixture(params=[VALKEY, OLDEST_REDIS])
    def under_test(self, request: pytest.FixtureRequest) -> Iterator[Redis]:
        with own_redis(package=request.param) as server, closing(Redis(server.url)) as under_test:
            yield under_test


class TestPublisherOnOtherServers(OtherServers, PublisherConformance): ...


class TestConsumerOnOtherServers(OtherServers, DeliveryConformance, PositionConformance): ...

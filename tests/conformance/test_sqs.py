"""Runs the publisher and consumer suites against SQS queues on ElasticMQ."""

from collections.abc import Iterator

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
from tests.support.brokers.sqs import SqsBroker
from tests.support.consumer.shared_database import shared_database
from tests.support.servers.sqs_server import behind_proxy


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class TestFifoPublisher(SqsBroker, PublisherConformance):
    @pytest.mark.long
    def test_very_large_batch_keeps_its_order(self, harness):
        super().test_very_large_batch_keeps_its_order(harness)

    @pytest.mark.long
    @pytest.mark.parametrize("keys", [1, 7, 600])
    def test_messages_arrive_once_and_in_order_for_each_key(self, harness, keys):
        super().test_messages_arrive_once_and_in_order_for_each_key(harness, keys)

    @pytest.mark.long
    def test_threads_may_share_a_publisher(self, harness):
        super().test_threads_may_share_a_publisher(harness)


class TestFifoDelivery(SqsBroker, DeliveryConformance, HoldConformance, OperationsConformance):
    @pytest.fixture
    def proxied_url(self, under_test):
        with behind_proxy(under_test.url) as proxied_url:
            yield proxied_url


@pytest.mark.long
class TestFifoSource(SqsBroker, PositionConformance): ...


@pytest.mark.long
class TestFifoConsumer(
    SqsBroker, ParallelDeliveryConformance, BatchDeliveryConformance, ControlConformance, SlowHandlerConformance
): ...

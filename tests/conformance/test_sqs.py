"""Runs the publisher and consumer suites against SQS queues on ElasticMQ."""

from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import cached_property

import pytest
from sqlalchemy import Engine

from pillarbox.brokers.publishing import Confirmed, Publisher
from pillarbox.brokers.registry import make_publisher
from pillarbox.events.destination import Destination, Topic
from pillarbox.events.message import Message
from pillarbox_lab.conformance.consumer import ConsumerCapabilities, DeliveryConformance
from pillarbox_lab.conformance.consumer_batches import BatchDeliveryConformance
from pillarbox_lab.conformance.consumer_control import ControlConformance
from pillarbox_lab.conformance.consumer_parallel import ParallelDeliveryConformance
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from pillarbox_lab.conformance.consumer_positions import PositionConformance
from pillarbox_lab.conformance.consumer_without_transaction import SlowHandlerConformance
from pillarbox_lab.conformance.publisher import PublisherConformance
from pillarbox_lab.conformance.publisher_harness import Arrived
from pillarbox_lab.conformance.publisher_outages import Proxied
from tests.conformance.shared_database import shared_database
from tests.sqs_server import Queues, behind_proxy


class Sqs:
    """Implements both `PublisherUnderTest` and `BrokerUnderTest`."""

    capabilities = ConsumerCapabilities("sqs", broadcast=False, several_consumers=False)
    too_large = 1024 * 1024 + 1

    def __init__(self, url: str, *, fifo: bool = True) -> None:
        self.url = self.broker = url
        self.queues = Queues(url)
        self.fifo = fifo

    def publisher(self) -> Publisher:
        return make_publisher(self.url, timeout=60)

    def new_destination(self) -> Destination:
        self.create(destination := self.missing_destination())
        return destination

    def missing_destination(self) -> Destination:
        return Topic(self.queues.new_name(fifo=self.fifo))

    def create(self, destination: Destination) -> None:
        self.queues.make(destination.name)

    def arrived(self, destination: Destination, at_least: int) -> list[Arrived]:
        return self.queues.take(destination.name, at_least)

    def new_source(self) -> str:
        return self.new_destination().name

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:  # One at a time, because some tests rely on the order of different keys.
            assert self._sender.publish([message]) == [Confirmed()]

    def send_raw(self, source: str, body: bytes) -> None:
        self.queues.send(source, b64encode(body).decode(), bodyEncoding="base64")  # SQS accepts only text.

    def unacknowledged(self, source: str, consumer: str) -> int:
        return self.queues.count(source)

    def close(self) -> None:
        self._sender.close()
        self.queues.close()

    @cached_property
    def _sender(self) -> Publisher:
        return self.publisher()


class SqsBroker:
    fifo = True

    @pytest.fixture
    def under_test(self, sqs_url: str) -> Iterator[Sqs]:
        with closing(Sqs(sqs_url, fifo=self.fifo)) as under_test:
            yield under_test

    @pytest.fixture
    def proxied(self, under_test: Sqs) -> Iterator[Proxied]:
        with behind_proxy(under_test.url) as (proxy, url):
            yield Proxied(under_test, proxy, lambda timeout: make_publisher(url, timeout=timeout))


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


class TestFifoDelivery(SqsBroker, DeliveryConformance, HoldConformance): ...


@pytest.mark.long
class TestFifoSource(SqsBroker, PositionConformance): ...


@pytest.mark.long
class TestFifoConsumer(
    SqsBroker, ParallelDeliveryConformance, BatchDeliveryConformance, ControlConformance, SlowHandlerConformance
): ...

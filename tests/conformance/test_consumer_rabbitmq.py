"""Runs the consumer delivery suite against a real RabbitMQ server and PostgreSQL."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer import DeliveryConformance, OperationsConformance
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.consumer.shared_database import shared_database
from tests.support.servers.rabbitmq_management import with_api


@pytest.fixture
def under_test(rabbitmq_url: str) -> Iterator[Rabbit]:
    under_test = Rabbit(rabbitmq_url)
    yield under_test
    under_test.connection.close()


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


class TestRabbitMQ(DeliveryConformance, HoldConformance):
    def test_each_consumer_name_applies_every_event(self, harness: ConsumerHarness, under_test: Rabbit) -> None:
        """A plain source gives each consumer its own queue, which receives the events from its first start on."""
        broker = f"{under_test.broker}?declare=classic"
        first, second = (harness.recording_consumer(broker=broker, sources=["things"]) for _ in range(2))
        message = harness.message(destination="things")
        with first.start(), second.start() as running:
            harness.send(message)
            running.wait_until(lambda: first.stats.applied == second.stats.applied == 1, 30)
        assert harness.effects() == [message.event_id] * 2

    def test_missing_source_is_reported_at_startup(self, harness: ConsumerHarness, under_test: Rabbit) -> None:
        """By default, the consumer would create the source."""
        under_test.broker += "?declare=no"
        super().test_missing_source_is_reported_at_startup(harness)


class TestRabbitMQ4(TestRabbitMQ):
    """RabbitMQ 4 differs from RabbitMQ 3 in how it requeues prefetched messages."""

    @pytest.fixture
    def under_test(self, rabbitmq4_url: str) -> Iterator[Rabbit]:
        under_test = Rabbit(rabbitmq4_url)
        yield under_test
        under_test.connection.close()


@pytest.mark.long
class TestOperations(OperationsConformance):
    @pytest.fixture(autouse=True)
    def use_management_api(self, under_test: Rabbit) -> None:
        """Only the management API counts the messages that a process has fetched."""
        under_test.broker = with_api(under_test.broker)

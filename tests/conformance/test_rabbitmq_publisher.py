"""Runs the publisher conformance suite against RabbitMQ with quorum queues."""

import pytest

from pillarbox_lab.conformance.publisher import PublisherConformance
from tests.support.brokers.rabbitmq_publishing import RabbitMQ


class TestRabbitMQ(PublisherConformance):
    @pytest.fixture
    def under_test(self, rabbitmq_url: str) -> RabbitMQ:
        return RabbitMQ(rabbitmq_url)


class TestRabbitMQ4(PublisherConformance):
    # These slow tests exercise the client rather than the broker, so running them on RabbitMQ 3 is enough.
    test_messages_arrive_once_and_in_order_for_each_key = None  # type: ignore[assignment]
    test_very_large_batch_keeps_its_order = None  # type: ignore[assignment]
    test_threads_may_share_a_publisher = None  # type: ignore[assignment]
    test_publish_returns_after_its_timeout_if_the_broker_freezes_during_a_batch = None  # type: ignore[assignment]
    test_message_that_arrives_without_an_acknowledgement_is_unknown = None  # type: ignore[assignment]
    test_closing_does_not_wait_for_a_frozen_broker = None  # type: ignore[assignment]

    @pytest.fixture
    def under_test(self, rabbitmq4_url: str) -> RabbitMQ:
        return RabbitMQ(rabbitmq4_url)

"""Runs the consumer delivery suite against a real Kafka cluster and MySQL."""

import pytest
from confluent_kafka.admin import AdminClient

from pillarbox_lab.conformance.consumer import DeliveryConformance
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.kafka import database as database
from tests.support.plugins.services_fixtures import MakeTopic


@pytest.fixture
def under_test(kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic) -> Kafka:
    return Kafka(kafka_url, kafka_admin, make_topic)


class TestKafka(DeliveryConformance, HoldConformance):
    """Each test gets a new topic."""

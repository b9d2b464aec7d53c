"""Runs the consumer delivery suite against a real Kafka cluster and MySQL."""

import pytest
from confluent_kafka.admin import AdminClient

from pillarbox_lab.conformance.consumer import DeliveryConformance, OperationsConformance
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from services.access import unique
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.kafka import database as database
from tests.support.plugins.services_fixtures import MakeTopic


@pytest.fixture
def under_test(kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic) -> Kafka:
    return Kafka(kafka_url, kafka_admin, make_topic)


class TestKafka(DeliveryConformance, HoldConformance):
    """Each test gets a new topic."""


@pytest.mark.long
@pytest.mark.services
class TestOperations(OperationsConformance):
    """Clients would bypass a proxy in front of the shared cluster, so this uses a broker that advertises its proxy."""

    @pytest.fixture
    def under_test(self, proxied_kafka) -> Kafka:
        url = f"kafka://{proxied_kafka.direct}"
        return Kafka(url, proxied_kafka.admin(), lambda *_, **__: proxied_kafka.topic(unique("t"), 3))

    @pytest.fixture
    def proxied_url(self, proxied_kafka):
        return proxied_kafka.proxy, proxied_kafka.url

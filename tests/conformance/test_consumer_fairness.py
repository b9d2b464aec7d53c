"""Runs the fairness suite on PostgreSQL and MySQL, with the database broker, Kafka and RabbitMQ."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from sqlalchemy import Engine

from pillarbox import install
from pillarbox_lab.conformance.consumer_fairness import FairnessConformance
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.brokers.kafka import KafkaBroker
from tests.support.brokers.rabbitmq import RabbitBroker
from tests.support.consumer.shared_database import shared_database
from tests.support.plugins.matrix import MAIN_DATABASES

pytestmark = pytest.mark.services


@pytest.fixture(scope="module", params=MAIN_DATABASES)
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        install(engine, ["outbox"])
        yield engine


@pytest.mark.matrix("each_case")
class TestDatabaseBroker(FairnessConformance):
    @pytest.fixture
    def under_test(self, database: Engine) -> Iterator[DatabaseUnderTest]:
        with closing(DatabaseUnderTest(database.url.render_as_string(hide_password=False))) as under_test:
            yield under_test


@pytest.mark.long
class TestKafka(KafkaBroker, FairnessConformance): ...


@pytest.mark.long
class TestRabbitMQ(RabbitBroker, FairnessConformance): ...

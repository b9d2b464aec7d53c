"""Runs the fairness suite on PostgreSQL and MySQL, with the database broker, Kafka and RabbitMQ."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from sqlalchemy import Engine

from pillarbox import install
from pillarbox_lab.conformance.consumer_fairness import FairnessConformance
from tests.conformance.shared_database import shared_database
from tests.conformance.test_consumer_parallel import KafkaBroker, RabbitBroker
from tests.conformance.test_database_broker import DatabaseUnderTest
from tests.matrix import MAIN_DATABASES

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

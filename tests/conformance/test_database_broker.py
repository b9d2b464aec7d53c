"""Runs the conformance suites against the database broker. CI runs each test on only one of the databases."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from sqlalchemy import Engine

from pillarbox.core.consumer.threads import polling
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer import DeliveryConformance, OperationsConformance
from pillarbox_lab.conformance.consumer_batches import BatchDeliveryConformance
from pillarbox_lab.conformance.consumer_control import ControlConformance
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from pillarbox_lab.conformance.consumer_parallel import ParallelDeliveryConformance
from pillarbox_lab.conformance.consumer_parking import HoldConformance
from pillarbox_lab.conformance.consumer_positions import PositionConformance
from pillarbox_lab.conformance.consumer_without_transaction import SlowHandlerConformance
from pillarbox_lab.conformance.publisher import PublisherConformance
from services.access import fresh_database, unique
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.plugins.services_fixtures import require_server


@pytest.fixture(scope="module")
def server_databases() -> Iterator[tuple[ExitStack, dict[str, str]]]:
    """The tests of this module share one database per server, because each test has its own topics."""
    with ExitStack() as stack:
        yield stack, {}


class OnDatabaseBroker:
    """Provides the fixtures of the suites. The inbox is in a SQLite file of its own."""

    @pytest.fixture(autouse=True)
    def short_ack_delay(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Most of these tests wait for acknowledgments, which would take a second each time."""
        monkeypatch.setattr(polling, "MAX_ACK_DELAY_SECONDS", 0.05)

    @pytest.fixture(params=["sqlite", "postgres", "mysql", "mariadb"])
    def under_test(
        self, request: pytest.FixtureRequest, tmp_path: Path, server_databases: tuple[ExitStack, dict[str, str]]
    ) -> Iterator[DatabaseUnderTest]:
        stack, urls = server_databases
        if request.param != "sqlite" and request.param not in urls:
            urls[request.param] = stack.enter_context(fresh_database(require_server(request, request.param).url))
            install(urls[request.param], ["outbox"])
        with closing(DatabaseUnderTest(urls.get(request.param, f"sqlite:///{tmp_path / 'broker.db'}"))) as under_test:
            yield under_test

    @pytest.fixture
    def database(self, sqlite_url: str) -> Iterator[Engine]:
        engine = consumer_engine(sqlite_url)
        install(engine, ["inbox"])
        yield engine
        engine.dispose()


@pytest.mark.matrix("each_case")
class TestPublisher(OnDatabaseBroker, PublisherConformance): ...


@pytest.mark.matrix("each_case")
class TestSource(OnDatabaseBroker, PositionConformance): ...


@pytest.mark.matrix("each_case")
class TestDeliveries(OnDatabaseBroker, DeliveryConformance, HoldConformance):
    def test_missing_source_is_reported_at_startup(self, harness: ConsumerHarness) -> None:
        """The database broker differs from other brokers: it creates a missing topic instead of reporting it."""
        topic = unique("missing")
        consumer = harness.recording_consumer(sources=[topic])
        with consumer.start() as running:
            harness.send(harness.message(destination=topic))
            running.wait_until(lambda: consumer.stats.applied == 1)


@pytest.mark.long
class TestParallel(OnDatabaseBroker, ParallelDeliveryConformance):
    @pytest.fixture
    def database(self, postgres_url: str) -> Iterator[Engine]:
        """On SQLite, handlers cannot run at the same time."""
        engine = consumer_engine(postgres_url)
        install(engine, ["inbox"])
        yield engine
        engine.dispose()


@pytest.mark.long
class TestBatches(OnDatabaseBroker, BatchDeliveryConformance): ...


@pytest.mark.long
class TestControl(OnDatabaseBroker, ControlConformance): ...


@pytest.mark.long
class TestSlowHandlers(OnDatabaseBroker, SlowHandlerConformance): ...


@pytest.mark.long
class TestOperations(OnDatabaseBroker, OperationsConformance): ...

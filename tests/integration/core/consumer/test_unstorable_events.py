"""A failed event, or its error, is something that the database cannot store as it is."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

from pillarbox import Received, install
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing, write_effect
from services.access import unique
from tests.support.brokers.memory import InMemory


def levels_of_parking_problems(caplog: pytest.LogCaptureFixture) -> set[str]:
    return {record.levelname for record in caplog.records if "cannot be parked" in record.getMessage()}


def test_event_too_large_to_park_stays_in_the_broker_and_blocks_only_its_key(
    mariadb_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    engine = consumer_engine(mariadb_url)
    install(engine, ["inbox"])
    with engine.connect() as connection:
        limit = connection.scalar(text("SELECT @@max_allowed_packet"))
    harness = ConsumerHarness(InMemory(), engine)
    consumer = harness.consumer(prefetch_bytes=2 * limit)

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        if event.payload.n == 1:
            raise ConnectionError("the service is down")
        write_effect(session, event.id, str(event.payload.n))

    harness.send(harness.message(payload=b'{"n":1}' + b" " * limit), harness.message(2))
    with consumer.start() as running:
        running.wait_until(lambda: "max_allowed_packet" in str(consumer.health().errors), WAIT)
        harness.send(harness.message(3, key="other"))
        running.wait_until(lambda: consumer.stats.acknowledged, WAIT)
        assert consumer.health()[:2] == (True, False)
        running.wait_until(lambda: "ERROR" in levels_of_parking_problems(caplog), WAIT)
    assert (harness.notes(), consumer.stats.acknowledged, harness.parked(consumer)) == (["3"], 1, [])

    with harness.recording_consumer(consumer.name).start() as running:
        running.wait_until(lambda: running.stats.applied == 2, WAIT)
    assert harness.notes() == ["3", "1", "2"]
    engine.dispose()


@pytest.fixture(params=["pillarbox", "application"])
def latin1(request: pytest.FixtureRequest, postgres_url: str) -> Iterator[Engine]:
    """With the application's engine, the driver rejects other characters. With Pillarbox's, the server does."""
    admin, name = create_engine(postgres_url, isolation_level="AUTOCOMMIT"), unique("latin1")
    with admin.connect() as connection:
        connection.execute(text(f"CREATE DATABASE {name} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0"))
        url = admin.url.set(database=name).render_as_string(hide_password=False)
        engine = consumer_engine(url) if request.param == "pillarbox" else create_engine(url)
        try:
            install(engine, ["inbox"])
            yield engine
        finally:
            engine.dispose()
            connection.execute(text(f"DROP DATABASE {name} WITH (FORCE)"))
    admin.dispose()


@pytest.mark.matrix("once")
def test_error_that_the_database_cannot_encode_is_stored_with_escapes(
    latin1: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    harness, keys = ConsumerHarness(InMemory(), latin1), list[str | None]()
    consumer = harness.consumer()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        keys.append(event.key)
        raise ValueError("more than 5 €")

    harness.send(harness.message(key="订单", aggregate_id="订单"))
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 1)
        running.wait_until(lambda: consumer.health().ready, WAIT)
    (dead,) = harness.dead_letters(consumer)
    assert (dead.error, dead.attempts, keys) == ("ValueError: more than 5 \\u20ac", 3, ["订单"] * 3)
    assert levels_of_parking_problems(caplog) == {"WARNING"}

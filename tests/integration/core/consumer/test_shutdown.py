"""A handler that a shutdown cannot interrupt keeps its key, so that no other process runs that key beside it."""

import threading
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta

import pytest
from sqlalchemy import select

from pillarbox import Received
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.db.schema import inbox_hold
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing
from services.waiting import wait_until
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.deadlines import FOREVER
from tests.support.plugins.matrix import MAIN_DATABASES


@pytest.fixture
def harness(database_url: str) -> Iterator[ConsumerHarness]:
    install(database_url, ["outbox", "inbox"])
    engine = consumer_engine(database_url)
    with closing(DatabaseUnderTest(database_url)) as broker:
        yield ConsumerHarness(broker, engine)
    engine.dispose()


@pytest.mark.matrix("once")
@pytest.mark.parametrize("database_name", MAIN_DATABASES, indirect=True)
@pytest.mark.parametrize("blocking", [0, 3], ids=["a new event", "a later event of a claim"])
def test_a_handler_that_outlasts_the_shutdown_keeps_its_key_for_a_lease(
    harness: ConsumerHarness, blocking: int
) -> None:
    consumer = harness.consumer(shutdown_timeout=0.1, lease=FOREVER)
    entered, proceed = threading.Event(), threading.Event()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing]) -> None:
        if (event.payload.n, event.attempt) == (1, 1):  # The later events are parked, and then share a claim.
            raise ConnectionError
        if event.payload.n == blocking:
            entered.set()
            proceed.wait(FOREVER)

    messages = [harness.message(n) for n in range(5)]
    harness.send(*messages)
    running = consumer.start()
    try:
        assert entered.wait(WAIT)
        with pytest.raises(TimeoutError, match="still running"):
            running.stop()
        wait_until(lambda: not running.alive)
        with harness.database.connect() as connection:
            hold = connection.execute(select(inbox_hold)).one()
        assert hold.due_at - hold.scheduled_at > timedelta(seconds=FOREVER - 1)
        assert harness.parked(consumer)[0].event_id == messages[blocking].event_id
    finally:
        proceed.set()

"""Each database has its own statements that check for a hold: one for a single event, and one for a batch."""

from collections.abc import Iterator

import pytest

from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from pillarbox_lab.conformance.consumer_parking import failing_consumer
from services.access import DATABASES
from tests.support.brokers.memory import InMemory
from tests.support.consumer.shared_database import shared_database


@pytest.fixture(params=["sqlite", *DATABASES])
def harness(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsumerHarness]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield ConsumerHarness(InMemory(), engine)


@pytest.mark.matrix("once")
def test_a_hold_stops_a_new_event_and_a_new_batch(harness: ConsumerHarness) -> None:
    for numbers in ([0], [1], [2, 3]):  # Each new consumer can learn of the hold only from the database.
        consumer = failing_consumer(
            harness, {0}, "stock", batch=len(numbers), on_error={ConnectionError: "dead_letter"}
        )
        harness.send(*map(harness.message, numbers))
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, len(numbers))
        assert harness.notes() == []
    assert [row.state for row in harness.parked(consumer)] == ["DEAD", "HELD", "HELD", "HELD"]

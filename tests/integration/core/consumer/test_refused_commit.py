"""A database can accept all of a handler's statements and then refuse the commit, as with Django's foreign keys."""

from collections.abc import Iterator

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from tests.support.brokers.memory import InMemory
from tests.support.consumer.shared_database import shared_database

pytestmark = pytest.mark.services


@pytest.fixture
def harness(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsumerHarness]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield ConsumerHarness(InMemory(), engine)


@pytest.mark.parametrize("batch", [1, 2])
def test_an_event_that_violates_a_deferred_constraint_is_not_applied(harness: ConsumerHarness, batch: int) -> None:
    with harness.database.begin() as connection:
        connection.execute(text("CREATE TABLE seat (number int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
    consumer = harness.consumer(batch=batch)

    @consumer.on("thing.happened")
    def book_seat(event: Received[Thing], session: Session) -> None:
        session.execute(text("INSERT INTO seat VALUES (1)"))
        write_effect(session, event.id)

    first, second = harness.message(), harness.message()
    harness.send(first, second)
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 2)
    assert (harness.effects(), consumer.stats.applied) == ([first.event_id], 1)
    (dead_letter,) = harness.dead_letters(consumer)
    assert dead_letter.event_id == second.event_id
    assert "seat_number_key" in dead_letter.error

"""Rules that keep the events of a key in order, and that keep a handler from running twice."""

from collections.abc import Iterator
from functools import partial

import pytest
from sqlalchemy import Engine

from pillarbox import Received
from pillarbox.core.inbox.sql.records import insert_records
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing
from tests.support.brokers.memory import InMemory
from tests.support.consumer.holds import KEY, Key
from tests.support.consumer.shared_database import shared_database


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "sqlite", tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def harness(database: Engine) -> ConsumerHarness:
    return ConsumerHarness(InMemory(), database)


def test_payload_that_cannot_be_decoded_is_not_overtaken_in_its_batch(harness: ConsumerHarness) -> None:
    consumer = harness.recording_consumer(batch=10)
    harness.send(harness.message(1), harness.message(payload=b'{"n":"text"}'), harness.message(3))
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 3)
    assert harness.notes() == ["1"]


def test_parked_event_that_another_process_has_recorded_does_not_run_again(harness: ConsumerHarness) -> None:
    consumer, calls = harness.consumer(on_error={ValueError: "dead_letter"}), list[int]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing]) -> None:
        calls.append(event.payload.n)
        if len(calls) == 1:
            raise ValueError

    harness.send(message := harness.message(1))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.dead, WAIT)
        with harness.database.begin() as connection:  # as the release of a lost claim does
            insert_records(connection, consumer.name, [message.event_id])
        harness.act(consumer, "replay", message.event_id)
        running.wait_until(lambda: not harness.hold_count(consumer), WAIT)
    assert calls == [1]


def test_renewal_does_not_take_a_claim_back_from_its_new_owner(database: Engine) -> None:
    key = Key(database)
    key.run(key.park("a"))
    assert key.run(key.claim("old"))
    key.expire()
    assert key.run(key.claim("new"))
    assert key.run(partial(key.claimant("old").renew, hashes=[KEY])) == (set(), {KEY})


def test_discarding_a_running_event_does_not_start_the_next_one_beside_it(database: Engine) -> None:
    key = Key(database)
    key.run(key.park("a", "b"))
    assert key.run(key.claim("first"))
    key.run(key.discard("a"))
    assert not key.run(key.claim("second"))


def test_discarded_event_is_not_parked_again_when_it_is_redelivered(database: Engine) -> None:
    key = Key(database)
    key.run(key.park("a"))
    key.run(key.discard("a"))
    key.run(key.park("a"))
    assert key.read() == ([], [])

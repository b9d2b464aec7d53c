"""A process that has lost a partition or a claim, or never got the claim, must not disturb the order of a key."""

import threading
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import pytest
from sqlalchemy import Connection
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.inbox.sql.claims import Claimant, ClaimedHold
from pillarbox.events.types import event_type
from pillarbox.support import faultpoints
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing, write_effect
from pillarbox_lab.conformance.consumer_parking import failing_consumer
from tests.support.brokers.memory import InMemory
from tests.support.brokers.memory_source import MemorySource
from tests.support.consumer.shared_database import shared_database
from tests.support.deadlines import FOREVER
from tests.support.fake_clock import FakeClock


@pytest.fixture
def harness(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsumerHarness]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield ConsumerHarness(InMemory(), engine)


def message(number: int) -> IncomingMessage:
    return IncomingMessage("orders", {}, b"", "k", number, redelivered=False)


def test_message_that_is_revoked_during_its_poll_is_removed_with_the_earlier_ones(
    harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, proceed, started = FakeClock(), threading.Event(), threading.Event()
    consumer, poll, lost = harness.consumer(), MemorySource.poll, threading.Event()
    runtime_of(consumer).clock = clock

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        started.set()
        assert proceed.wait(WAIT)

    def poll_and_lose_the_partition(source: MemorySource, timeout: float, limit: int) -> list[IncomingMessage]:
        messages = poll(source, timeout, limit)
        if any(each.body == b'{"n":2}' for each in messages):
            lost.set()
            clock.advance(0.1)
        return messages

    monkeypatch.setattr(MemorySource, "poll", poll_and_lose_the_partition)
    monkeypatch.setattr(MemorySource, "owns", lambda *_: not lost.is_set())
    harness.send(harness.message(0), harness.message(1))
    with consumer.start() as running:
        assert started.wait(WAIT)
        harness.send(harness.message(2))
        running.wait_until(lambda: consumer.stats.revoked, WAIT)
        proceed.set()
    assert consumer.stats.revoked == 2


def test_no_message_remains_behind_a_removed_one_if_the_lease_expires_during_the_check() -> None:
    scheduler = Scheduler(100, 1 << 20)
    jobs = [scheduler.create_job(message(number)) for number in range(100)]
    for job in jobs:
        scheduler.add(job)
    answers = iter([True] * 50 + [False] * 50)
    assert scheduler.find_revoked(lambda _: next(answers)) == jobs[50:]


def test_process_that_was_paused_beyond_its_lease_does_not_start_the_handler(harness: ConsumerHarness) -> None:
    paused, proceed, calls = threading.Event(), threading.Event(), list[int]()
    first = harness.consumer(lease=0.5)
    second = harness.consumer(first.name)
    for consumer in (first, second):

        @consumer.on("thing.happened")
        def handle(event: Received[Thing]) -> None:
            calls.append(event.payload.n)

    def pause_once(point: str) -> None:
        if point == "consumer.after-park" and not paused.is_set():
            paused.set()
            assert proceed.wait(WAIT)

    harness.send(harness.message(1))
    previous = faultpoints.attach(pause_once)
    try:
        with first.start() as running:
            assert paused.wait(WAIT)
            with second.start():
                running.wait_until(lambda: harness.inbox_count(first) == 1, WAIT)
            proceed.set()
            harness.send(harness.message(2))
            running.wait_until(lambda: harness.inbox_count(first) == 2, WAIT)
    finally:
        faultpoints.attach(previous)
    assert calls == [1, 2]


def test_hold_that_another_process_has_just_claimed_is_not_taken(
    harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    consumer = failing_consumer(harness, {1}, lease=FOREVER)
    claim, claim_counts = Claimant.claim, list[tuple[int, int]]()

    def claim_after_another_process(claimant: Claimant, connection: Connection, **arguments: Any) -> list[ClaimedHold]:
        """Both processes have found the hold due, and the other one locks it first."""
        with harness.database.begin() as other_connection:
            theirs = claim(replace(claimant, token="other"), other_connection, **arguments)
        ours = claim(claimant, connection, **arguments)
        claim_counts.append((len(theirs), len(ours)))
        return ours

    monkeypatch.setattr(Claimant, "claim", claim_after_another_process)
    harness.send(harness.message(1))
    with consumer.start() as running:
        running.wait_until(lambda: claim_counts, WAIT)
    assert claim_counts == [(1, 0)]


def test_slow_event_that_is_parked_behind_a_dead_letter_does_not_overtake_it(harness: ConsumerHarness) -> None:
    proceed = threading.Event()
    consumer = failing_consumer(harness, {0}, workers=2, prefetch=4)

    @event_type("thing.decoded-slowly")
    @dataclass
    class SlowThing:
        n: int

        def __post_init__(self) -> None:
            assert proceed.wait(WAIT)

    @consumer.on(SlowThing)
    def handle(event: Received[SlowThing], session: Session) -> None:
        write_effect(session, event.id, str(event.payload.n))

    harness.send(dead_letter := harness.message(0))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.dead == 1, WAIT)
        harness.send(harness.message(1, event_type="thing.decoded-slowly"), *map(harness.message, range(2, 5)))
        running.wait_until(lambda: len(harness.parked(consumer)) == 5, WAIT)
        proceed.set()
        harness.send(harness.message(5))
        running.wait_until(lambda: consumer.stats.acknowledged == 6, WAIT)
        assert harness.notes() == []
        harness.act(consumer, "discard", dead_letter.event_id)
        running.wait_until(lambda: not harness.hold_count(consumer), WAIT)
    assert harness.notes() == list("12345")

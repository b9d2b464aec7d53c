"""Conformance tests for several workers: concurrency across keys, order within a key, and acknowledgments.

Handlers write one row per event with `write_effect`. `harness.notes()` returns the texts of the committed rows, and
`harness.effects()` returns their event IDs.
"""

from __future__ import annotations

import threading
from collections import defaultdict

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_harness import (
    WAIT,
    BrokerUnderTest,
    ConsumerHarness,
    Crash,
    Thing,
    crash_at,
    write_effect,
)
from pillarbox_lab.conformance.consumer_parking import AN_HOUR, failing_consumer


class ParallelDeliveryConformance:
    """Tests for concurrent handlers that depend on the broker. Requires the `under_test` and `database` fixtures.

    The database must support concurrent writers.
    """

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        return ConsumerHarness(under_test, database)

    def test_events_of_different_keys_are_handled_at_the_same_time(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(workers=3)
        barrier = threading.Barrier(3)

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            barrier.wait(WAIT)
            write_effect(session, event.id, str(event.payload.n))

        harness.send(*[harness.message(n, key=key) for n, key in enumerate(["a", "b", None])])
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 3, WAIT)

        harness.assert_all_acknowledged(consumer)
        assert sorted(harness.notes()) == ["0", "1", "2"]

    def test_a_stop_finishes_all_handlers_in_progress_and_acknowledges_nothing_else(
        self, harness: ConsumerHarness
    ) -> None:
        consumer = harness.consumer(workers=2)
        entered = threading.Semaphore(0)
        proceed = threading.Event()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, str(event.payload.n))
            entered.release()
            assert proceed.wait(WAIT)

        harness.send(*[harness.message(n, key=f"k{n}") for n in range(6)])
        with consumer.start():
            assert all(entered.acquire(timeout=WAIT) for _ in range(2))
            consumer.stop()
            proceed.set()

        assert len(harness.effects()) == consumer.stats.acknowledged == 2
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.applied == 6, WAIT)

        harness.assert_all_acknowledged(consumer)
        assert len(set(harness.effects())) == len(harness.effects()) == 6

    def test_worker_crash_stops_the_consumer_and_the_event_is_applied_once(self, harness: ConsumerHarness) -> None:
        consumer = harness.recording_consumer(workers=2)
        message = harness.message()
        harness.send(message)
        with crash_at("consumer.after-commit"), pytest.raises(Crash), consumer.start() as running:
            running.wait_until(lambda: False, WAIT)
        assert consumer.stats.acknowledged == 0
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 1, WAIT)

        assert (harness.effects(), consumer.stats.duplicates) == ([message.event_id], 1)


class ParallelConformance(ParallelDeliveryConformance):
    """Adds the tests that do not depend on the broker."""

    def test_events_of_one_key_keep_their_order_and_are_handled_one_at_a_time(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(workers=4)
        seen = defaultdict[str | None, list[int]](list)
        active_keys = set[str | None]()
        overlapping_keys = list[str | None]()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            if event.key in active_keys:
                overlapping_keys.append(event.key)
            active_keys.add(event.key)
            is_first_attempt = event.payload.n not in seen[event.key]
            seen[event.key].append(event.payload.n)
            write_effect(session, event.id, str(event.payload.n))
            active_keys.discard(event.key)
            if event.payload.n % 10 == 5 and is_first_attempt:
                raise ConnectionError("a transient failure must not reorder the events of a key")

        harness.send(*[harness.message(n, key=f"k{n % 5}") for n in range(60)])
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 60)

        harness.assert_all_acknowledged(consumer)
        assert overlapping_keys == []
        first_attempts = {key: list(dict.fromkeys(numbers)) for key, numbers in seen.items()}
        assert first_attempts == {f"k{k}": list(range(k, 60, 5)) for k in range(5)}
        assert (consumer.stats.applied, consumer.stats.retried) == (60, 6)
        assert sorted(map(int, harness.notes())) == list(range(60))

    def test_failing_events_are_dead_lettered_while_others_are_applied(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(workers=3, keep_order=False)

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, str(event.payload.n))
            if event.payload.n % 4 == 0:
                raise ValueError("never")  # These events fail on every attempt.

        harness.send(*[harness.message(n, key=f"k{n % 3}") for n in range(12)])
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 12)

        harness.assert_all_acknowledged(consumer)
        assert len(harness.dead_letters(consumer)) == consumer.stats.dead == 3
        assert sorted(map(int, harness.notes())) == [n for n in range(12) if n % 4]

    @pytest.mark.parametrize("workers", [1, 3])
    def test_failing_event_blocks_its_own_key_but_not_other_keys(self, harness: ConsumerHarness, workers: int) -> None:
        failing = {0}
        consumer = failing_consumer(harness, failing, workers=workers, retry=AN_HOUR)
        messages = [harness.message(n, key="stuck" if n < 3 else f"k{n}") for n in range(8)]
        harness.send(*messages)
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 8, WAIT)
            assert sorted(harness.notes()) == ["3", "4", "5", "6", "7"]
            failing.clear()
            harness.act(consumer, "retry", messages[0].event_id)
            harness.wait_until_finished(running, consumer, 8)

        assert harness.notes()[5:] == ["0", "1", "2"]
        assert (consumer.stats.applied, consumer.stats.retried) == (8, 1)

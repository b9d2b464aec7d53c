"""Conformance tests for handlers without a transaction, and for what a slow handler may delay."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest
from sqlalchemy import Engine

from pillarbox import Consumer, Received
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest, ConsumerHarness, Crash, Thing, crash_at


class BlockingHandler:
    """Records the payloads of its calls. The call for the payload 0 blocks until `proceed` is set."""

    def __init__(self) -> None:
        self.started: list[int] = []
        self.proceed = threading.Event()

    def register(self, consumer: Consumer, *, atomic: bool = False) -> Consumer:
        @consumer.on("thing.happened", atomic=atomic)
        def handle(event: Received[Thing]) -> None:
            self.started.append(event.payload.n)
            if event.payload.n == 0:
                assert self.proceed.wait(WAIT)

        return consumer


class SlowHandlerConformance:
    """The tests that depend on the broker. Requires the `under_test` and `database` fixtures."""

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        return ConsumerHarness(under_test, database)

    @pytest.fixture
    def handler(self) -> Iterator[BlockingHandler]:
        handler = BlockingHandler()
        yield handler
        handler.proceed.set()

    def test_running_event_is_acknowledged_and_does_not_start_again_when_redelivered(
        self, harness: ConsumerHarness, handler: BlockingHandler
    ) -> None:
        first = handler.register(harness.consumer(workers=1, lease=2))
        slow = harness.message(0)
        second = handler.register(harness.consumer(first.name, lease=2))
        harness.send(slow)
        with first.start() as running:
            running.wait_until(lambda: first.stats.acknowledged == 1 and handler.started, WAIT)
            first.pause()
            with second.start():
                assert harness.inbox_count(first) == 0
                deadlines = {harness.hold_due_at(first)}
                running.wait_until(lambda: deadlines.add(harness.hold_due_at(first)) or len(deadlines) > 5, WAIT)  # type: ignore[func-returns-value]
                assert handler.started == [0]  # The lease has been renewed for longer than its duration.
                first.resume()
                harness.send(slow, harness.message(1))
                handler.proceed.set()
                running.wait_until(lambda: harness.inbox_count(first) == 2 and not harness.hold_count(first), WAIT)

        assert handler.started == [0, 1]

    @pytest.mark.parametrize("atomic", [False, True])
    def test_slow_event_delays_only_its_key_even_if_that_key_fills_the_buffer(
        self, harness: ConsumerHarness, handler: BlockingHandler, atomic: bool
    ) -> None:
        if atomic and harness.database.dialect.name == "sqlite":
            pytest.skip("SQLite has only one writer")

        consumer = handler.register(harness.consumer(workers=2, prefetch=10), atomic=atomic)
        harness.send(*(harness.message(n) for n in range(30)))
        with consumer.start() as running:
            running.wait_until(lambda: handler.started and consumer.stats.received >= 10, WAIT)
            harness.send(harness.message(99, key="other"))
            running.wait_until(lambda: 99 in handler.started, WAIT)
            assert handler.started == [0, 99]
            handler.proceed.set()
            running.wait_until(lambda: consumer.stats.applied == 31 and not harness.hold_count(consumer), WAIT)

        harness.assert_all_acknowledged(consumer)
        assert handler.started == [0, 99, *range(1, 30)]


class WithoutTransactionConformance(SlowHandlerConformance):
    """Adds the tests that do not depend on the broker."""

    def test_events_of_a_key_stay_in_order_across_failures(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(workers=4)
        handled = list[int]()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing]) -> None:
            if event.payload.n % 7 == 0 and event.attempt == 1:
                raise ConnectionError("once")
            handled.append(event.payload.n)

        harness.send(*(harness.message(n, key=f"k{n % 3}") for n in range(30)))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.applied == 30, WAIT)

        for key in range(3):
            assert [n for n in handled if n % 3 == key] == [*range(key, 30, 3)]
        assert (harness.inbox_count(consumer), harness.hold_count(consumer)) == (30, 0)

    def test_crash_after_the_handler_repeats_it_and_counts_as_an_attempt(self, harness: ConsumerHarness) -> None:
        calls: list[tuple[int, int]] = []

        def make_consumer(name: str | None = None) -> Consumer:
            consumer = harness.consumer(name, lease=0.5)

            @consumer.on("thing.happened")
            def handle(event: Received[Thing]) -> None:
                calls.append((event.payload.n, event.attempt))

            return consumer

        first = make_consumer()
        harness.send(harness.message(1), harness.message(2))
        with crash_at("consumer.after-handler"), pytest.raises(Crash), first.start() as running:
            running.wait_until(lambda: False, WAIT)  # The wait ends by raising the consumer's error.

        with make_consumer(first.name).start() as running:
            running.wait_until(lambda: harness.inbox_count(first) == 2, WAIT)

        assert calls == [(1, 1), (1, 2), (2, 1)]

    def test_batch_handler_gets_at_most_one_event_of_each_key(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(workers=1, batch=10)
        batches = list[list[str | None]]()

        @consumer.on_batch("thing.happened")
        def handle(events: list[Received[Thing]]) -> None:
            batches.append([event.key for event in events])

        harness.send(*(harness.message(n, key=f"k{n % 5}") for n in range(20)))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.applied == 20, WAIT)

        assert len(batches) < 20
        assert all(len(keys) == len(set(keys)) for keys in batches)

    def test_idle_process_takes_unordered_events_that_wait_behind_a_slow_one(
        self, harness: ConsumerHarness, handler: BlockingHandler
    ) -> None:
        busy = handler.register(harness.consumer(workers=1))
        harness.send(harness.message(0, key=None))
        with busy.start() as running:
            running.wait_until(lambda: handler.started, WAIT)
            harness.send(*(harness.message(n, key=None) for n in range(1, 6)))
            running.wait_until(lambda: busy.stats.received == 6, WAIT)
            idle = handler.register(harness.consumer(busy.name))
            with idle.start():
                running.wait_until(lambda: idle.stats.applied == 5, WAIT)

            handler.proceed.set()

        assert sorted(handler.started) == [*range(6)]

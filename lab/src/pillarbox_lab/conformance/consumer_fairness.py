"""Conformance tests for fairness between keys, for the handover at shutdown, and against second copies of a handler."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import Engine

from pillarbox import Received
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import execute
from pillarbox.support import faultpoints
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest, ConsumerHarness, Thing
from pillarbox_lab.conformance.consumer_without_transaction import BlockingHandler

both_kinds = pytest.mark.parametrize("atomic", [False, True], ids=["without a transaction", "in a transaction"])


class FairnessConformance:
    """Requires the `under_test` fixture, and a `database` fixture for a server."""

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        return ConsumerHarness(under_test, database)

    @pytest.fixture
    def handler(self) -> Iterator[BlockingHandler]:
        handler = BlockingHandler()
        yield handler
        handler.proceed.set()

    @both_kinds
    def test_hanging_retries_leave_workers_for_new_events(self, harness: ConsumerHarness, atomic: bool) -> None:
        consumer = harness.consumer()
        retries = list[str]()
        proceed = threading.Event()

        @consumer.on("thing.happened", atomic=atomic)
        def handle(event: Received[Thing]) -> None:
            if event.payload.n < 10 and event.attempt == 1:
                raise TimeoutError
            if event.payload.n < 10:
                retries.append(event.id)
                assert proceed.wait(2 * WAIT)

        harness.send(*(harness.message(n, key=f"k{n}") for n in range(10)))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.retried == 10 and len(retries) >= 2, WAIT)
            harness.send(*(harness.message(n, key=f"k{n}") for n in range(10, 20)))
            running.wait_until(lambda: consumer.stats.applied == 10, WAIT)
            running_retries = len(retries)
            proceed.set()
            running.wait_until(lambda: consumer.stats.applied == 20, WAIT)

        assert running_retries == 2

    @both_kinds
    def test_other_key_overtakes_a_burst_on_one_key(self, harness: ConsumerHarness, atomic: bool) -> None:
        consumer = harness.consumer(prefetch=50)
        handled = list[int]()

        @consumer.on("thing.happened", atomic=atomic)
        def handle(event: Received[Thing]) -> None:
            time.sleep(0.0 if -1 in handled else 0.2)
            handled.append(event.payload.n)

        harness.send(*(harness.message(n) for n in range(150)))
        with consumer.start() as running:
            running.wait_until(lambda: handled, WAIT)
            harness.send(harness.message(-1, key="other"))
            running.wait_until(lambda: len(handled) == 151 and not harness.hold_count(consumer), WAIT)

        assert handled.index(-1) < 50
        assert [n for n in handled if n >= 0] == [*range(150)]

    @both_kinds
    def test_busy_key_does_not_fill_max_parked(self, harness: ConsumerHarness, atomic: bool) -> None:
        consumer = harness.consumer(prefetch=10, max_parked=40)
        parked_counts = dict[int, int]()

        @consumer.on("thing.happened", atomic=atomic)
        def handle(event: Received[Thing]) -> None:
            time.sleep(0.2 if event.payload.n < 12 else 0.0)
            parked_counts[event.payload.n] = len(harness.parked(consumer))

        harness.send(*(harness.message(n) for n in range(60)))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.applied == 60, WAIT)

        assert [*parked_counts] == [*range(60)]
        assert 1 < max(parked_counts.values()) <= 21  # a quarter, one more write of that size, and the running event

    def test_stopping_process_hands_over_its_keys_while_a_long_handler_finishes(
        self, harness: ConsumerHarness, handler: BlockingHandler
    ) -> None:
        old = handler.register(harness.consumer(shutdown_timeout=2 * WAIT))
        new = handler.register(harness.consumer(old.name))
        harness.send(harness.message(0), harness.message(1))
        with old.start() as stopping, ThreadPoolExecutor() as pool:
            stopping.wait_until(lambda: handler.started, WAIT)
            stopped = pool.submit(stopping.stop)
            with new.start() as running:
                harness.send(*(harness.message(n, key=f"k{n}") for n in range(10, 30)))
                running.wait_until(lambda: harness.inbox_count(old) == 20, WAIT)
                assert 1 not in handler.started
                handler.proceed.set()
                stopped.result(WAIT)
                running.wait_until(lambda: harness.inbox_count(old) == 22, WAIT)

        assert sorted(handler.started) == [0, 1, *range(10, 30)]

    def test_forward_step_of_the_database_clock_starts_no_second_copy(
        self, harness: ConsumerHarness, handler: BlockingHandler
    ) -> None:
        first = handler.register(harness.consumer(lease=15))
        second = handler.register(harness.consumer(first.name, lease=15))
        harness.send(harness.message(0))
        with first.start() as running:
            running.wait_until(lambda: handler.started and harness.hold_count(first), WAIT)
            with harness.database.begin() as connection:  # This is how the stored times look after the step.
                past = dialect_of(connection).now_plus("-60")
                sql = f"UPDATE pillarbox_inbox_hold SET due_at = {past}, scheduled_at = {past} WHERE consumer = ?"
                execute(connection, sql, first.name)

            deadline = harness.hold_due_at(first)
            with second.start():
                running.wait_until(lambda: harness.hold_due_at(first) != deadline, WAIT)
                attempts = [row.attempts for row in harness.parked(first)]
                handler.proceed.set()
                running.wait_until(lambda: not harness.hold_count(first), WAIT)

        assert (handler.started, attempts) == ([0], [0])

    @pytest.mark.parametrize("point", ["consumer.received", "consumer.after-handler", "consumer.after-park"])
    def test_internal_error_is_no_outage_and_starts_no_second_copy(
        self, harness: ConsumerHarness, handler: BlockingHandler, point: str, caplog: pytest.LogCaptureFixture
    ) -> None:
        consumer = handler.register(harness.consumer())
        errors = [KeyError("a bug")]

        @consumer.on("thing.failed-once")
        def fail_once(event: Received[Thing]) -> None:
            assert event.attempt > 1

        def raise_once(name: str) -> None:
            if name == point and errors:
                raise errors.pop()

        harness.send(harness.message(0))
        with consumer.start() as running:
            running.wait_until(lambda: handler.started and consumer.stats.acknowledged, WAIT)
            previous = faultpoints.attach(raise_once)
            try:
                harness.send(harness.message(1, key="other", event_type="thing.failed-once"))
                running.wait_until(lambda: harness.inbox_count(consumer) == 1, WAIT)
            finally:
                faultpoints.attach(previous)
                handler.proceed.set()

            running.wait_until(lambda: harness.inbox_count(consumer) == 2, WAIT)

        assert handler.started == [0]
        assert "internal error: KeyError" in caplog.text
        assert "waits for its database" not in caplog.text

"""Conformance tests for timeouts, pausing and stopping.

An *effect* is a row that a handler writes. Its *note* is a text column that the tests use to identify the event.
"""

from __future__ import annotations

import threading
import time

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest, ConsumerHarness, Thing, write_effect


class HandlerClock:
    """Replaces the clock that measures handler timeouts. It advances only inside ``with clock:``.

    A test can then use a short timeout for the code that hangs. The other handler calls cannot time out, however busy
    the machine is.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._state: tuple[float, float | None] = (0.0, None)  # the elapsed seconds, and when the block was entered
        monkeypatch.setattr("pillarbox.core.consumer.handlers.handler_timeout.time", self)

    def monotonic(self) -> float:
        elapsed, entered_at = self._state
        return elapsed if entered_at is None else elapsed + time.monotonic() - entered_at

    def __enter__(self) -> None:
        self._state = (self.monotonic(), time.monotonic())

    def __exit__(self, *_: object) -> None:
        self._state = (self.monotonic(), None)


class ControlConformance:
    """Pause and shutdown tests. Requires the `under_test` and `database` fixtures."""

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        return ConsumerHarness(under_test, database)

    def test_paused_consumer_starts_no_handler_and_resumes_where_it_stopped(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer()
        entered = threading.Event()
        proceed = threading.Event()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, str(event.payload.n))
            entered.set()
            assert proceed.wait(WAIT)

        harness.send(*[harness.message(n) for n in range(3)])
        with consumer.start() as running:
            assert entered.wait(WAIT)
            consumer.pause()
            proceed.set()
            running.wait_until(lambda: consumer.stats.acknowledged == 1, WAIT)
            harness.send(harness.message(3))
            with pytest.raises(TimeoutError):
                running.wait_until(lambda: consumer.stats.applied > 1, 0.5)
            assert consumer.paused
            consumer.resume()
            running.wait_until(lambda: consumer.stats.acknowledged == 4, WAIT)

        harness.assert_all_acknowledged(consumer)
        assert harness.notes() == ["0", "1", "2", "3"]
        assert consumer.stats.duplicates == 0

    def test_a_paused_consumer_can_be_stopped(self, harness: ConsumerHarness) -> None:
        consumer = harness.recording_consumer()
        consumer.pause()
        harness.send(harness.message(1))
        with consumer.start() as running, pytest.raises(TimeoutError):
            running.wait_until(lambda: consumer.stats.received, 0.3)
        assert harness.effects() == []

    def test_handlers_exceeding_the_shutdown_timeout_are_interrupted_and_their_events_redelivered(
        self, harness: ConsumerHarness
    ) -> None:
        consumer = harness.consumer(workers=2, shutdown_timeout=0.3)
        entered = threading.Event()
        hang = [True]  # the handler hangs until this list is cleared

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id)
            entered.set()
            deadline = time.monotonic() + WAIT
            while hang and time.monotonic() < deadline:
                time.sleep(0.001)

        harness.send(harness.message())
        running = consumer.start()
        assert entered.wait(WAIT)
        with pytest.raises(TimeoutError, match="is still running"):
            running.stop()

        deadline = time.monotonic() + WAIT
        while running.alive and time.monotonic() < deadline:
            time.sleep(0.01)
        assert (running.alive, harness.effects(), harness.inbox_count(consumer), consumer.stats.acknowledged) == (
            False,
            [],
            0,
            0,
        )
        hang.clear()
        with consumer.start() as restarted:
            restarted.wait_until(lambda: consumer.stats.acknowledged == 1, WAIT)

        assert len(harness.effects()) == 1


class TimeoutConformance(ControlConformance):
    """Adds the tests of handler timeouts, which do not depend on the broker."""

    @pytest.mark.parametrize("workers", [1, 2])
    def test_hanging_handler_is_logged_with_its_stack_then_interrupted_and_retried(
        self, harness: ConsumerHarness, workers: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        consumer = harness.consumer(workers=workers, handler_timeout=0.3)
        attempts = list[int]()
        clock = HandlerClock(monkeypatch)

        @consumer.on("thing.happened")
        def handle_and_hang(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, str(event.payload.n))
            attempts.append(event.payload.n)
            deadline = time.monotonic() + WAIT
            if attempts == [1]:
                with clock:
                    while time.monotonic() < deadline:
                        time.sleep(0.001)

        harness.send(harness.message(1), harness.message(2))
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 2)

        harness.assert_all_acknowledged(consumer)
        assert (attempts, harness.notes()) == ([1, 1, 2], ["1", "2"])
        assert (consumer.stats.timeouts, consumer.stats.retried) == (1, 1)
        (report,) = [record.getMessage() for record in caplog.records if "timed out" in record.getMessage()]
        assert "in handle_and_hang" in report
        assert "time.sleep(0.001)" in report

    def test_event_is_dead_lettered_if_its_handler_always_hangs(
        self, harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        consumer = harness.consumer(workers=1, handler_timeout=0.2)
        clock = HandlerClock(monkeypatch)

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, str(event.payload.n))
            deadline = time.monotonic() + WAIT
            if event.payload.n == 1:
                with clock:
                    while time.monotonic() < deadline:
                        time.sleep(0.001)

        harness.send(harness.message(1), harness.message(2, key="other"))
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 2)

        (dead,) = harness.dead_letters(consumer)
        assert "HandlerTimeoutError: [PB-049]" in dead.error
        assert (harness.notes(), consumer.stats.timeouts) == (["2"], 3)

"""Handlers that hang in a database statement or in C code, on real servers."""

import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_control import HandlerClock
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from tests.support.brokers.memory import InMemory
from tests.support.consumer.shared_database import shared_database

pytestmark = pytest.mark.matrix("each_case")

SLEEP = {"postgresql": "SELECT pg_sleep(25)", "mysql": "SELECT SLEEP(25)", "mariadb": "SELECT SLEEP(25)"}


@pytest.fixture(scope="module", params=["postgres", "mysql", "mariadb"])
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def harness(database: Engine) -> ConsumerHarness:
    return ConsumerHarness(InMemory(), database)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> HandlerClock:
    return HandlerClock(monkeypatch)


def test_slow_statement_is_canceled_and_the_event_is_retried(harness: ConsumerHarness, clock: HandlerClock) -> None:
    consumer, attempts = harness.consumer(handler_timeout=0.3), list[float]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        attempts.append(time.monotonic())
        write_effect(session, event.id)
        if len(attempts) == 1:
            with clock:
                session.execute(text(SLEEP[harness.database.dialect.name]))

    harness.send(harness.message())
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 1)
    assert attempts[1] - attempts[0] < 10
    assert (len(harness.effects()), harness.inbox_count(consumer)) == (1, 1)
    assert (consumer.stats.timeouts, consumer.stats.retried, consumer.stats.database_unavailable) == (1, 1, 0)


def test_lock_wait_ends_at_the_handler_timeout(harness: ConsumerHarness) -> None:
    consumer, message = harness.consumer(handler_timeout=0.3), harness.message()
    with harness.database.begin() as connection:
        connection.execute(text("INSERT INTO conformance_only_once (name) VALUES ('locked')"))

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        session.execute(text("UPDATE conformance_only_once SET name = 'mine' WHERE name = 'locked'"))
        write_effect(session, event.id)

    with harness.database.connect() as other, other.begin():
        other.execute(text("SELECT name FROM conformance_only_once FOR UPDATE"))
        harness.send(message)
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 1)
    assert (consumer.stats.dead, consumer.stats.timeouts, harness.effects()) == (1, 3, [])


def test_event_is_not_retried_while_its_uninterruptible_handler_still_runs(
    harness: ConsumerHarness, clock: HandlerClock
) -> None:
    """A late retry is better than two handlers running concurrently for the same event."""
    consumer, active, max_active, attempts = harness.consumer(workers=3, handler_timeout=0.1), [0], [0], list[int]()
    lock = threading.Lock()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        with lock:
            active[0] += 1
            max_active[0] = max(max_active[0], active[0])
            attempts.append(1)
        try:
            if len(attempts) == 1:
                with clock:
                    while True:  # ends with the interruption, which has to wait until a sleep() returns
                        time.sleep(1.0)
            write_effect(session, event.id)
        finally:
            active[0] -= 1

    message = harness.message(key=None)
    harness.send(message, message, message)
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 3)
    assert (max_active[0], len(harness.effects()), harness.inbox_count(consumer)) == (1, 1, 1)
    assert consumer.stats.timeouts == 1


def test_handler_that_swallows_its_interruption_still_fails(harness: ConsumerHarness, clock: HandlerClock) -> None:
    consumer, attempts = harness.consumer(handler_timeout=0.1), list[int]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id, "first" if not attempts else "second")
        attempts.append(1)
        if len(attempts) == 1:
            deadline = time.monotonic() + 20
            with clock, suppress(BaseException):
                while time.monotonic() < deadline:
                    time.sleep(0.001)

    harness.send(harness.message())
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 1)
    assert (harness.notes(), consumer.stats.timeouts) == (["second"], 1)


def test_interruption_is_repeated_if_python_discards_it_in_a_finalizer(
    harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.core.consumer.handlers.handler_timeout.MIN_REPORT_INTERVAL_SECONDS", 0.5)
    dropped: list[str] = []
    monkeypatch.setattr("sys.unraisablehook", lambda unraisable: dropped.append(unraisable.exc_type.__name__))
    consumer, deadline = harness.consumer(handler_timeout=0.3), time.monotonic() + 20

    def hang(*_: object) -> None:
        while time.monotonic() < deadline:
            time.sleep(0.001)

    class Slow:
        __del__ = hang

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        if "HandlerInterrupted" not in dropped:
            Slow()
            hang()

    harness.send(harness.message())
    with consumer.start() as running:
        harness.wait_until_finished(running, consumer, 1)
    assert "HandlerInterrupted" in dropped

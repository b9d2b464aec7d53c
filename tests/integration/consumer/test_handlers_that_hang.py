"""Handlers that hang inside their database or inside C, on real servers."""

import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from tests.conformance.shared_database import shared_database
from tests.conformance.test_consumer_in_memory import InMemory

SLEEP = {"postgresql": "SELECT pg_sleep(25)", "mysql": "SELECT SLEEP(25)", "mariadb": "SELECT SLEEP(25)"}


@pytest.fixture(scope="module", params=["postgres", "mysql", "mariadb"])
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def harness(database: Engine) -> ConsumerHarness:
    return ConsumerHarness(InMemory(), database)


@pytest.mark.parametrize("workers", [1, 2])
def test_a_statement_that_takes_too_long_is_cancelled_and_the_event_tried_again(
    harness: ConsumerHarness, workers: int
) -> None:
    consumer, tries = harness.consumer(workers=workers, handler_timeout=0.3), list[float]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        tries.append(time.monotonic())
        write_effect(session, event.id)
        if len(tries) == 1:
            session.execute(text(SLEEP[harness.database.dialect.name]))

    harness.send(harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1, 20)
    assert tries[1] - tries[0] < 10
    assert (len(harness.effects()), harness.inbox_count(consumer)) == (1, 1)
    assert (consumer.stats.timeouts, consumer.stats.retried, consumer.stats.database_unavailable) == (1, 1, 0)


def test_a_wait_for_a_lock_ends_with_the_handlers_time(harness: ConsumerHarness) -> None:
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
            running.wait_until(lambda: consumer.stats.acknowledged == 1, 20)
    assert (consumer.stats.dead, consumer.stats.timeouts, harness.effects()) == (1, 3, [])


def test_a_handler_that_cannot_be_interrupted_keeps_its_event_to_itself_until_it_ends(harness: ConsumerHarness) -> None:
    """Two handlers of one event at once would be worse than one that is late."""
    consumer, inside, most, tries = harness.consumer(workers=3, handler_timeout=0.1), [0], [0], list[int]()
    lock = threading.Lock()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        with lock:
            inside[0] += 1
            most[0] = max(most[0], inside[0])
            tries.append(1)
        try:
            if len(tries) == 1:
                time.sleep(1.0)
            write_effect(session, event.id)
        finally:
            inside[0] -= 1

    message = harness.message(key=None)
    harness.send(message, message, message)
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 3, 20)
    assert (most[0], len(harness.effects()), harness.inbox_count(consumer)) == (1, 1, 1)
    assert consumer.stats.timeouts == 1


def test_a_handler_that_swallows_its_interruption_has_failed_all_the_same(harness: ConsumerHarness) -> None:
    consumer, tries = harness.consumer(handler_timeout=0.1), list[int]()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id, "first" if not tries else "second")
        tries.append(1)
        if len(tries) == 1:
            until = time.monotonic() + 20
            with suppress(BaseException):
                while time.monotonic() < until:
                    time.sleep(0.001)

    harness.send(harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1, 20)
    assert (harness.notes(), consumer.stats.timeouts) == (["second"], 1)


def test_an_interruption_that_python_drops_in_a_finalizer_is_repeated(
    harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.consumer.handler_timeout.MIN_REPORT_INTERVAL_SECONDS", 0.5)
    dropped: list[str] = []
    monkeypatch.setattr("sys.unraisablehook", lambda one: dropped.append(one.exc_type.__name__))
    consumer, until = harness.consumer(handler_timeout=0.3), time.monotonic() + 20

    def hang(*_: object) -> None:
        while time.monotonic() < until:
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
        running.wait_until(lambda: consumer.stats.acknowledged == 1, 15)
    assert "HandlerInterrupted" in dropped

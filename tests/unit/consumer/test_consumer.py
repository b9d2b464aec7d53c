"""The consumer around its loop: starting, stopping, counting, waiting. Broker in memory, SQLite."""

import logging
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy.orm import Session

from pillarbox import Received, RetryPolicy
from pillarbox.consumer.handlers import HandlerRegistry
from pillarbox.db.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.errors import BrokerUnavailableError, InvalidConsumerError, MissingDependencyError
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing, write_effect
from tests.conformance.test_consumer_in_memory import InMemory
from tests.deadlines import FOREVER


@pytest.fixture
def under_test() -> InMemory:
    return InMemory()


@pytest.fixture
def harness(under_test: InMemory, tmp_path: Path) -> Iterator[ConsumerHarness]:
    engine = consumer_engine(f"sqlite:///{tmp_path / 'inbox.db'}")
    install(engine, ["inbox"])
    yield ConsumerHarness(under_test, engine)
    engine.dispose()


@pytest.fixture(autouse=True)
def _no_long_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pillarbox.brokers.retries.OUTAGE_RETRY", RetryPolicy(base=0.01, cap=0.1, max_attempts=2**31))


def test_a_consumer_without_handlers_does_not_run(harness: ConsumerHarness) -> None:
    with pytest.raises(InvalidConsumerError, match=r"PB-041.*no handlers"):
        harness.consumer().run()


def test_a_consumer_runs_once_at_a_time_and_may_be_started_again(harness: ConsumerHarness) -> None:
    consumer = harness.recording_consumer()
    for number in (1, 2):
        with consumer.start() as running:
            with pytest.raises(InvalidConsumerError, match="is already running"):
                consumer.run()
            harness.send(harness.message(number))
            running.wait_until(lambda expected=number: consumer.stats.applied == expected)
    assert harness.notes() == ["1", "2"]


def test_a_stop_before_the_run_ends_it_at_once(harness: ConsumerHarness) -> None:
    consumer = harness.recording_consumer()
    harness.send(harness.message())
    consumer.stop()
    consumer.run()
    assert harness.effects() == []


def test_waiting_in_vain_shows_the_counters(harness: ConsumerHarness) -> None:
    with harness.recording_consumer().start() as running, pytest.raises(TimeoutError, match="applied=0"):
        running.wait_until(lambda: False, timeout=0.05)


def test_an_error_of_the_test_itself_is_not_hidden_by_the_consumers(harness: ConsumerHarness) -> None:
    consumer, entered, go_on = harness.consumer(shutdown_timeout=0.1), threading.Event(), threading.Event()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing]) -> None:
        entered.set()
        go_on.wait(10)

    harness.send(harness.message())
    with pytest.raises(ZeroDivisionError), consumer.start():
        _ = 1 / (0 if entered.wait(5) else 1)
    go_on.set()


def test_a_handler_that_outlasts_the_drain_time_is_reported_by_stop(harness: ConsumerHarness) -> None:
    consumer, entered, go_on = harness.consumer(shutdown_timeout=0.1), threading.Event(), threading.Event()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing]) -> None:
        entered.set()
        go_on.wait(10)

    harness.send(harness.message())
    running = consumer.start()
    assert entered.wait(5)
    with pytest.raises(TimeoutError, match="is still running"):
        running.stop()
    go_on.set()
    deadline = time.monotonic() + 5
    while running.alive and time.monotonic() < deadline:
        time.sleep(0.01)
    assert not running.alive


def test_a_stop_does_not_wait_for_a_retry_that_is_due_later(harness: ConsumerHarness) -> None:
    consumer = harness.consumer(retry=RetryPolicy(base=FOREVER, cap=FOREVER, jitter=False), shutdown_timeout=FOREVER)

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id)
        raise ValueError("later")

    harness.send(harness.message())
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.retried == 1)
    assert (consumer.stats.acknowledged, consumer.stats.dead, harness.effects()) == (0, 0, [])


def test_an_unknown_event_type_is_logged_once(harness: ConsumerHarness, caplog: pytest.LogCaptureFixture) -> None:
    consumer = harness.recording_consumer()
    harness.send(*[harness.message(event_type="something.else") for _ in range(5)])
    with caplog.at_level(logging.INFO, "pillarbox.consumer"), consumer.start() as running:
        running.wait_until(lambda: consumer.stats.dead == 5)
    (told,) = [record for record in caplog.records if "something.else" in record.getMessage()]
    assert told.levelno == logging.WARNING
    assert "on_unknown_type='skip'" in told.getMessage()


@pytest.mark.parametrize("foreign", ["dead_letter", "skip"])
def test_the_log_names_the_event_that_was_given_up(
    harness: ConsumerHarness, caplog: pytest.LogCaptureFixture, foreign: str
) -> None:
    consumer = harness.recording_consumer(on_malformed=foreign)
    broken = harness.message(payload=b"{")
    harness.send(broken)
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1)
    assert f"event {broken.event_id} (thing.happened) of '{harness.source}'" in caplog.text


def test_a_dead_letter_that_cannot_be_written_stays_with_the_broker(
    harness: ConsumerHarness, under_test: InMemory
) -> None:
    consumer = harness.recording_consumer()
    under_test.broker.dead_letters_unavailable = True
    harness.send(harness.message(payload=b"{"), harness.message(2))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.broker_errors >= 3)
    assert (consumer.stats.dead, consumer.stats.acknowledged) == (0, 0)
    under_test.broker.dead_letters_unavailable = False
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 2)
    assert (consumer.stats.dead, harness.notes()) == (1, ["2"])


def test_a_broker_that_goes_away_before_the_acknowledgement_delivers_again(
    harness: ConsumerHarness, under_test: InMemory
) -> None:
    consumer = harness.consumer()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        write_effect(session, event.id)
        under_test.broker.unavailable = event.payload.n == 1 and consumer.stats.received == 1

    harness.send(harness.message(1))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.broker_errors == 1)
        under_test.broker.unavailable = False
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 1)
    assert (consumer.stats.applied, consumer.stats.duplicates, len(harness.effects())) == (1, 1, 1)


def test_a_broker_that_is_away_at_the_start_is_a_clear_error(harness: ConsumerHarness, under_test: InMemory) -> None:
    under_test.broker.unavailable = True
    with pytest.raises(BrokerUnavailableError, match="PB-005"):
        harness.recording_consumer().start()


def test_a_consumer_that_need_not_be_there_at_once_waits_for_its_broker(
    harness: ConsumerHarness, under_test: InMemory, caplog: pytest.LogCaptureFixture
) -> None:
    under_test.broker.unavailable = True
    with (consumer := harness.recording_consumer()).start(timeout=0) as running:
        running.wait_until(lambda: "PB-005" in caplog.text)
        under_test.broker.unavailable = False
        harness.send(harness.message())
        running.wait_until(lambda: consumer.stats.applied == 1)


@pytest.mark.parametrize(
    ("url", "client", "extra"),
    [
        ("kafka://nowhere", "confluent_kafka", "kafka"),
        ("amqp://nowhere", "pika", "rabbitmq"),
        ("nats://nowhere", "nats", "nats"),
    ],
)
def test_a_missing_client_names_the_line_that_installs_it(
    harness: ConsumerHarness, url: str, client: str, extra: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [
        name
        for name in sys.modules
        if name.startswith((client, f"pillarbox.consumer.{extra}", f"pillarbox.brokers.{extra}"))
    ]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, client, None)
    consumer = harness.recording_consumer(broker=url)
    with pytest.raises((MissingDependencyError, ModuleNotFoundError)) as caught:
        consumer.run()
    assert f"pip install 'pillarbox[{extra}]'" in str(caught.value)


def test_a_consumer_that_ends_at_an_unknown_type_does_not_say_that_it_sets_it_aside(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.INFO, "pillarbox.consumer"):
        HandlerRegistry().log_unknown_type("order.moved", "stock", "raise")
    assert "dead-lettered" not in caplog.text
    assert "the consumer stops" in caplog.text

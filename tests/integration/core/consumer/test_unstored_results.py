"""A handler without a transaction has finished, but the database cannot store its result at once."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import NullPool, create_engine, make_url, select

from pillarbox import Consumer, Received, install
from pillarbox.core.consumer.state.lifecycle import RunningConsumer
from pillarbox.core.consumer.threads.workers import JOIN_TIMEOUT_SECONDS
from pillarbox.core.consumer.transactions import own_statements
from pillarbox.db.schema import inbox_hold
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.support.brokers.memory import InMemory
from tests.support.consumer.async_harness import AsyncConsumerHarness
from tests.support.consumer.deployments import make_engine, on_both_databases
from tests.support.deadlines import FOREVER

pytestmark = [
    on_both_databases,
    pytest.mark.matrix("each_case"),
    pytest.mark.parametrize("is_async", [False, pytest.param(True, marks=pytest.mark.long)], ids=["threads", "async"]),
]

WARNING = "finished handlers may run again"


@pytest.fixture
def harness(database_url: str, is_async: bool, monkeypatch: pytest.MonkeyPatch) -> ConsumerHarness:
    monkeypatch.setattr(own_statements, "LOCK_WAIT_SECONDS", FOREVER)
    engine = create_engine(database_url, poolclass=NullPool)
    install(engine)

    if is_async:
        return AsyncConsumerHarness(InMemory(), engine, make_engine(database_url, is_async=True))
    return ConsumerHarness(InMemory(), engine)


@contextmanager
def run_parked_event(harness: ConsumerHarness, consumer: Consumer) -> Iterator[tuple[RunningConsumer, threading.Event]]:
    """Start the consumer, and wait until it runs a parked event. The handler finishes when the yielded flag is set."""
    has_started = threading.Event()
    may_finish = threading.Event()

    @consumer.on("thing.happened")
    def handle(event: Received[Thing]) -> None:
        if event.attempt == 1:
            raise ConnectionError
        has_started.set()
        may_finish.wait(WAIT)

    harness.send(harness.message())
    with consumer.start() as running:
        assert has_started.wait(WAIT)
        yield running, may_finish


@contextmanager
def lock_holds(harness: ConsumerHarness) -> Iterator[None]:
    with harness.database.begin() as connection:
        connection.execute(select(inbox_hold).with_for_update()).one()
        yield


def test_finished_handler_is_recorded_while_another_process_locks_its_hold(harness: ConsumerHarness) -> None:
    consumer = harness.consumer(lease=FOREVER)

    with run_parked_event(harness, consumer) as (_, may_finish):
        with lock_holds(harness):
            may_finish.set()
            wait_until(lambda: harness.inbox_count(consumer) == 1, WAIT, interval=0.1)
        wait_until(lambda: not harness.parked(consumer), WAIT, interval=0.1)

    assert consumer.stats.applied == 1


def test_stop_uses_the_shutdown_timeout_to_store_the_last_result(
    harness: ConsumerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    consumer = harness.consumer(lease=FOREVER, shutdown_timeout=FOREVER)

    with run_parked_event(harness, consumer) as (running, may_finish), lock_holds(harness):
        consumer.stop()
        may_finish.set()
        time.sleep(JOIN_TIMEOUT_SECONDS + 1)  # The database is slow for this long.
        assert running.alive

    assert harness.inbox_count(consumer) == 1
    assert not harness.parked(consumer)
    assert WARNING not in caplog.text


@pytest.mark.matrix("once")
@pytest.mark.parametrize("fault", ["freeze", "refuse"])
def test_stop_warns_if_it_cannot_store_the_last_result(
    harness: ConsumerHarness, database_url: str, is_async: bool, fault: str, caplog: pytest.LogCaptureFixture
) -> None:
    url = make_url(database_url)
    with FaultProxy(url.host or "", url.port or 0) as proxy:
        engine = make_engine(proxy.through(database_url), is_async=is_async)
        consumer = harness.consumer(database=engine, lease=FOREVER, shutdown_timeout=2)

        with run_parked_event(harness, consumer) as (running, may_finish):
            getattr(proxy, fault)()
            may_finish.set()
            consumer.stop()
            wait_until(lambda: not running.alive, WAIT)

    assert harness.inbox_count(consumer) == 0
    assert caplog.text.count(WARNING) == 1

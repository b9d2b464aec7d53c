"""Concurrent handlers on real databases: the default limits, deadlocks, unordered events and lost leases."""

import asyncio
import json
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from unittest.mock import patch

import pytest
from opentelemetry.sdk.trace import TracerProvider
from sqlalchemy import Engine, insert, select
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, Outbox, Received, install, relay_for
from pillarbox.core.consumer.parking.claiming import LeaseRenewer
from pillarbox.effects import MANUAL, Effects
from pillarbox.events.message import PACKED
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing, unique_names, write_effect
from pillarbox_lab.conformance.consumer_parking import AN_HOUR, failing_consumer
from tests.support.brokers.memory import InMemory
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.consumer.shared_database import shared_database

ASYNC_DRIVERS = {"postgresql": "postgresql+asyncpg", "mysql": "mysql+aiomysql"}

pytestmark = pytest.mark.services


@pytest.fixture(scope="module", params=["postgres", "mysql"])
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, request.param, tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def harness(database: Engine) -> ConsumerHarness:
    return ConsumerHarness(InMemory(), database)


def assert_runs_at_most(
    harness: ConsumerHarness, consumer: Consumer, limit: int, started: list[str], proceed: threading.Event
) -> None:
    """Send more events than ``limit``. Their handlers must append to ``started`` and wait for ``proceed``."""
    harness.send(*(harness.message(n, key=f"k{n}") for n in range(limit + 5)))
    with consumer.start() as running:
        try:
            running.wait_until(lambda: len(started) >= limit, WAIT)
            with pytest.raises(TimeoutError):
                running.wait_until(lambda: len(started) > limit, 0.2)
        finally:
            proceed.set()
        harness.wait_until_finished(running, consumer, limit + 5)
    assert len(started) == harness.inbox_count(consumer) == limit + 5


@pytest.mark.matrix("each_case")
@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize(("workers", "limit"), [(None, 5), (1, 1)])
def test_five_handlers_run_at_a_time_by_default_and_one_worker_is_serial(
    harness: ConsumerHarness, workers: int | None, limit: int, atomic: bool
) -> None:
    consumer, started, proceed = harness.consumer(workers=workers), list[str](), threading.Event()

    @consumer.on("thing.happened", atomic=atomic)
    def handle(event: Received[Thing]) -> None:
        started.append(event.id)
        assert proceed.wait(WAIT)

    assert_runs_at_most(harness, consumer, limit, started, proceed)


@pytest.mark.matrix("each_case")
@pytest.mark.parametrize(("atomic", "limit"), [(False, 100), (True, 5)])
def test_a_hundred_async_handlers_run_at_a_time_unless_they_have_a_transaction(
    harness: ConsumerHarness, atomic: bool, limit: int
) -> None:
    url = harness.database.url.set(drivername=ASYNC_DRIVERS[harness.database.dialect.name])
    consumer, started, proceed = harness.consumer(database=url), list[str](), threading.Event()

    @consumer.on("thing.happened", atomic=atomic)
    async def handle(event: Received[Thing]) -> None:
        started.append(event.id)
        while not proceed.is_set():
            await asyncio.sleep(0.02)

    assert_runs_at_most(harness, consumer, limit, started, proceed)


def test_deadlock_is_retried_at_once_and_is_not_an_attempt(harness: ConsumerHarness) -> None:
    consumer, barrier, attempts = harness.consumer(retry=AN_HOUR), threading.Barrier(2), list[int]()
    with harness.database.begin() as connection:
        connection.execute(insert(unique_names), [{"name": "0"}, {"name": "1"}])

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: Session) -> None:
        attempts.append(event.attempt)
        is_first_run, name = len(attempts) <= 2, unique_names.c.name
        session.execute(select(name).where(name == str(event.payload.n)).with_for_update())
        if is_first_run:
            barrier.wait(WAIT)
            session.execute(select(name).where(name == str(1 - event.payload.n)).with_for_update())
        write_effect(session, event.id, str(event.payload.n))

    harness.send(harness.message(0, key="a"), harness.message(1, key="b"))
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.applied == 2, WAIT)
    assert (attempts, sorted(harness.notes()), consumer.stats.retried) == ([1, 1, 1], ["0", "1"], 0)


@pytest.mark.matrix("each_case")
def test_copies_that_overlap_after_a_lost_lease_do_not_repeat_a_manual_effect(
    harness: ConsumerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = harness.consumer(lease=0.2)
    second = harness.consumer(first.name)
    effects, charges, proceed = Effects(first.name, harness.database), list[str](), threading.Event()

    def charge(key: str) -> None:
        charges.append(key)
        assert proceed.wait(WAIT)

    def handle(event: Received[Thing]) -> None:
        effects.call(event, "charge", charge, in_doubt=MANUAL)

    for consumer in (first, second):
        consumer.on("thing.happened")(handle)
    monkeypatch.setattr(LeaseRenewer, "running", lambda _: nullcontext())  # as if the process were frozen
    harness.send(harness.message())
    with first.start() as running:
        running.wait_until(lambda: charges, WAIT)
        with second.start():
            try:
                running.wait_until(lambda: second.stats.retried or second.stats.dead or len(charges) > 1, WAIT)
            finally:
                proceed.set()
            running.wait_until(lambda: harness.inbox_count(first) == 1, WAIT)
            (parked,) = harness.parked(first)
            harness.act(first, "replay" if parked.state == "DEAD" else "retry", parked.event_id)
            running.wait_until(lambda: not harness.hold_count(first), WAIT)
    assert len(charges) == 1


@pytest.mark.matrix("each_case")
@pytest.mark.parametrize("variant", ["plain", "traced", "packed"])
def test_event_added_as_unordered_does_not_wait_for_its_key(harness: ConsumerHarness, variant: str) -> None:
    install(harness.database, ["outbox"])
    consumer = failing_consumer(harness, {1}, retry=AN_HOUR)
    span = TracerProvider(shutdown_on_exit=False).get_tracer("shop").start_as_current_span("request")
    with (
        patch("pillarbox.core.tracing.is_enabled", lambda: variant == "traced"),
        span,
        Session(harness.database) as session,
        session.begin(),
    ):
        for n in (1, 2, 3):
            Outbox().add(session, Event({"n": n}, type="thing.happened", key="a", ordered=n != 3), to=harness.source)
    publisher = MemoryPublisher()
    relay_for(harness.database, publisher).run(until_empty=True)
    assert ["traceparent" in (message.headers or "") for message in publisher.arrived] == [variant == "traced"] * 3
    for message in publisher.arrived:
        packed = json.dumps({PACKED: message.headers or "{}"})  # as Debezium sends them without Pillarbox's plugin
        harness.send(message._replace(headers=packed) if variant == "packed" else message)
    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.acknowledged == 3, WAIT)
    assert harness.notes() == ["3"]

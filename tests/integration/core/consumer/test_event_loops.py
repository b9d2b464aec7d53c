"""The async handlers of a process run on one event loop, which in a lifespan is the application's own."""

import asyncio
import threading
from contextlib import ExitStack

import pytest
from sqlalchemy import NullPool, create_engine, text

from pillarbox import (
    Event,
    FailedEvent,
    FailurePolicy,
    Outbox,
    Pillarbox,
    Received,
    RetryPolicy,
)
from pillarbox_lab.conformance.consumer_harness import WAIT
from services.waiting import wait_until
from tests.support.consumer.deployments import make_engine, on_both_databases, on_three_brokers, open_harness
from tests.support.deadlines import FOREVER

pytestmark = on_both_databases


class Shop:
    """An application with two consumers. Their handlers fail, so that their dead-letter callbacks run too."""

    def __init__(self, url: str, **engine_options: object) -> None:
        self.engine = make_engine(url, is_async=True, **engine_options)
        self.pillarbox = Pillarbox(self.engine, broker="database", run_relay=True, run_consumers=True)
        self.pillarbox.install()
        self.loops: list[asyncio.AbstractEventLoop] = []
        self._writer = create_engine(url, poolclass=NullPool)
        failures = FailurePolicy(retry=RetryPolicy(max_attempts=1))
        for name in ("stock", "mail"):
            consumer = self.pillarbox.consumer(name, sources=["orders"], failures=failures)
            consumer.on("order.placed")(self.handle)
            consumer.on_dead_letter(self.report)

    async def query(self) -> None:
        async with self.engine.connect() as connection:
            await connection.execute(text("SELECT 1"))
        self.loops.append(asyncio.get_running_loop())

    async def handle(self, event: Received) -> None:
        await self.query()
        raise ValueError("The order is invalid.")

    async def report(self, event: FailedEvent) -> None:
        await self.query()

    def process_order(self) -> set[asyncio.AbstractEventLoop]:
        """Return the loops on which the handlers and callbacks of one event ran."""
        self.loops.clear()
        with self._writer.begin() as connection:
            Outbox().add(connection, Event({}, type="order.placed"), to="orders")
        wait_until(lambda: len(self.loops) == 4)
        return set(self.loops)


def test_in_a_lifespan_handlers_use_the_loop_and_the_engine_of_the_application(database_url: str) -> None:
    shop = Shop(database_url, pool_size=1, max_overflow=0)

    async def serve() -> None:
        await shop.query()
        tasks = asyncio.all_tasks()
        async with shop.pillarbox.lifespan():
            assert await asyncio.to_thread(shop.process_order) == {asyncio.get_running_loop()}
        await shop.engine.dispose()
        assert asyncio.all_tasks() == tasks

    asyncio.run(serve())


def test_without_a_lifespan_all_consumers_and_all_of_their_runs_share_a_loop(database_url: str) -> None:
    shop, loops = Shop(database_url, poolclass=NullPool), set[asyncio.AbstractEventLoop]()
    for _ in range(2):
        with shop.pillarbox.running():
            loops |= shop.process_order()
    assert len(loops) == 1


def test_handlers_leave_the_loop_of_a_lifespan_that_ends_before_another_block(database_url: str) -> None:
    shop = Shop(database_url, poolclass=NullPool)

    async def serve() -> None:
        async with shop.pillarbox.lifespan():
            stack.enter_context(shop.pillarbox.running())

    with ExitStack() as stack:
        asyncio.run(serve())
        assert len(shop.process_order()) == 1


@on_three_brokers
def test_a_handler_that_blocks_the_loop_costs_no_handler_its_lease(
    request: pytest.FixtureRequest, database_url: str, broker: str
) -> None:
    is_blocked, may_finish, has_finished = threading.Event(), threading.Event(), asyncio.Event()
    calls, lease_ends = list[str](), set[object]()

    async def handle(event: Received) -> None:
        calls.append(event.id)
        if len(calls) == 2:
            is_blocked.set()
            may_finish.wait(FOREVER)
            has_finished.set()
        await has_finished.wait()

    def count_leases() -> int:
        lease_ends.add(harness.hold_due_at(consumer))  # the earlier of the two
        return len(lease_ends)

    with open_harness(request, database_url, broker, is_async=False) as harness, ExitStack() as stack:
        consumer = harness.consumer(database=make_engine(database_url, is_async=True), lease=2)
        consumer.on("thing.happened")(handle)
        stack.enter_context(consumer.start())
        stack.callback(may_finish.set)
        harness.send(harness.message(key="a"), harness.message(key="b"))
        wait_until(lambda: is_blocked.is_set() and harness.hold_count(consumer) == 2, interval=0.1)
        wait_until(lambda: count_leases() >= 3, interval=0.2)
    assert (len(calls), consumer.stats.applied) == (2, 2)


def test_the_loop_runs_other_tasks_between_events_that_reach_no_handler(
    request: pytest.FixtureRequest, database_url: str
) -> None:
    skipped_counts, tasks = list[int](), list[asyncio.Task[None]]()

    async def watch() -> None:
        while consumer.stats.unhandled < 20:
            skipped_counts.append(consumer.stats.unhandled)
            await asyncio.sleep(0)

    async def handle(event: Received) -> None:
        tasks.append(asyncio.create_task(watch()))

    with open_harness(request, database_url, "database", is_async=False) as harness:
        consumer = harness.consumer(database=make_engine(database_url, is_async=True), workers=1)
        consumer.ignore("other")
        consumer.on("thing.happened")(handle)
        harness.send(harness.message(), *[harness.message(event_type="other") for _ in range(20)])
        with consumer.start() as running:
            running.wait_until(lambda: tasks and tasks[0].done(), WAIT)
    assert set(skipped_counts) >= set(range(1, 20))

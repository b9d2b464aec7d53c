"""A consumer keeps its resources open around its handlers, wherever it runs."""

import asyncio
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pillarbox import ConsumerSettings, Event, Pillarbox, Received, relay_for, sqlite_engine
from pillarbox.errors import ConsumerError
from pillarbox.testing import OutboxRecorder
from services.waiting import wait_until
from tests.support.deadlines import FOREVER

ASYNC = "sqlite+aiosqlite"


class Service:
    """An application with two published events. Its handler and its first resource record their steps."""

    def __init__(self, folder: Path, driver: str) -> None:
        path = folder / "shop.db"
        self.url = f"{driver}:///{path}"
        self.app = Pillarbox(self.url, broker="database", run_relay=True, run_consumers=True)
        self.app.install()
        engine = sqlite_engine(f"sqlite:///{path}")
        with engine.begin() as connection:
            self.app.add_all(connection, [Event(n, type="order.created") for n in range(2)], to="orders")
        relay_for(engine, "database").run(until_empty=True)
        engine.dispose()
        self.steps: list[str] = []
        settings = ConsumerSettings(shutdown_timeout=FOREVER)
        self.consumer = self.app.consumer("stock", sources=["orders"], settings=settings)
        self.pool = self.consumer.add_resource(lambda: self.record("pool"))
        self.consumer.on("order.created")(self.handle_async if driver == ASYNC else self.handle)

    @contextmanager
    def record(self, name: str) -> Iterator[str]:
        self.steps.append(f"open {name}")
        yield name
        self.steps.append(f"close {name}")

    def handle(self, event: Received) -> None:
        self.steps.append(f"use {self.pool.value}")

    async def handle_async(self, event: Received) -> None:
        self.handler_loop = asyncio.get_running_loop()
        self.handle(event)

    def handle_events(self, way: str, recorder: OutboxRecorder) -> None:
        def wait() -> None:
            wait_until(lambda: self.consumer.stats.applied == 2, 60)

        async def serve() -> None:
            async with self.app.lifespan():
                await asyncio.to_thread(wait)

        if way == "deliver_to":
            recorder.deliver_to(self.consumer)
        elif way == "lifespan":
            asyncio.run(serve())
        else:
            with self.consumer.start():
                wait()


each_way = pytest.mark.parametrize("way", ["start", "lifespan", "deliver_to"])


@each_way
def test_resources_open_before_the_first_event_and_close_in_reverse_after_the_last(
    tmp_path: Path, pillarbox_outbox: OutboxRecorder, way: str
) -> None:
    service = Service(tmp_path, "sqlite")
    service.consumer.add_resource(lambda: service.record("client"))
    service.handle_events(way, pillarbox_outbox)
    assert service.steps == ["open pool", "open client", "use pool", "use pool", "close client", "close pool"]
    with pytest.raises(ConsumerError, match="is not open"):
        _ = service.pool.value


@each_way
def test_an_async_resource_opens_and_closes_in_one_task_on_the_handlers_loop(
    tmp_path: Path, pillarbox_outbox: OutboxRecorder, way: str
) -> None:
    service, tasks = Service(tmp_path, ASYNC), list[Any]()

    @service.consumer.add_resource
    @asynccontextmanager
    async def client() -> AsyncIterator[None]:
        tasks.append(asyncio.current_task())
        yield
        tasks.append(asyncio.current_task())

    service.handle_events(way, pillarbox_outbox)
    assert service.steps == ["open pool", "use pool", "use pool", "close pool"]
    assert tasks[0] is tasks[1]
    assert tasks[0].get_loop() is service.handler_loop


def test_a_resource_uses_the_loop_of_an_async_test_that_rolls_back(
    tmp_path: Path, pillarbox_outbox: OutboxRecorder
) -> None:
    service, loops = Service(tmp_path, ASYNC), list[asyncio.AbstractEventLoop]()

    @service.consumer.add_resource
    @asynccontextmanager
    async def client() -> AsyncIterator[None]:
        loops.append(asyncio.get_running_loop())
        yield

    async def run_test() -> None:
        engine = create_async_engine(service.url)
        async with engine.connect() as connection:
            await connection.begin()
            async with AsyncSession(connection) as session, session.begin():
                await service.app.add(session, Event(2, type="order.created"), to="orders")
            await pillarbox_outbox.deliver_to_async(service.consumer)
        await engine.dispose()
        assert loops == [service.handler_loop] == [asyncio.get_running_loop()]

    asyncio.run(run_test())


@pytest.mark.parametrize("driver", ["sqlite", ASYNC])
@pytest.mark.parametrize(("factory", "error"), [(lambda: 1 / 0, "ZeroDivisionError"), (sys.exit, "SystemExit")])
def test_the_consumer_does_not_start_if_a_resource_fails(tmp_path: Path, driver: str, factory: Any, error: str) -> None:
    service = Service(tmp_path, driver)
    service.consumer.add_resource(factory)
    with pytest.raises(ConsumerError, match=f"could not be opened: {error}"):
        service.consumer.run()
    assert (service.steps, service.consumer.stats.received) == (["open pool", "close pool"], 0)


def test_a_resource_cannot_hide_a_handlers_exception(tmp_path: Path, pillarbox_outbox: OutboxRecorder) -> None:
    service = Service(tmp_path, "sqlite")
    service.consumer.add_resource(lambda: suppress(Exception))
    service.consumer.on("order.created")(lambda event: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        pillarbox_outbox.deliver_to(service.consumer)
    assert service.steps[-1] == "close pool"


def test_the_consumer_stops_if_a_failed_task_closes_its_resource(tmp_path: Path) -> None:
    service = Service(tmp_path, ASYNC)
    tasks = service.consumer.add_resource(asyncio.TaskGroup)

    async def refresh_token() -> None:
        raise PermissionError("token revoked")

    @service.consumer.on("order.created")
    async def start_task(event: Received) -> None:
        tasks.value.create_task(refresh_token())

    with pytest.raises(ConsumerError, match=r"ended with an error.*token revoked"):
        service.consumer.run()


def test_an_async_resource_that_does_not_close_is_abandoned(tmp_path: Path) -> None:
    application = Service(tmp_path, ASYNC).app
    consumer = application.consumer("mail", sources=["orders"], settings=ConsumerSettings(shutdown_timeout=0.1))

    @consumer.add_resource
    @asynccontextmanager
    async def client() -> AsyncIterator[None]:
        yield
        await asyncio.sleep(FOREVER)

    with pytest.raises(ConsumerError, match="did not close within"):
        OutboxRecorder().deliver_to(consumer)


def test_an_existing_context_manager_and_an_async_one_without_an_event_loop_are_refused(tmp_path: Path) -> None:
    consumer = Service(tmp_path, "sqlite").consumer
    with pytest.raises(ConsumerError, match=r"PB-041.*lambda"):
        consumer.add_resource(nullcontext())  # type: ignore[call-overload]
    consumer.add_resource(asyncio.TaskGroup)
    with pytest.raises(ConsumerError, match="must return a synchronous context manager"):
        consumer.run()

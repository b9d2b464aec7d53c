"""Run the same synchronous handler code on each driver, including the async ones."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Consumer, Received, install
from pillarbox.db.connections.consumer_engine import is_async_url
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing
from tests.support.brokers.memory import InMemory
from tests.support.consumer.shared_database import shared_database

DRIVERS = [
    *("sqlite+pysqlite", "sqlite+aiosqlite", "postgres+psycopg", "postgres+psycopg2", "postgres+asyncpg"),
    *("mysql+pymysql", "mysql+asyncmy", "mysql57+aiomysql", "mariadb+mysqldb"),
]


@dataclass
class Service:
    """An application with a sessionmaker. Register its listeners on ``session_class``."""

    harness: ConsumerHarness
    engine: Engine | AsyncEngine

    def __post_init__(self) -> None:
        self.session_class = type("ApplicationSession", (Session,), {})
        self.sessions: Any
        if isinstance(self.engine, AsyncEngine):
            self.sessions = async_sessionmaker(self.engine, sync_session_class=self.session_class)
        else:
            self.sessions = sessionmaker(self.engine)
            self.session_class = self.sessions.class_

    def consumer(self, work: Callable[[Session, Any], object], *, batched: bool = False, **changes: Any) -> Consumer:
        """Create a consumer whose handler calls ``work`` with a synchronous session, for each event."""
        consumer = self.harness.consumer(**{"database": self.sessions, **changes})

        def handle(event: Received[Thing], session: Session) -> None:
            work(session, event)

        def handle_batch(events: list[Received[Thing]], session: Session) -> None:
            for event in events:
                work(session, event)

        async def handle_async(event: Received[Thing], session: AsyncSession) -> None:
            await session.run_sync(work, event)

        async def handle_batch_async(events: list[Received[Thing]], session: AsyncSession) -> None:
            await session.run_sync(lambda sync: handle_batch(events, sync))

        if batched:
            consumer.on_batch("thing.happened")(handle_batch_async if consumer.asynchronous else handle_batch)
        else:
            consumer.on("thing.happened")(handle_async if consumer.asynchronous else handle)
        return consumer

    def consume(self, consumer: Consumer, count: int = 1) -> Consumer:
        """Send ``count`` events with different keys, and run the consumer until it has nothing left to do."""
        self.harness.send(*[self.harness.message(n, key=f"k{n}") for n in range(count)])
        expected = consumer.stats.acknowledged + count
        with consumer.start() as running:
            self.harness.wait_until_finished(running, consumer, expected)
        return consumer


@pytest.fixture(scope="module", params=DRIVERS)
def driver(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, driver: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, driver.partition("+")[0], tmp_path_factory) as engine:
        install(engine)
        yield engine


@pytest.fixture
def service(request: pytest.FixtureRequest, driver: str, database: Engine) -> Service:
    if driver.endswith("mysqldb"):
        request.getfixturevalue("mysqldb")
    url = database.url.set(drivername=f"{database.url.get_backend_name()}+{driver.partition('+')[2]}")
    create = create_async_engine if is_async_url(str(url)) else create_engine
    return Service(ConsumerHarness(InMemory(), database), create(url, poolclass=NullPool))

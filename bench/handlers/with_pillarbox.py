"""Pillarbox with ``broker="database"`` and psycopg. ``pillarbox run`` runs the relay and the consumer."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from bench.handlers import INSERT, READ, WAIT_SECONDS, Worker
from bench.peers import Write, key_of, payload_of
from bench.peers.with_pillarbox import install
from pillarbox import ConsumerSettings, Event, Outbox, Pillarbox, Received, Topic, cli
from pillarbox.errors import RetryLaterError

__all__ = ["install", "open_writer", "run_worker"]

QUERY = text(READ)
STATEMENT = text(INSERT)
DRIVER_SQL = "INSERT INTO effect VALUES (%s)"


async def open_writer(database: str, queue: str) -> Write:
    engine = create_engine(database)
    outbox = Outbox(bind=engine, max_events=100_000, max_transaction_bytes=2**28)

    async def write(numbers: range) -> None:
        events = [_create_event(number) for number in numbers]
        with engine.begin() as connection:
            outbox.add_all(connection, events, to=Topic(queue))

    return write


def _create_event(number: int) -> Event[dict[str, Any]]:
    if number < 0:
        return Event(payload_of(number), type="order.failing", aggregate=("order", number))
    return Event(payload_of(number), type="order.created", aggregate=("order", key_of(number)))


def run_worker(worker: Worker) -> None:
    url = make_url(worker.database)
    if worker.async_driver:
        url = url.set(drivername=f"postgresql+{worker.async_driver}")

    app = Pillarbox((create_async_engine if worker.is_async else create_engine)(url), broker="database")
    settings = ConsumerSettings(workers=worker.concurrency or worker.connections, batch=worker.batch)
    consumer = app.consumer("bench", sources=[worker.queue], settings=settings)
    if worker.takes_batches:
        consumer.on_batch("order.created")(_batch_handler(worker))
    else:
        consumer.on("order.created")((_async_handler if worker.is_async else _sync_handler)(worker))
    if worker.has_failures:
        consumer.on("order.failing")(_fail_async if worker.is_async else _fail)
    globals()["app"] = app
    sys.argv[1:] = ["--app", f"{__name__}:app", "run", "--log-level", "error"]
    cli.main()


def _fail(event: Received[Any]) -> None:
    raise RetryLaterError("The service is unavailable.", seconds=3600)


async def _fail_async(event: Received[Any]) -> None:
    _fail(event)


def _batch_handler(worker: Worker) -> Callable[..., Any]:
    record = worker.open_log()

    def handle(events: list[Received[Any]], connection: Connection) -> None:
        connection.exec_driver_sql(DRIVER_SQL, [(event.payload["number"],) for event in events])
        for event in events:
            record(event.payload)

    async def handle_async(events: list[Received[Any]], connection: AsyncConnection) -> None:
        await connection.exec_driver_sql(DRIVER_SQL, [(event.payload["number"],) for event in events])
        for event in events:
            record(event.payload)

    return handle_async if worker.is_async else handle


def _sync_handler(worker: Worker) -> Callable[..., Any]:
    record = worker.open_log()

    def handle(event: Received[Any]) -> None:
        if worker.waits:
            time.sleep(WAIT_SECONDS)
        record(event.payload)

    def handle_with_session(event: Received[Any], session: Session) -> None:
        if worker.reads:
            session.execute(QUERY)
        if worker.waits:
            time.sleep(WAIT_SECONDS)
        session.execute(STATEMENT, {"number": event.payload["number"]})
        record(event.payload)

    def handle_with_connection(event: Received[Any], connection: Connection) -> None:
        connection.exec_driver_sql(DRIVER_SQL, (event.payload["number"],))
        record(event.payload)

    handlers: dict[str | None, Callable[..., Any]] = {
        None: handle,
        "session": handle_with_session,
        "connection": handle_with_connection,
    }
    return handlers[worker.insert]


def _async_handler(worker: Worker) -> Callable[..., Any]:
    record = worker.open_log()

    async def handle(event: Received[Any]) -> None:
        if worker.waits:
            await asyncio.sleep(WAIT_SECONDS)
        record(event.payload)

    async def handle_with_session(event: Received[Any], session: AsyncSession) -> None:
        if worker.reads:
            await session.execute(QUERY)
        if worker.waits:
            await asyncio.sleep(WAIT_SECONDS)
        await session.execute(STATEMENT, {"number": event.payload["number"]})
        record(event.payload)

    async def handle_with_connection(event: Received[Any], connection: AsyncConnection) -> None:
        await connection.exec_driver_sql(DRIVER_SQL, (event.payload["number"],))
        record(event.payload)

    handlers: dict[str | None, Callable[..., Any]] = {
        None: handle,
        "session": handle_with_session,
        "connection": handle_with_connection,
    }
    return handlers[worker.insert]

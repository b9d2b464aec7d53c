"""faststream-outbox, relaying to FastStream's RabbitMQ broker as its README shows."""

from __future__ import annotations

import asyncio
from typing import Any

from faststream.rabbit import Channel, RabbitBroker
from faststream_outbox import OutboxBroker, make_outbox_table
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker, create_async_engine

from bench.peers import Write, payload_of

METADATA = MetaData()
TABLE = make_outbox_table(METADATA, table_name="outbox")


def _create_engine(database: str, workers: int = 1) -> AsyncEngine:
    return create_async_engine(database.replace("postgresql:", "postgresql+asyncpg:"), pool_size=workers + 4)


async def install(database: str) -> None:
    engine = _create_engine(database)
    async with engine.begin() as connection:
        await connection.run_sync(METADATA.create_all)
    await engine.dispose()


async def open_writer(database: str, queue: str) -> Write:
    engine = _create_engine(database)
    outbox = OutboxBroker(engine, outbox_table=TABLE)
    sessions = async_sessionmaker(engine)

    async def write(numbers: range) -> None:
        async with sessions() as session, session.begin():
            if len(numbers) == 1:
                await outbox.publish(payload_of(numbers[0]), queue=queue, session=session)
            else:
                await outbox.publish_batch(*map(payload_of, numbers), queue=queue, session=session)

    return write


async def relay(database: str, broker: str, queue: str, settings: dict[str, Any]) -> None:
    outbox = OutboxBroker(_create_engine(database, settings.get("max_workers", 1)), outbox_table=TABLE, logger=None)
    rabbit = RabbitBroker(broker, default_channel=Channel(publisher_confirms=True, on_return_raises=True), logger=None)

    @rabbit.publisher(routing_key=queue, persist=True, mandatory=True)
    @outbox.subscriber(queue, **settings)
    async def forward(body: dict[str, Any]) -> dict:
        return body

    await rabbit.start()
    await outbox.start()
    await asyncio.Event().wait()

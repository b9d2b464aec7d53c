"""Commit an order together with its event, and write the bill exactly once."""

import os

from faststream import AckPolicy, FastStream
from faststream.rabbit import RabbitBroker, RabbitQueue
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, Table
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from pillarbox.frameworks.faststream import BrokerOutbox, once

metadata = MetaData()
orders = Table("orders", metadata, Column("id", Integer))
bills = Table("bills", metadata, Column("order_id", Integer))
engine = create_async_engine(os.environ["PILLARBOX_DATABASE"])
sessions = async_sessionmaker(engine)

broker = RabbitBroker(os.environ["PILLARBOX_BROKER"])
app = FastStream(broker)
outbox = BrokerOutbox(broker)


class OrderPlaced(BaseModel):
    id: int


@app.on_startup
async def create_tables() -> None:
    async with engine.begin() as connection:
        await connection.run_sync(metadata.create_all)


@broker.subscriber(
    RabbitQueue("orders", durable=True),
    ack_policy=AckPolicy.NACK_ON_ERROR,
)
@once("billing", sessions)
async def bill(order: OrderPlaced, session: AsyncSession) -> None:
    await session.execute(bills.insert().values(order_id=order.id))


async def place_order(order_id: int) -> None:
    async with sessions.begin() as session:
        await session.execute(orders.insert().values(id=order_id))
        await outbox.publish(OrderPlaced(id=order_id), to="orders", session=session)

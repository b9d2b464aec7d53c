"""A FastStream application that fails once and is killed once: ``python -m … CLIENT DATABASE BROKER SOURCE``."""

import asyncio
import sys
from importlib import import_module
from pathlib import Path

from faststream import AckPolicy, BaseMiddleware, Context, FastStream
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from pillarbox.frameworks.faststream import once
from tests.support.frameworks.workers import die_once_at, first_time, log_work


def create_subscriber(client: str, url: str, source: str):
    """Return a broker and a subscriber with the acknowledgment policy that the guide shows."""
    module = import_module(f"faststream.{client}")
    policy = AckPolicy.NACK_ON_ERROR
    if client == "rabbit":
        broker = module.RabbitBroker(url, ack_policy=policy, default_channel=module.Channel(prefetch_count=1))
        return broker, broker.subscriber(module.RabbitQueue(source, durable=True))
    if client == "nats":
        broker, stream = module.NatsBroker(url, ack_policy=policy), module.JStream(source, declare=False)
        config = module.ConsumerConfig(ack_wait=2, max_ack_pending=1)
        return broker, broker.subscriber(source, stream=stream, durable="stock", pull_sub=True, config=config)
    broker = module.KafkaBroker(url.removeprefix("kafka://").split(","), ack_policy=policy)
    partitions = [module.TopicPartition(source, 0)]  # manual assignment avoids waiting for a rebalance after the kill
    return broker, broker.subscriber(partitions=partitions, group_id=source, auto_offset_reset="earliest")


class DeliveryRecorder(BaseMiddleware):
    async def consume_scope(self, call_next, msg):
        with Path("delivered").open("a") as file:
            print(await msg.decode(), file=file)
        return await call_next(msg)


if __name__ == "__main__":
    client, database, url, source = sys.argv[1:]
    broker, subscriber = create_subscriber(client, url, source)
    broker.add_middleware(DeliveryRecorder)

    @subscriber
    @once("stock", async_sessionmaker(create_async_engine(database)), retry_delay=0.01)
    async def reserve(label: str, session: AsyncSession, message=Context()):
        await session.execute(log_work(f"{label} {message.correlation_id} {message.headers['traceparent']}"))
        if label == "fails" and first_time(label):
            raise RuntimeError("not yet")

    die_once_at("consumer.after-commit")
    asyncio.run(FastStream(broker).run())

"""PgQueuer, a job queue. Each event is a job that publishes one message."""

from __future__ import annotations

import json
from typing import Any

import asyncpg
from pgqueuer import Job, PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.queries import Queries

from bench.peers import Write, payload_of
from bench.peers.amqp import open_publisher


async def install(database: str) -> None:
    connection = await asyncpg.connect(database)
    await Queries(AsyncpgDriver(connection)).install()
    await connection.close()


async def open_writer(database: str, queue: str) -> Write:
    connection = await asyncpg.connect(database)
    queries = Queries(AsyncpgDriver(connection))

    async def write(numbers: range) -> None:
        payloads = [json.dumps(payload_of(number)).encode() for number in numbers]
        async with connection.transaction():
            await queries.enqueue([queue] * len(payloads), payloads, [0] * len(payloads))

    return write


async def relay(database: str, broker: str, queue: str, settings: dict[str, Any]) -> None:
    publish = await open_publisher(broker, queue)
    worker = PgQueuer.from_asyncpg_connection(await asyncpg.connect(database))

    @worker.entrypoint(queue)
    async def publish_job(job: Job) -> None:
        await publish(job.payload)

    await worker.run(**settings)

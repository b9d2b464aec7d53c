"""PgQueuer, with asyncpg and uvloop."""

from __future__ import annotations

import asyncio
import json

import asyncpg
import uvloop
from pgqueuer import Job, PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.queries import Queries
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from bench.handlers import INSERT, WAIT_SECONDS, Worker
from bench.peers import Write, payload_of
from bench.peers.with_pgqueuer import install

__all__ = ["install", "open_writer", "run_worker"]

STATEMENT = text(INSERT)


async def open_writer(database: str, queue: str) -> Write:
    connection = await asyncpg.connect(database)
    queries = Queries(AsyncpgDriver(connection))

    async def write(numbers: range) -> None:
        payloads = [json.dumps(payload_of(number)).encode() for number in numbers]
        async with connection.transaction():
            await queries.enqueue([queue] * len(payloads), payloads, [0] * len(payloads))
            if len(payloads) > 1:  # Otherwise the worker would keep the slow plans that it made for an empty table.
                await connection.execute("ANALYZE pgqueuer")

    return write


def run_worker(worker: Worker) -> None:
    uvloop.run(_work(worker))


async def _work(worker: Worker) -> None:
    record = worker.open_log()
    pool_options = {"pool_size": worker.connections, "max_overflow": 0} if worker.connections else {}
    engine = create_async_engine(make_url(worker.database).set(drivername="postgresql+asyncpg"), **pool_options)
    pool = await asyncpg.create_pool(worker.database, min_size=0)
    queuer = PgQueuer.from_asyncpg_connection(await asyncpg.connect(worker.database))

    @queuer.entrypoint(worker.queue)
    async def handle(job: Job) -> None:
        payload = json.loads(job.payload)
        if worker.waits:
            await asyncio.sleep(WAIT_SECONDS)
        if worker.insert == "session":
            async with AsyncSession(engine) as session, session.begin():
                await session.execute(STATEMENT, {"number": payload["number"]})
        elif worker.insert == "connection":
            await pool.execute("INSERT INTO effect VALUES ($1)", payload["number"])
        record(payload)

    await queuer.run()

"""PgQueuer, with asyncpg and uvloop. It repeats a job after a crash, so only an inbox makes writes commit once."""

from __future__ import annotations

import asyncio
import json
from contextlib import nullcontext
from typing import Any

import asyncpg
import uvloop
from pgqueuer import Job, PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.queries import Queries
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from bench.handlers import INSERT, READ, WAIT_SECONDS, Worker
from bench.peers import Write, payload_of
from bench.peers.with_pgqueuer import install

__all__ = ["install", "open_writer", "run_worker"]

QUERY = text(READ)
STATEMENT = text(INSERT)
DRIVER_SQL = "INSERT INTO effect VALUES ($1)"
INBOX_STATEMENT = text("INSERT INTO inbox VALUES (:event_id, now()) ON CONFLICT DO NOTHING RETURNING true")
INBOX_DRIVER_SQL = "INSERT INTO inbox VALUES ($1, now()) ON CONFLICT DO NOTHING RETURNING true"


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
    slots = asyncio.Semaphore(worker.concurrency) if worker.concurrency else nullcontext()

    async def wait() -> None:
        if worker.waits:
            await asyncio.sleep(WAIT_SECONDS)

    async def handle_with_session(event_id: str, payload: dict[str, Any]) -> None:
        async with AsyncSession(engine) as session, session.begin():  # It takes a connection at its first statement.
            if worker.reads:
                await session.execute(QUERY)
            await wait()
            if not worker.has_inbox or await session.scalar(INBOX_STATEMENT, {"event_id": event_id}):
                await session.execute(STATEMENT, {"number": payload["number"]})
            record(payload)  # Before the commit, as in Pillarbox's handler.

    async def handle_with_connection(event_id: str, number: int) -> None:
        if not worker.has_inbox:
            await pool.execute(DRIVER_SQL, number)
            return

        async with pool.acquire() as connection, connection.transaction():
            if await connection.fetchval(INBOX_DRIVER_SQL, event_id):
                await connection.execute(DRIVER_SQL, number)

    @queuer.entrypoint(worker.queue)
    async def handle(job: Job) -> None:
        payload = json.loads(job.payload)
        if worker.insert == "session":
            async with slots:
                await handle_with_session(f"{job.id:036}", payload)  # The ID is as long as a UUID.
            return

        if worker.insert == "connection":
            await handle_with_connection(f"{job.id:036}", payload["number"])
        else:
            await wait()

        record(payload)

    await queuer.run()

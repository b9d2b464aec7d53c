"""Procrastinate, with a sync task that waits."""

from __future__ import annotations

import time
from typing import Any

import procrastinate

from bench.handlers import WAIT_SECONDS, Worker
from bench.peers import Write, payload_of


def _create_app(database: str) -> procrastinate.App:
    return procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=database))


async def install(database: str) -> None:
    async with _create_app(database).open_async() as app:
        await app.schema_manager.apply_schema_async()


async def open_writer(database: str, queue: str) -> Write:
    app = _create_app(database)
    await app.open_async()

    async def write(numbers: range) -> None:
        await app.configure_task(queue).batch_defer_async(*({"payload": payload_of(number)} for number in numbers))

    return write


def run_worker(worker: Worker) -> None:
    app = _create_app(worker.database)
    record = worker.open_log()

    @app.task(name=worker.queue)
    def handle(payload: dict[str, Any]) -> None:
        time.sleep(WAIT_SECONDS)
        record(payload)

    app.run_worker()

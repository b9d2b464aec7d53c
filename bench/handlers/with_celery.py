"""Celery, with a task that waits. ``database`` is the URL of its broker, Redis."""

from __future__ import annotations

import os
import time
from typing import Any

from celery import Celery

from bench.handlers import WAIT_SECONDS, Worker
from bench.peers import Write, payload_of


def _create_app(broker: str, queue: str) -> Celery:
    return Celery(broker=broker, broker_transport_options={"global_keyprefix": queue})


async def install(database: str) -> None:
    """Do nothing: Celery has no tables."""


async def open_writer(database: str, queue: str) -> Write:
    app = _create_app(database, queue)

    async def write(numbers: range) -> None:
        for number in numbers:
            app.send_task("handle", [payload_of(number)])

    return write


def run_worker(worker: Worker) -> None:
    app = _create_app(worker.database, worker.queue)
    record = worker.open_log()

    @app.task(name="handle")
    def handle(payload: dict[str, Any]) -> None:
        time.sleep(WAIT_SECONDS)
        record(payload)

    os.environ["C_FORCE_ROOT"] = "1"  # Containers often run as root.
    app.worker_main(["--quiet", "worker"])

"""A child process that runs the writer or the worker of ``python -m bench scenarios``, with default settings."""

from __future__ import annotations

import json
import os
import sys
import time
from typing import Any

from sqlalchemy import create_engine

from bench.processes.child import ChildConfig, parent_requests, reply
from pillarbox import Event, Pillarbox, Received, cli, install


def main(config: ChildConfig) -> None:
    """Run a worker if there is a ``log``, and otherwise the writer. Both need ``database``."""
    engine = create_engine(config["database"])
    app = Pillarbox(engine, broker="database")
    if "log" in config:
        run_worker(app, config["log"])
        return

    install(engine)
    reply("ready")
    for keys, payload in parent_requests():
        events = [Event(payload, type="order.created", aggregate=("order", key)) for key in keys]
        with engine.begin() as connection:
            app.outbox.add_all(connection, events, to="orders")
        reply("committed")


def run_worker(app: Pillarbox, log: str) -> None:
    descriptor = os.open(log, os.O_WRONLY | os.O_APPEND)

    @app.consumer("bench", sources=["orders"]).on("order.created")
    def handle(event: Received[Any]) -> None:
        payload = event.payload
        started_at = time.monotonic()
        fails = started_at < payload.get("fails_until", 0)
        record = ["failed" if fails else payload["label"], payload["sent_at"], started_at]
        os.write(descriptor, f"{json.dumps(record)}\n".encode())
        if seconds := payload.get("retry_seconds" if event.attempt > 1 else "seconds"):
            time.sleep(seconds)
        if fails:
            raise ConnectionError("The service is unavailable.")

    globals()["app"] = app
    sys.argv[1:] = ["--app", f"{__name__}:app", "run", "--log-level", "error"]
    reply("started")
    cli.main()

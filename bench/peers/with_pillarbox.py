"""Pillarbox with default settings: SQLAlchemy in the application, and ``pillarbox relay`` in its own process."""

from __future__ import annotations

import os
import sys
from typing import Any

from sqlalchemy import create_engine

import pillarbox
from bench.peers import Write, key_of, payload_of


async def install(database: str) -> None:
    pillarbox.install(database)


async def open_writer(database: str, queue: str) -> Write:
    destination = pillarbox.Exchange("", queue)
    engine = create_engine(database)
    outbox = pillarbox.Outbox(bind=engine)

    async def write(numbers: range) -> None:
        events = [pillarbox.Event(payload_of(n), type="order.created", aggregate=("order", key_of(n))) for n in numbers]
        with engine.begin() as connection:
            if len(events) == 1:
                outbox.add(connection, events[0], to=destination)
            else:
                outbox.add_all(connection, events, to=destination)

    return write


async def relay(database: str, broker: str, queue: str, settings: dict[str, Any]) -> None:
    arguments = ["relay", "--database", database, "--broker", broker, "--log-level", "warning"]
    os.execv(sys.executable, [sys.executable, "-m", "pillarbox", *arguments])

"""A consumer process for `tests/crash/test_sharing.py`. Its argument is a JSON object with the options of `main`."""

import asyncio
import json
import os
import signal
import sys
import time
from typing import Any

from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received
from pillarbox.core.consumer import heartbeat
from pillarbox.core.consumer.handling import inbox_connection
from pillarbox.core.consumer.scheduling import backlogs
from pillarbox.core.inbox import heartbeats
from pillarbox.support import faultpoints
from pillarbox_lab.conformance.consumer_harness import Thing, to_consumer_arguments, write_effect
from tests.support.deadlines import FOREVER

HANDLER_SECONDS = 0.1
MAX_SHARED_EVENTS = 40


def record(session: Session, event: Received[Thing], started_at: float) -> None:
    write_effect(session, event.id, f"{event.payload.n} {os.getpid()} {event.attempt} {started_at} {time.time()}")


def handle(event: Received[Thing], session: Session) -> None:
    started_at = time.time()
    time.sleep(HANDLER_SECONDS)
    record(session, event, started_at)


async def handle_async(event: Received[Thing], session: AsyncSession) -> None:
    started_at = time.time()
    await asyncio.sleep(HANDLER_SECONDS)
    await session.run_sync(record, event, started_at)


def freeze(point: str) -> None:
    if point == "consumer.before-park-commit":
        faultpoints.attach(None)
        signal.raise_signal(signal.SIGSTOP)


def main(url: str, handler: str = "sync", freezes: bool = False, idle_timeout: float = FOREVER, **options: Any) -> None:
    heartbeats.INTERVAL_SECONDS = heartbeat.WATCH_SECONDS = 0.5  # type: ignore[misc, attr-defined]
    inbox_connection.PARKING_IDLE_TIMEOUT_SECONDS = idle_timeout  # type: ignore[misc]
    inbox_connection.LOCK_WAIT_SECONDS = FOREVER  # type: ignore[misc]
    backlogs.MAX_SHARED_EVENTS = MAX_SHARED_EVENTS  # type: ignore[misc]
    engine: Any = create_async_engine(url) if handler == "async" else create_engine(url)
    consumer = Consumer(database=engine, **to_consumer_arguments(options))

    def handle_without_transaction(event: Received[Thing]) -> None:
        with Session(engine) as session, session.begin():
            handle(event, session)

    handlers: dict[str, Any] = {"sync": handle, "async": handle_async, "no-transaction": handle_without_transaction}
    consumer.on("thing.happened")(handlers[handler])
    faultpoints.attach(freeze if freezes else None)
    consumer.run()
    sys.exit(f"{consumer.stats.held} events were counted as held" if consumer.stats.held else 0)


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))

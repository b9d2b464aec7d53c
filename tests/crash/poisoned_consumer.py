"""A supervisor that keeps restarting a consumer and prints each exit code. It forks, so modules are imported once."""

import importlib
import json
import os
import signal
import sys
import time
from contextlib import suppress
from itertools import cycle
from multiprocessing import get_context
from typing import Any

from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received
from pillarbox_lab.conformance.consumer_harness import to_consumer_arguments
from tests.support.deadlines import FOREVER

INSERT = text("INSERT INTO conformance_effect (event_id, note) VALUES (:id, '')")


def crash() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def consume(arguments: dict[str, Any], poison: list[str], slow: list[str], atomic: bool, lifetime: float) -> None:
    """Run a consumer that crashes on the ``poison`` events, and hangs on the ``slow`` ones.

    If ``lifetime`` is not 0, the process is killed that many seconds after its start, whatever it is doing.
    """
    consumer = Consumer(**to_consumer_arguments(arguments))

    def handle(event: Received[Any], session: Session) -> None:
        time.sleep(FOREVER if event.id in slow else 0.02)  # Other events are always running during a crash.
        if event.id in poison:
            crash()
        session.execute(INSERT, {"id": event.id})

    async def handle_async(event: Received[Any], session: AsyncSession) -> None:
        await session.run_sync(lambda sync_session: handle(event, sync_session))

    def handle_without_transaction(event: Received[Any]) -> None:
        with Session(create_engine(arguments["database"], poolclass=NullPool)) as session, session.begin():
            handle(event, session)

    in_transaction = handle_async if consumer.asynchronous else handle
    consumer.on("thing.happened")(in_transaction if atomic else handle_without_transaction)
    with consumer.start() as running:
        with suppress(TimeoutError):
            running.wait_until(lambda: False, lifetime or FOREVER)
        crash()


if __name__ == "__main__":
    for driver in ("psycopg", "pymysql", "pika"):
        importlib.import_module(driver)
    config = json.loads(sys.argv[1])
    for lifetime in cycle(config.pop("lifetimes")):
        child = get_context("fork").Process(target=consume, kwargs=config | {"lifetime": lifetime})
        child.start()
        child.join()
        print("ended with", child.exitcode, flush=True)

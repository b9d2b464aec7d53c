"""A relay and a consumer. The handler fails once for some events, so that events are parked during the upgrade."""

import os

from sqlalchemy import Connection, create_engine, text

from pillarbox import FailurePolicy, Pillarbox, Received, RetryPolicy
from pillarbox.db.migrations.scripts import latest_revision

REVISION = latest_revision()

pillarbox = Pillarbox(create_engine(os.environ["DATABASE_URL"]), broker="database")
consumer = pillarbox.consumer("stock", sources=["orders"], failures=FailurePolicy(retry=RetryPolicy(base=0.1, cap=0.2)))
failed: set[str] = set()


@consumer.on("order.placed")
def reserve(event: Received, connection: Connection) -> None:
    connection.execute(
        text("INSERT INTO handled (event_key, number, revision) VALUES (:key, :number, :revision)"),
        {"key": event.key, "number": event.payload["number"], "revision": REVISION},
    )
    if event.payload["number"] % 10 == 0 and event.id not in failed:
        failed.add(event.id)
        raise RuntimeError("This attempt fails on purpose.")

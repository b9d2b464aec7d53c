"""Add events until the file ``stop`` exists. If an `add` fails, the process exits with an error."""

import os
import time
from pathlib import Path

from sqlalchemy import create_engine, text

from pillarbox import Event, Outbox
from pillarbox.db.migrations.scripts import latest_revision

engine, outbox, revision = create_engine(os.environ["DATABASE_URL"]), Outbox(), latest_revision()
number = 0
while not Path("stop").exists():
    number += 1
    key = f"{revision}-{number % 7}"  # Each release has its own keys, so the numbers of a key are in commit order.
    with engine.begin() as connection:
        connection.execute(
            text("INSERT INTO placed (event_key, number, revision) VALUES (:key, :number, :revision)"),
            {"key": key, "number": number, "revision": revision},
        )
        outbox.add(connection, Event({"number": number}, type="order.placed", key=key), to="orders")
    time.sleep(0.1)

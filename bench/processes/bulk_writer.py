"""A child process that writes events at a steady rate, in large transactions to keep its own cost low.

It writes until its input is closed, and then reports the number of events.
"""

from __future__ import annotations

import threading
import time

from sqlalchemy import create_engine

from bench.processes.child import ChildConfig, parent_requests, reply
from pillarbox import Event, Outbox

PER_TRANSACTION = 50
KEYS = 1000
BODY = {"text": "x" * 280}


def main(config: ChildConfig) -> None:
    """Run the writer. Config keys: database, destination, rate (events per second)."""
    stop, written = threading.Event(), [0]
    thread = threading.Thread(target=feed, args=(config, stop, written))
    reply("ready")
    for _ in parent_requests():
        thread.start()
        reply("going")
    stop.set()
    thread.join(30)
    reply(written[0])


def feed(config: ChildConfig, stop: threading.Event, written: list[int]) -> None:
    """Commit transactions on schedule. After a delay, skip the missed transactions instead of catching up."""
    engine = create_engine(config["database"])
    outbox = Outbox(bind=engine)
    interval = PER_TRANSACTION / config["rate"]
    due = time.monotonic()
    while not stop.is_set():
        events = [
            Event(BODY, type="reading.taken", aggregate=("meter", (written[0] + n) % KEYS))
            for n in range(PER_TRANSACTION)
        ]
        with engine.begin() as connection:
            outbox.add_all(connection, events, to=config["destination"])
        written[0] += PER_TRANSACTION
        due = max(due + interval, time.monotonic() - interval)
        stop.wait(max(0.0, due - time.monotonic()))
    engine.dispose()

"""The application that `Orders` deploys. As a script, it changes orders until SIGTERM.

The events of each order are numbered from 1, and the handler inserts one row for each event that it applies.
"""

import itertools
import os
import signal
import threading

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from pillarbox import Event, Pillarbox, Received, __version__

TOPIC = os.environ["ORDERS_TOPIC"]

engine = create_engine(os.environ["PILLARBOX_DATABASE"])
pillarbox = Pillarbox(engine, broker=os.environ["PILLARBOX_BROKER"])
consumer = pillarbox.consumer(f"stock-{TOPIC}", sources=[TOPIC])


@consumer.on("order.changed")
def apply(event: Received, session: Session) -> None:
    insert = "INSERT INTO applied (order_id, n, added_by, applied_by) VALUES (:order_id, :n, :added_by, :applied_by)"
    session.execute(text(insert), {**event.payload, "applied_by": __version__})


def change_order(order_id: int) -> None:
    with engine.begin() as connection:
        connection.execute(text("UPDATE orders SET n = n + 1 WHERE id = :id"), {"id": order_id})
        n = connection.scalar(text("SELECT n FROM orders WHERE id = :id"), {"id": order_id})
        payload = {"order_id": order_id, "n": n, "added_by": __version__}
        pillarbox.add(connection, Event(payload, type="order.changed", aggregate=("order", order_id)), to=TOPIC)


def change_orders_until_stopped() -> None:
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    with engine.connect() as connection:
        order_ids = itertools.cycle(connection.scalars(text("SELECT id FROM orders")).all())
    while not stopped.wait(0.1):
        change_order(next(order_ids))


if __name__ == "__main__":
    change_orders_until_stopped()

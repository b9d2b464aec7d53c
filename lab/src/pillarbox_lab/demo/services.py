"""The demo's processes: an order service, a relay and a stock service, as ``python -m pillarbox_lab.demo.services ROLE``.

What they are to do stands in their environment. The order service tells the world in one of three ways: inside the
transaction, after the commit, by the outbox.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, String, insert
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from pillarbox import faultpoints
from pillarbox.brokers.publishing import Confirmed, Publisher
from pillarbox.brokers.registry import make_source, open_publisher
from pillarbox.consumer import Consumer, ConsumerSettings, Received
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event, to_message
from pillarbox.events.ids import EventIds
from pillarbox.events.types import event_type
from pillarbox.outbox import Outbox
from pillarbox.relay import RelaySettings
from pillarbox.relay_factory import relay_for
from pillarbox_lab.demo.options import Way
from pillarbox_lab.demo.servers import engine_for

TASK_VARIABLE = "DEMO_TASK"


@event_type("demo.order-placed", version=1)
@dataclass(frozen=True, slots=True)
class OrderPlaced:
    """What the stock service is told."""

    number: int
    total: Decimal


# The order service --------------------------------------------------------------------------------------------------


class ShopTables(DeclarativeBase):
    """Tables of the order service."""


class PlacedOrder(ShopTables):
    """An order that was really placed. ``event_id`` is the event that must tell of it."""

    __tablename__ = "demo_order"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    total: Mapped[str] = mapped_column(String(32))
    event_id: Mapped[str] = mapped_column(String(36))


class CardDeclined(Exception):
    """The order fails late, when its event is already written or sent."""


def failing_orders(orders: int, share: float, seed: int) -> frozenset[int]:
    """Which order numbers (from 1) fail."""
    return frozenset(random.Random(seed).sample(range(1, orders + 1), round(orders * share)))


def shop(task: dict[str, Any]) -> None:
    """Place the orders from where the last run of this process was killed."""
    way: Way = task["way"]
    publisher = None if way == "outbox" else open_publisher(task["broker_url"], deadline=10.0)
    failing = failing_orders(task["orders"], task["failing"], task["seed"])
    place = placing(way, engine_for(task["shop_url"]), Destination(*task["destination"]), publisher, failing)
    progress = Path(task["progress"])
    start = int(progress.read_text() or "0") + 1 if progress.exists() else 1
    for number in range(start, task["orders"] + 1):
        progress.write_text(str(number))
        try:
            place(number)
        except CardDeclined:
            continue
    if publisher is not None:
        publisher.close()


def placing(
    way: Way, engine: Engine, to: Destination, publisher: Publisher | None, failing: frozenset[int]
) -> Callable[[int], None]:
    """The function that places one order, the given way."""
    outbox, ids = Outbox(bind=engine), EventIds()

    def place(number: int) -> None:
        total = Decimal(number) + Decimal("0.90")
        event = Event(OrderPlaced(number, total), aggregate=("order", number), id=ids.new())
        with Session(engine) as session, session.begin():
            session.execute(insert(PlacedOrder), [{"number": number, "total": str(total), "event_id": str(event.id)}])
            if way == "outbox":
                outbox.add(session, event, to=to)
            elif way == "inside":
                _send(publisher, event, to)
            if number in failing:
                raise CardDeclined(number)
            faultpoints.reach("shop.before-commit")
        faultpoints.reach("shop.after-commit")
        if way == "after":
            _send(publisher, event, to)

    return place


def _send(publisher: Publisher | None, event: Event[OrderPlaced], to: Destination) -> None:
    assert publisher is not None
    assert event.id is not None
    message = to_message(event, to, event_id=event.id, occurred_at=datetime.now(UTC))  # type: ignore[arg-type]
    (outcome,) = publisher.publish([message])
    if not isinstance(outcome, Confirmed):
        raise RuntimeError(f"the naive shop could not send: {outcome}")


# The relay ----------------------------------------------------------------------------------------------------------


def relay(task: dict[str, Any]) -> None:
    """As an application embeds it; the settings are small and short, so that kills find it at work."""
    working = relay_for(
        task["shop_url"], task["broker_url"], RelaySettings(**task["relay"]), options=task.get("publisher")
    )
    signal.signal(signal.SIGTERM, lambda *_: working.stop())
    working.run()


# The stock service --------------------------------------------------------------------------------------------------


class StockTables(DeclarativeBase):
    """Tables of the stock service."""


class Movement(StockTables):
    """One taking from the shelf. Nothing unique about the order: doing it twice shows."""

    __tablename__ = "demo_movement"
    id: Mapped[int] = mapped_column(primary_key=True)
    event_id: Mapped[str] = mapped_column(String(36))
    number: Mapped[int]


def stock(task: dict[str, Any]) -> None:
    """Apply each order: once with the inbox, for the outbox way, and naively otherwise."""
    engine = engine_for(task["stock_url"])
    with Path(task["deliveries"]).open("ab", buffering=0) as deliveries:
        _count_deliveries(deliveries.write)
        (_apply_once if task["way"] == "outbox" else _apply)(task, engine)


def _apply_once(task: dict[str, Any], engine: Engine) -> None:
    """The consumer as a user would write it."""
    consumer = Consumer(
        task["consumer"],
        database=engine,
        broker=task["broker_url"],
        sources=[task["source"]],
        broker_options=task["reading"],
        settings=ConsumerSettings(prefetch=20),
    )

    @consumer.on(OrderPlaced)
    def take(event: Received[OrderPlaced], session: Session) -> None:
        session.execute(insert(Movement), [{"event_id": event.id, "number": event.payload.number}])

    consumer.run()


def _apply(task: dict[str, Any], engine: Engine) -> None:
    """What many services do: handle, commit, acknowledge. Runs until it is killed."""
    source = make_source(task["broker_url"], task["consumer"], [task["source"]], task["reading"])
    source.open()
    while True:
        for incoming in source.poll(0.2, 20):
            faultpoints.reach("consumer.received")
            with engine.begin() as connection:
                row = {"event_id": incoming.headers["id"], "number": int(incoming.headers["aggregateId"])}
                connection.execute(insert(Movement), [row])
            faultpoints.reach("consumer.after-commit")
            source.acknowledge([incoming])


def _count_deliveries(write: Callable[[bytes], object]) -> None:
    """A character for each, in a file that outlives the process."""

    def hook(point: str) -> None:
        if point == "consumer.received":
            write(b".")
        if before is not None:
            before(point)

    before = faultpoints.attach(hook)


# Each is a process --------------------------------------------------------------------------------------------------

ROLES: dict[str, Callable[[dict[str, Any]], None]] = {"shop": shop, "relay": relay, "stock": stock}


def _end_with_parent() -> None:
    """However the parent ended, even by SIGKILL, its end of this pipe is closed."""
    os.read(0, 1)
    os._exit(70)


if __name__ == "__main__":
    threading.Thread(target=_end_with_parent, name="parent", daemon=True).start()
    ROLES[sys.argv[1]](json.loads(os.environ[TASK_VARIABLE]))

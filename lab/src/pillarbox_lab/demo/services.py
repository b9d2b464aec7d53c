"""The demo's three processes: the order service ("shop"), the relay and the stock service.

Depending on the strategy, the shop publishes `inside` its transaction, `after` the commit, or through the `outbox`.
`faultpoints.reach()` marks a step at which the demo can kill the process.
The `lab` parameter of each process is its connection to the parent process.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

from sqlalchemy import Engine, String, insert
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from pillarbox import ConsumerSettings, Outbox, Received
from pillarbox.brokers.publishing import Confirmed, Publisher
from pillarbox.core.relay import RelaySettings
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event, to_message
from pillarbox.events.ids import EventIdGenerator
from pillarbox.events.types import event_type
from pillarbox.support import faultpoints
from pillarbox.support.config import Config
from pillarbox.support.config.locations import with_options
from pillarbox.wiring.relays import create_embedded_relay
from pillarbox_lab.brokers import make_source, open_publisher
from pillarbox_lab.demo.options import Strategy
from pillarbox_lab.demo.servers import create_demo_engine
from pillarbox_lab.isolated_consumer import IsolatedConsumer
from pillarbox_lab.processes.child import LabConnection, Role, Task


@event_type("demo.order-placed", version=1)
@dataclass(frozen=True, slots=True)
class OrderPlaced:
    """The event that the stock service consumes."""

    number: int
    total: Decimal


# The order service --------------------------------------------------------------------------------------------------


class ShopTables(DeclarativeBase):
    """Tables of the order service."""


class PlacedOrder(ShopTables):
    """A committed order, with the ID of its event."""

    __tablename__ = "demo_order"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    total: Mapped[str] = mapped_column(String(32))
    event_id: Mapped[str] = mapped_column(String(36))


class CardDeclined(Exception):
    """Raised at the end of a failing order's transaction, so that the transaction is rolled back."""


def failing_orders(orders: int, share: float, seed: int) -> frozenset[int]:
    """Return the numbers of the orders that are rolled back. Orders are numbered from 1."""
    return frozenset(random.Random(seed).sample(range(1, orders + 1), round(orders * share)))


def run_shop(task: Task, lab: LabConnection) -> None:
    """Place orders. After a kill, continue with the order after the one that was interrupted."""
    strategy: Strategy = task["strategy"]
    publisher = None if strategy == "outbox" else open_publisher(task["broker_url"], timeout=10.0)
    failing = failing_orders(task["orders"], task["failing"], task["seed"])
    place = _order_placer(
        strategy, create_demo_engine(task["shop_url"]), Destination(*task["destination"]), publisher, failing
    )
    for number in range(task["orders_started"] + 1, task["orders"] + 1):
        lab.report("shop.order-started")
        try:
            place(number)
        except CardDeclined:
            continue

    if publisher is not None:
        publisher.close()


def _order_placer(
    strategy: Strategy, engine: Engine, to: Destination, publisher: Publisher | None, failing: frozenset[int]
) -> Callable[[int], None]:
    """Return a function that places one order and announces it with the given strategy."""
    outbox = Outbox(bind=engine)
    ids = EventIdGenerator()

    def place(number: int) -> None:
        total = Decimal(number) + Decimal("0.90")
        event = Event(OrderPlaced(number, total), aggregate=("order", number), id=ids.new())
        with Session(engine) as session, session.begin():
            session.execute(insert(PlacedOrder), [{"number": number, "total": str(total), "event_id": str(event.id)}])
            if strategy == "outbox":
                outbox.add(session, event, to=to)
            elif strategy == "inside":
                _publish_directly(publisher, event, to)

            if number in failing:
                raise CardDeclined(number)

            faultpoints.reach("shop.before-commit")

        faultpoints.reach("shop.after-commit")
        if strategy == "after":
            _publish_directly(publisher, event, to)

    return place


def _publish_directly(publisher: Publisher | None, event: Event[OrderPlaced], to: Destination) -> None:
    assert publisher is not None
    assert event.id is not None
    message = to_message(event, to, event_id=event.id, occurred_at=datetime.now(UTC))  # type: ignore[arg-type]
    (outcome,) = publisher.publish([message])
    if not isinstance(outcome, Confirmed):
        raise RuntimeError(f"The shop could not publish its event: {outcome}")


# The relay ----------------------------------------------------------------------------------------------------------


def run_relay(task: Task, lab: LabConnection) -> None:
    # A short lease lets a new relay take over within seconds. Batches are small, so that the relay still
    # has events to publish when it is killed.
    settings = RelaySettings(lease=3.0, broker_timeout=1.4, batch=25)
    broker = with_options(task["broker_url"], task.get("publisher"))
    relay = create_embedded_relay(Config(database=task["shop_url"], broker=broker, relay=settings))
    lab.on_stop_request(relay.stop)
    relay.run()


# The stock service --------------------------------------------------------------------------------------------------


class StockTables(DeclarativeBase):
    """Tables of the stock service."""


class StockReservation(StockTables):
    """One stock reservation. There is no unique constraint, so an event that is applied twice leaves two rows."""

    __tablename__ = "demo_movement"
    id: Mapped[int] = mapped_column(primary_key=True)
    event_id: Mapped[str] = mapped_column(String(36))
    number: Mapped[int]


def run_stock_service(task: Task, lab: LabConnection) -> None:
    consume = _consume_with_inbox if task["strategy"] == "outbox" else _consume_naively
    consume(task, lab, create_demo_engine(task["stock_url"]))


def _consume_with_inbox(task: Task, lab: LabConnection, engine: Engine) -> None:
    consumer = IsolatedConsumer(
        task["consumer"],
        database=engine,
        broker=task["broker_url"],
        sources=[task["source"]],
        broker_options=task["source_options"],
        settings=ConsumerSettings(prefetch=20),
    )

    @consumer.on(OrderPlaced)
    def reserve_stock(event: Received[OrderPlaced], session: Session) -> None:
        session.execute(insert(StockReservation), [{"event_id": event.id, "number": event.payload.number}])

    lab.on_stop_request(consumer.stop)
    consumer.run()


def _consume_naively(task: Task, lab: LabConnection, engine: Engine) -> None:
    """Handle, commit and acknowledge each message, without deduplication."""
    source = make_source(task["broker_url"], task["consumer"], [task["source"]], task["source_options"])
    source.open()
    while lab.keep_running:
        for incoming in source.poll(0.2, 20):
            faultpoints.reach("consumer.received")
            with engine.begin() as connection:
                row = {"event_id": incoming.headers["id"], "number": int(incoming.headers["aggregateId"])}
                connection.execute(insert(StockReservation), [row])
            faultpoints.reach("consumer.after-commit")
            source.acknowledge([incoming])


ROLES: Mapping[str, Role] = {"shop": run_shop, "relay": run_relay, "stock": run_stock_service}

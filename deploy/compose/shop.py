"""The application of compose.yaml: `python shop.py order` saves an order, and the consumer reserves stock for it."""

import os
import sys
from dataclasses import dataclass

from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from pillarbox import Event, Pillarbox, Received, event_type

engine = create_engine(os.environ["PILLARBOX_DATABASE"])
box = Pillarbox(engine, broker=os.environ["PILLARBOX_BROKER"])
consumer = box.consumer("stock", sources=["orders"])


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


class Reservation(Base):
    __tablename__ = "reservations"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int]


@event_type("order.created")
@dataclass(frozen=True)
class OrderCreated:
    order_id: int


@consumer.on(OrderCreated)
def reserve_stock(event: Received[OrderCreated], session: Session) -> None:
    session.add(Reservation(order_id=event.payload.order_id))
    print(f"Reserving stock for order {event.payload.order_id}")


def create_order() -> None:
    with Session(engine) as session, session.begin():
        order = Order()
        session.add(order)
        session.flush()
        event = OrderCreated(order.id)
        box.add(session, Event(event, aggregate=("order", order.id)), to="orders")
    print(f"Saved order {event.order_id}")


def create_tables() -> None:
    Base.metadata.create_all(engine)


if __name__ == "__main__":
    {"setup": create_tables, "order": create_order}[sys.argv[1]]()

"""URLs may end with a newline, as they do when they are read from a mounted secret."""

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, Outbox, Received, install, relay_for
from services.waiting import wait_until

pytestmark = [pytest.mark.services, pytest.mark.timeout(60)]


def test_relay_and_consumer_ignore_a_trailing_newline(postgres_url: str, rabbitmq4_url: str) -> None:
    database, broker = f"{postgres_url}\n", f"{rabbitmq4_url}?declare=classic\n"
    install(database)
    consumer = Consumer("stock", database=database, broker=broker, sources=["orders"])

    @consumer.on("order.created")
    def apply(event: Received, session: Session) -> None: ...

    engine = create_engine(postgres_url)
    with engine.begin() as connection:
        Outbox(bind=engine).add(connection, Event({"n": 1}, type="order.created"), to="orders")
    engine.dispose()
    with consumer.start(), relay_for(database, f"{rabbitmq4_url}\n").running():
        wait_until(lambda: consumer.stats.applied == 1, 30)

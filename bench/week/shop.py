"""The sizing guide's shop: three consumers receive each order through the database broker."""

from __future__ import annotations

from sqlalchemy import Engine
from sqlalchemy.orm import Session

from bench.commands.sizing import CONSUMERS, create_order
from pillarbox import Pillarbox, Received
from services.waiting import wait_until


class Shop:
    """An application that runs its own relay and consumers inside ``box.running()``."""

    def __init__(self, engine: Engine, retention: float | str = "30d") -> None:
        self.box = Pillarbox(engine, broker="database", run_relay=True, run_consumers=True, retention=retention)
        self._engine = engine
        self._orders = 0

        self._consumers = [self.box.consumer(name, sources=["orders"]) for name in CONSUMERS]
        for consumer in self._consumers:
            consumer.on("order.placed")(_handle_order)

    def place_order(self) -> None:
        """Add one event in its own transaction."""
        with self._engine.begin() as connection:
            self.box.add(connection, create_order(), to="orders")
        self._orders += 1

    def wait_until_handled(self) -> None:
        """Wait until each consumer has handled all orders."""

        def is_handled() -> bool:
            return all(consumer.stats.applied >= self._orders for consumer in self._consumers)

        wait_until(is_handled, 120, "the consumers", interval=0.001)


def _handle_order(event: Received[dict[str, str]], session: Session) -> None:
    """Do nothing, so that only Pillarbox's work is measured."""

"""A stock service on PostgreSQL, for ``python -m bench scale`` and ``batches``. Each order has its own key."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import Engine, create_engine, text

from bench.processes.child import Child
from bench.servers import Broker, fresh_database
from pillarbox import Event, Outbox, install
from services.waiting import wait_until

DATABASE_BROKER = Broker("database", "orders", None)
PRODUCTS = 200
TIMEOUT = 120.0


@dataclass(slots=True)
class StockService:
    """The service's database and processes. Each handled order gets a row in the table ``effect``."""

    engine: Engine
    config: dict[str, Any]
    processes: list[Child] = field(default_factory=list)
    orders: int = 0

    def add_orders(self, count: int) -> None:
        """Commit orders for random products, in one transaction."""
        events = [
            Event({"number": number, "sku": random.randrange(PRODUCTS)}, type="order.created", key=str(number))
            for number in range(self.orders, self.orders + count)
        ]
        with self.engine.begin() as connection:
            Outbox(max_events=count).add_all(connection, events, to=self.config["destination"])
        self.orders += count

    def scale_to(self, count: int) -> None:
        """Start more processes, and wait for their consumers' heartbeats."""
        added = [Child("stock", self.config) for _ in range(count - len(self.processes))]
        self.processes += added
        for process in added:
            process.receive(TIMEOUT)
        self.wait_for(f"SELECT count(*) >= {count} FROM pillarbox_inbox_consumer")

    def query(self, sql: str, **parameters: float) -> Any:
        with self.engine.connect() as connection:
            return connection.scalar(text(sql), parameters)

    def wait_for(self, sql: str) -> None:
        def is_true() -> bool:
            for process in self.processes:
                process.check_running()
            return bool(self.query(sql))

        wait_until(is_true, TIMEOUT, sql, interval=0.2)

    def count_connections(self) -> int:
        sql = (
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )
        return int(self.query(sql))

    def kill(self) -> None:
        for process in self.processes:
            process.kill()


@contextmanager
def open_stock_service(broker: Broker, handler: str, settings: Mapping[str, object]) -> Iterator[StockService]:
    """Yield a service that has no process yet. Afterwards, raise RuntimeError if it has applied an order twice."""
    with ExitStack() as stack:
        url = stack.enter_context(fresh_database("postgres"))
        install(url)
        engine = create_engine(url, pool_size=1)
        stack.callback(engine.dispose)
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE effect (number int, process int, ended_at float)")
            connection.exec_driver_sql("CREATE TABLE stock (sku int PRIMARY KEY, free int)")
            connection.exec_driver_sql(f"INSERT INTO stock SELECT generate_series(0, {PRODUCTS - 1}), 0")
        service = StockService(engine, broker.child_config(url) | {"handler": handler, "settings": settings})
        stack.callback(service.kill)
        yield service
        if repeated := service.query("SELECT count(*) - count(DISTINCT number) FROM effect"):
            raise RuntimeError(f"{repeated} orders were applied twice")

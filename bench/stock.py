"""A stock service on PostgreSQL, for ``python -m bench scale`` and ``batches``."""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from math import inf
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
    order_keys: list[int] = field(default_factory=list)

    @property
    def orders(self) -> int:
        return len(self.order_keys)

    def add_orders(self, count: int, *, keys: int | None = None, sleep: float = 0.0) -> None:
        """Commit orders for random products, in one transaction. Without ``keys``, each order has its own key."""
        events = []
        for number in range(self.orders, self.orders + count):
            key = number if keys is None else random.randrange(keys)
            payload = {"number": number, "sku": random.randrange(PRODUCTS), "sleep": sleep}
            events.append(Event(payload, type="order.created", key=str(key)))
            self.order_keys.append(key)
        with self.engine.begin() as connection:
            Outbox(max_events=count).add_all(connection, events, to=self.config["destination"])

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

    def check_order(self, sleep: float) -> None:
        with self.engine.connect() as connection:
            rows = connection.execute(text("SELECT number, ended_at FROM effect ORDER BY ended_at"))
            effects = [(row.number, row.ended_at) for row in rows]
        if wrong := find_keys_out_of_order(self.order_keys, effects, sleep):
            raise RuntimeError(f"The orders of {len(wrong)} keys were skipped, repeated, reordered or run together.")

    def kill(self) -> None:
        for process in self.processes:
            process.kill()


def find_keys_out_of_order(order_keys: Sequence[int], effects: Iterable[tuple[int, float]], sleep: float) -> set[int]:
    """Return the keys whose handled orders are not their first orders, each handled once and after the previous one.

    Args:
        order_keys: The key of each order, by its number.
        effects: The number and end time of each handled order, sorted by that time.
        sleep: The least duration of a handler. Two handlers that end within this time have overlapped.
    """
    waiting: dict[int, deque[int]] = defaultdict(deque)
    for number, key in enumerate(order_keys):
        waiting[key].append(number)

    last_ended_at: dict[int, float] = {}
    wrong = set()
    for number, ended_at in effects:
        key = order_keys[number]
        expected = waiting[key].popleft() if waiting[key] else None
        if number != expected or ended_at - sleep < last_ended_at.get(key, -inf):
            wrong.add(key)
        last_ended_at[key] = ended_at

    return wrong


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

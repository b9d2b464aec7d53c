"""Measure the time that the outbox adds to a typical business transaction of five statements.

The transaction reads a customer and a stock level, inserts an order and its two lines, and reduces the stock. It runs
without an event, with ``outbox.add``, and with a plain INSERT of a prepared event row, which is the minimum cost of any
outbox table. The three kinds alternate on each writer's connection.
"""

from __future__ import annotations

import argparse
import threading
import time
from statistics import median, quantiles
from typing import Any

from sqlalchemy import (
    Column,
    Connection,
    Engine,
    Integer,
    MetaData,
    Numeric,
    String,
    Table,
    create_engine,
    insert,
    make_url,
    select,
    update,
)

from bench import machine
from bench.servers import DATABASES, find_server, fresh_database, install_tables
from pillarbox.db.engines import sqlite_engine
from pillarbox.db.raw_sql import with_paramstyle
from pillarbox.events.event import Event
from pillarbox.outbox import Outbox
from pillarbox.outbox.sql.insert import COLUMNS, PLACEHOLDERS

CUSTOMERS = 1000
KINDS = ("without", "with", "insert")
shop = MetaData()
customer = Table(
    "customer", shop, Column("id", Integer, primary_key=True, autoincrement=False), Column("name", String(100))
)
stock = Table("stock", shop, Column("id", Integer, primary_key=True, autoincrement=False), Column("level", Integer))
order = Table(
    "shop_order",
    shop,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("customer_id", Integer, index=True),
    Column("total", Numeric(10, 2)),
)
line = Table(
    "order_line",
    shop,
    Column("id", Integer, primary_key=True, autoincrement=False),
    Column("order_id", Integer, index=True),
    Column("article", String(100)),
    Column("quantity", Integer),
)


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "write", help="compare a business transaction with and without the outbox"
    )
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--transactions", type=int, default=2_000, help="transactions of each kind per writer")
    parser.add_argument("--writers", type=int, default=1, help="number of concurrent writers")
    parser.add_argument("--payload", type=int, default=300, metavar="BYTES")
    parser.add_argument("--rounds", type=int, default=1, help="the round with the median ratio is reported")
    parser.add_argument("--source", choices=("polling", "log"), default="polling", help="log writes no ready row")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the duration of each kind in microseconds, and the ratio with / without the outbox."""
    rounds = sorted((run_round(options) for _ in range(options.rounds)), key=_ratio)
    seconds = rounds[len(rounds) // 2]
    medians = {kind: median(durations) * 1e6 for kind, durations in seconds.items()}
    return {
        "bench": "write",
        "database": options.database,
        "version": find_server(options.database).version,
        "transactions": options.transactions,
        "source": options.source,
        "writers": options.writers,
        "payload_bytes": options.payload,
        "p50_microseconds": {kind: round(value) for kind, value in medians.items()},
        "p99_microseconds": {kind: round(quantiles(durations, n=100)[98] * 1e6) for kind, durations in seconds.items()},
        "ratio": _ratio(seconds),
        "ratios": [_ratio(result) for result in rounds],
        "machine": machine.facts(),
    }


def _ratio(seconds: dict[str, list[float]]) -> float:
    return round(median(seconds["with"]) / median(seconds["without"]), 3)


def run_round(options: argparse.Namespace) -> dict[str, list[float]]:
    """Measure one round on a new database."""
    with fresh_database(options.database) as url:
        install_tables(url, options.source)
        sqlite = make_url(url).get_backend_name() == "sqlite"
        engine = sqlite_engine(url) if sqlite else create_engine(url, pool_size=options.writers)
        try:
            _fill(engine)
            return measure(engine, options)
        finally:
            engine.dispose()


def measure(engine: Engine, options: argparse.Namespace) -> dict[str, list[float]]:
    """Return the duration of each transaction in seconds. The first tenth is dropped as warm-up."""
    seconds: dict[str, list[float]] = {kind: [] for kind in KINDS}
    outbox = Outbox(bind=engine)
    threads = [
        threading.Thread(target=_work, args=(engine, outbox, options, number, seconds))
        for number in range(options.writers)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return seconds


def _work(
    engine: Engine, outbox: Outbox, options: argparse.Namespace, writer: int, seconds: dict[str, list[float]]
) -> None:
    payload = {"text": "x" * max(0, options.payload - 11)}
    transactions = options.transactions * len(KINDS)
    writer_seconds: dict[str, list[float]] = {kind: [] for kind in KINDS}
    plain_insert = with_paramstyle(
        f"INSERT INTO outbox_event ({COLUMNS}, recorded_at) VALUES ({PLACEHOLDERS}, ?)", engine.dialect.paramstyle
    )
    timestamp, body = "2026-01-01 00:00:00", b"x" * options.payload
    row = (
        "order.created",
        1,
        "order",
        "1",
        "1",
        timestamp,
        None,
        "application/json",
        body,
        "orders",
        None,
        None,
        timestamp,
    )
    with engine.connect() as connection:
        for turn in range(transactions):
            number = writer * transactions + turn
            kind = KINDS[turn % len(KINDS)]
            start = time.perf_counter()
            with connection.begin():
                run_business_statements(connection, number)
                if kind == "with":
                    outbox.add(
                        connection, Event(payload, type="order.created", aggregate=("order", number)), to="orders"
                    )
                elif kind == "insert":
                    connection.exec_driver_sql(plain_insert, (f"{number:036d}", *row))
            writer_seconds[kind].append(time.perf_counter() - start)
    for kind, durations in writer_seconds.items():
        seconds[kind].extend(durations[len(durations) // 10 :])


def run_business_statements(connection: Connection, number: int) -> None:
    """Execute the five business statements."""
    customer_id = number % CUSTOMERS
    connection.execute(select(customer.c.name).where(customer.c.id == customer_id)).scalar_one()
    connection.execute(select(stock.c.level).where(stock.c.id == customer_id)).scalar_one()
    connection.execute(insert(order).values(id=number, customer_id=customer_id, total=19))
    lines = [{"id": number * 2 + n, "order_id": number, "article": f"article {n}", "quantity": 1} for n in range(2)]
    connection.execute(insert(line).values(lines))
    connection.execute(update(stock).where(stock.c.id == customer_id).values(level=stock.c.level - 1))


def _fill(engine: Engine) -> None:
    shop.create_all(engine)
    with engine.begin() as connection:
        connection.execute(insert(customer), [{"id": n, "name": f"customer {n}"} for n in range(CUSTOMERS)])
        connection.execute(insert(stock), [{"id": n, "level": 1_000_000} for n in range(CUSTOMERS)])


def format_table(summary: dict[str, Any]) -> str:
    head = f"five statements and a commit on {summary['database']}, {summary['writers']} writer(s)"
    p50, p99 = summary["p50_microseconds"], summary["p99_microseconds"]
    lines = [f"{kind:8} p50 {p50[kind]:>7,} us   p99 {p99[kind]:>7,} us" for kind in KINDS]
    return "\n".join([head, *lines, f"ratio {summary['ratio']:.2f}"])

"""What the outbox adds to a business transaction of five ordinary statements, written as an application writes it.

The transaction reads a customer and a stock level, inserts an order and two of its lines in two statements, and takes
the stock down. The same with ``outbox.add``, and with one bare INSERT of a finished event row, which is the least that
an outbox table can cost. They take turns on one connection, or on several at once.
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
from bench.servers import DATABASES, fresh_database, installed, server_of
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
    """``python -m bench write``."""
    parser: argparse.ArgumentParser = commands.add_parser(
        "write", help="a business transaction with and without outbox"
    )
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--transactions", type=int, default=2_000, help="of each kind and writer")
    parser.add_argument("--writers", type=int, default=1, help="that work at the same time")
    parser.add_argument("--payload", type=int, default=300, metavar="BYTES")
    parser.add_argument("--rounds", type=int, default=1, help="the one with the median ratio counts")
    parser.add_argument("--source", choices=("polling", "log"), default="polling", help="log: no ready row")
    parser.set_defaults(run=run, table=as_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Microseconds of each kind, and how many times as long the one with outbox takes."""
    rounds = sorted((one_round(options) for _ in range(options.rounds)), key=_ratio)
    seconds = rounds[len(rounds) // 2]
    middle = {kind: median(found) * 1e6 for kind, found in seconds.items()}
    return {
        "bench": "write",
        "database": options.database,
        "version": server_of(options.database).version,
        "transactions": options.transactions,
        "source": options.source,
        "writers": options.writers,
        "payload_bytes": options.payload,
        "p50_microseconds": {kind: round(value) for kind, value in middle.items()},
        "p99_microseconds": {kind: round(quantiles(found, n=100)[98] * 1e6) for kind, found in seconds.items()},
        "ratio": _ratio(seconds),
        "ratios": [_ratio(one) for one in rounds],
        "machine": machine.facts(),
    }


def _ratio(seconds: dict[str, list[float]]) -> float:
    return round(median(seconds["with"]) / median(seconds["without"]), 3)


def one_round(options: argparse.Namespace) -> dict[str, list[float]]:
    """On a database of its own."""
    with fresh_database(options.database) as url:
        installed(url, options.source)
        sqlite = make_url(url).get_backend_name() == "sqlite"
        engine = sqlite_engine(url) if sqlite else create_engine(url, pool_size=options.writers)
        try:
            _fill(engine)
            return measure(engine, options)
        finally:
            engine.dispose()


def measure(engine: Engine, options: argparse.Namespace) -> dict[str, list[float]]:
    """Seconds of each transaction; the first tenth is warm-up."""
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
    turns = options.transactions * len(KINDS)
    own: dict[str, list[float]] = {kind: [] for kind in KINDS}
    bare = with_paramstyle(
        f"INSERT INTO outbox_event ({COLUMNS}, recorded_at) VALUES ({PLACEHOLDERS}, ?)", engine.dialect.paramstyle
    )
    at, body = "2026-01-01 00:00:00", b"x" * options.payload
    row = ("order.created", 1, "order", "1", "1", at, None, "application/json", body, "orders", None, None, at)
    with engine.connect() as connection:
        for turn in range(turns):
            number = writer * turns + turn
            kind = KINDS[turn % len(KINDS)]
            start = time.perf_counter()
            with connection.begin():
                business(connection, number)
                if kind == "with":
                    outbox.add(
                        connection, Event(payload, type="order.created", aggregate=("order", number)), to="orders"
                    )
                elif kind == "insert":
                    connection.exec_driver_sql(bare, (f"{number:036d}", *row))
            own[kind].append(time.perf_counter() - start)
    for kind, found in own.items():
        seconds[kind].extend(found[len(found) // 10 :])


def business(connection: Connection, number: int) -> None:
    """Five ordinary statements."""
    who = number % CUSTOMERS
    connection.execute(select(customer.c.name).where(customer.c.id == who)).scalar_one()
    connection.execute(select(stock.c.level).where(stock.c.id == who)).scalar_one()
    connection.execute(insert(order).values(id=number, customer_id=who, total=19))
    lines = [{"id": number * 2 + n, "order_id": number, "article": f"article {n}", "quantity": 1} for n in range(2)]
    connection.execute(insert(line).values(lines))
    connection.execute(update(stock).where(stock.c.id == who).values(level=stock.c.level - 1))


def _fill(engine: Engine) -> None:
    shop.create_all(engine)
    with engine.begin() as connection:
        connection.execute(insert(customer), [{"id": n, "name": f"customer {n}"} for n in range(CUSTOMERS)])
        connection.execute(insert(stock), [{"id": n, "level": 1_000_000} for n in range(CUSTOMERS)])


def as_table(summary: dict[str, Any]) -> str:
    """For people."""
    head = f"five statements and a commit on {summary['database']}, {summary['writers']} writer(s)"
    p50, p99 = summary["p50_microseconds"], summary["p99_microseconds"]
    lines = [f"{kind:8} p50 {p50[kind]:>7,} us   p99 {p99[kind]:>7,} us" for kind in KINDS]
    return "\n".join([head, *lines, f"ratio {summary['ratio']:.2f}"])

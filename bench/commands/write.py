"""Measure the time that the outbox adds to a typical business transaction of five statements.

The transaction uses a SQLAlchemy session. It reads a customer and a stock level, inserts an order and its two lines,
and reduces the stock. Four kinds of it take turns:

- ``without``: no event, on an engine that Pillarbox has never used. This is the baseline.
- ``listeners``: no event, on the outbox's engine. This shows the cost of the transaction guards.
- ``with``: one ``outbox.add``.
- ``insert``: a plain INSERT of a prepared event row, which is the minimum cost of any outbox table.
"""

from __future__ import annotations

import argparse
import random
import time
from statistics import median, quantiles
from typing import Any

from sqlalchemy import (
    Column,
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
from sqlalchemy.orm import Session

from bench import machine
from bench.network_delay import delayed
from bench.servers import DATABASES, find_server, fresh_database, install_tables
from pillarbox import Outbox
from pillarbox.db.connections.sqlite import sqlite_engine
from pillarbox.db.raw_sql import with_paramstyle
from pillarbox.events.event import Event

Durations = dict[str, list[float]]
"""The seconds that each transaction took, by its kind."""

CUSTOMERS = 1000
KINDS = ("without", "listeners", "with", "insert")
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
    parser.add_argument("--transactions", type=int, default=2_000, help="transactions of each kind")
    parser.add_argument("--delay", type=float, default=0, metavar="MS", help="network delay per round trip")
    parser.add_argument("--payload", type=int, default=300, metavar="BYTES")
    parser.add_argument("--rounds", type=int, default=1, help="the round with the median ratio is reported")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the duration of each kind in microseconds, and the ratio with / without the outbox."""
    rounds = sorted((run_round(options) for _ in range(options.rounds)), key=lambda result: _ratio(result[0], "with"))
    seconds, cpu_seconds = rounds[len(rounds) // 2]
    medians = {kind: median(durations) * 1e6 for kind, durations in seconds.items()}

    return {
        "bench": "write",
        "database": options.database,
        "version": find_server(options.database).version,
        "transactions": options.transactions,
        "delay_ms": options.delay,
        "payload_bytes": options.payload,
        "p50_microseconds": {kind: round(value) for kind, value in medians.items()},
        "p99_microseconds": {kind: round(quantiles(durations, n=100)[98] * 1e6) for kind, durations in seconds.items()},
        "cpu_microseconds": {kind: round(median(durations) * 1e6) for kind, durations in cpu_seconds.items()},
        "ratio": _ratio(seconds, "with"),
        "ratios": [_ratio(result[0], "with") for result in rounds],
        "listeners_ratio": _ratio(seconds, "listeners"),
        "listeners_cpu_ratio": _ratio(cpu_seconds, "listeners"),
        "machine": machine.facts(),
    }


def _ratio(seconds: Durations, kind: str) -> float:
    return round(median(seconds[kind]) / median(seconds["without"]), 3)


def run_round(options: argparse.Namespace) -> tuple[Durations, Durations]:
    """Measure one round on a new database."""
    with fresh_database(options.database) as direct_url, delayed(direct_url, options.delay) as url:
        install_tables(direct_url)
        create = sqlite_engine if make_url(url).get_backend_name() == "sqlite" else create_engine
        plain_engine = create(url)
        outbox_engine = create(url)
        try:
            _fill(plain_engine)
            return measure(plain_engine, outbox_engine, options)
        finally:
            plain_engine.dispose()
            outbox_engine.dispose()


def measure(plain_engine: Engine, outbox_engine: Engine, options: argparse.Namespace) -> tuple[Durations, Durations]:
    """Return the elapsed time and the CPU time of each transaction. The first tenth is dropped as warm-up."""
    outbox = Outbox(bind=outbox_engine)
    payload = {"text": "x" * max(0, options.payload - 11)}
    plain_insert = with_paramstyle(
        "INSERT INTO pillarbox_event (event_id, event_type, schema_version, aggregate_type, aggregate_id, event_key,"
        " occurred_at, headers, content_type, payload, destination, routing_key, more_destinations, recorded_at)"
        " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
        plain_engine.dialect.paramstyle,
    )
    at = "2026-01-01 00:00:00"
    body = b"x" * options.payload
    row = ("order.created", 1, "order", "1", "1", at, None, "application/json", body, "orders", None, None, at)
    seconds: Durations = {kind: [] for kind in KINDS}
    cpu_seconds: Durations = {kind: [] for kind in KINDS}
    turns = [kind for _ in range(options.transactions) for kind in random.sample(KINDS, len(KINDS))]
    for number, kind in enumerate(turns):
        start = time.perf_counter()
        cpu_start = time.thread_time()
        with Session(outbox_engine if kind in ("listeners", "with") else plain_engine) as session, session.begin():
            run_business_statements(session, number)
            if kind == "with":
                outbox.add(session, Event(payload, type="order.created", aggregate=("order", number)), to="orders")
            elif kind == "insert":
                session.connection().exec_driver_sql(plain_insert, (f"{number:036d}", *row))

        if number >= len(turns) // 10:
            seconds[kind].append(time.perf_counter() - start)
            cpu_seconds[kind].append(time.thread_time() - cpu_start)

    return seconds, cpu_seconds


def run_business_statements(session: Session, number: int) -> None:
    """Execute the five business statements."""
    customer_id = number % CUSTOMERS
    session.execute(select(customer.c.name).where(customer.c.id == customer_id)).scalar_one()
    session.execute(select(stock.c.level).where(stock.c.id == customer_id)).scalar_one()
    session.execute(insert(order).values(id=number, customer_id=customer_id, total=19))
    lines = [{"id": number * 2 + n, "order_id": number, "article": f"article {n}", "quantity": 1} for n in range(2)]
    session.execute(insert(line).values(lines))
    session.execute(update(stock).where(stock.c.id == customer_id).values(level=stock.c.level - 1))


def _fill(engine: Engine) -> None:
    shop.create_all(engine)
    with engine.begin() as connection:
        connection.execute(insert(customer), [{"id": n, "name": f"customer {n}"} for n in range(CUSTOMERS)])
        connection.execute(insert(stock), [{"id": n, "level": 1_000_000} for n in range(CUSTOMERS)])


def format_table(summary: dict[str, Any]) -> str:
    head = f"five statements and a commit on {summary['database']}, {summary['delay_ms']:g} ms of network delay"
    p50 = summary["p50_microseconds"]
    p99 = summary["p99_microseconds"]
    cpu = summary["cpu_microseconds"]
    lines = [f"{kind:9} p50 {p50[kind]:>7,} us   p99 {p99[kind]:>7,} us   CPU {cpu[kind]:>6,} us" for kind in KINDS]
    return "\n".join([head, *lines, f"ratio {summary['ratio']:.2f}"])

"""Measure the guide's advice on batches, with a handler that updates one of 200 products for each order.

Each variant has one ``pillarbox run`` process and its own PostgreSQL database. The variants take turns.
"""

from __future__ import annotations

import argparse
import time
from contextlib import ExitStack
from statistics import median
from typing import Any

from bench import machine
from bench.runs import Summary
from bench.stock import DATABASE_BROKER, StockService, open_stock_service
from bench.tables import Figure, markdown_table
from services.waiting import wait_until

VARIANTS: dict[str, tuple[str, dict[str, int]]] = {
    "default": ("reserve", {}),
    "batch=100": ("reserve", {"batch": 100}),
    "batch=100, workers=1": ("reserve", {"batch": 100, "workers": 1}),
    "sorted batch handler": ("reserve_sorted", {}),
}
"""The handler and the consumer's settings. The guide warns of the second variant, and recommends the last two."""


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "batches", help="compare batches that share rows with single events", description=__doc__
    )
    parser.add_argument("--events", type=int, default=1_500, help="events per round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    rounds: dict[str, list[float]] = {name: [] for name in VARIANTS}
    with ExitStack() as stack:
        services = {
            name: stack.enter_context(open_stock_service(DATABASE_BROKER, *variant))
            for name, variant in VARIANTS.items()
        }
        for service in services.values():
            service.scale_to(1)
            measure_rate(service, 1)  # This waits until the relay and the consumer have their partitions.

        for _ in range(options.rounds):
            for name, service in services.items():
                rounds[name].append(measure_rate(service, options.events))

        deadlocks = {name: stop_and_count_deadlocks(service) for name, service in services.items()}

    return {"bench": "batches", "rounds": rounds, "deadlocks": deadlocks, "machine": machine.facts()}


def measure_rate(service: StockService, events: int) -> float:
    """Return the events per second, from the commit of a backlog until its last handler ends."""
    service.add_orders(events)
    committed_at = time.monotonic()
    service.wait_for(f"SELECT count(*) >= {service.orders} FROM effect")
    ended_at: float = service.query("SELECT max(ended_at) FROM effect")
    return round(events / (ended_at - committed_at), 1)


def stop_and_count_deadlocks(service: StockService) -> int:
    service.kill()  # A session may not report its statistics until it ends.
    wait_until(lambda: service.count_connections() == 0)
    return int(service.query("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()"))


def format_table(summary: Summary) -> str:
    default = median(summary["rounds"]["default"])
    rows = [
        (name, f"{Figure.median_of(rates):,.0f}", f"{median(rates) / default:.2f}", str(summary["deadlocks"][name]))
        for name, rates in summary["rounds"].items()
    ]
    return markdown_table(("Variant", "Events/s", "Ratio", "Deadlocks"), rows)

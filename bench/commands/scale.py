"""Measure how a consumer's rate grows with the number of ``pillarbox run`` processes, in a backlog.

The handlers sleep in their transaction, so that a small machine can run all processes. The result shows how the work
is divided, and not how much load a database can take. PostgreSQL must accept about 200 connections.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from bench import machine
from bench.processes.stock import SLEEP_SECONDS
from bench.runs import Summary
from bench.servers import Broker, find_server, fresh_broker, log_progress
from bench.stock import DATABASE_BROKER, StockService, open_stock_service
from bench.tables import Row, markdown_table

PARTITIONS = 16
BACKLOG_PER_PROCESS = 500
REBALANCE_SECONDS = 2.0
"""Partitions can still move for this long after every process has got work."""


class Setup(NamedTuple):
    """A broker, and the most processes that it gives work to."""

    label: str
    broker: str
    max_active: int | None
    competing: bool = False


SETUPS = {
    "database": Setup("Database broker", "database", PARTITIONS),
    "kafka": Setup(f"Kafka, {PARTITIONS} partitions", "kafka", PARTITIONS),
    "rabbitmq": Setup("RabbitMQ, ordered", "rabbitmq", 1),
    "competing": Setup("RabbitMQ, `competing=True`", "rabbitmq", None, competing=True),
}


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "scale", help="measure a consumer in 1 to 16 processes", description=__doc__
    )
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=[*SETUPS])
    parser.add_argument("--processes", nargs="+", type=int, default=[1, 2, 4, 8, 16])
    parser.add_argument("--seconds", type=float, default=3, help="the duration of each measurement")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    counts = sorted(set(options.processes))
    servers = {"postgres", *(SETUPS[name].broker for name in options.setups)}
    return {
        "bench": "scale",
        "processes": counts,
        "seconds": options.seconds,
        "versions": {name: find_server(name).version for name in sorted(servers)},
        "results": {name: measure_setup(SETUPS[name], counts, options.seconds) for name in options.setups},
        "machine": machine.facts(),
    }


@contextmanager
def open_broker(name: str) -> Iterator[Broker]:
    if name == "database":
        yield DATABASE_BROKER
        return
    with fresh_broker(name, PARTITIONS) as broker:
        options = f"?allow_delivery_limit={broker.destination}" if name == "rabbitmq" else ""
        yield replace(broker, url=broker.url + options)


def measure_setup(setup: Setup, counts: Sequence[int], seconds: float) -> list[dict[str, float]]:
    """Add processes to a running service. Return the rate and the database connections for each number of them."""
    steps = []
    with (
        open_broker(setup.broker) as broker,
        open_stock_service(broker, "sleep", {"competing": setup.competing}) as service,
    ):
        service.add_orders(BACKLOG_PER_PROCESS * max(counts))
        for count in counts:
            service.scale_to(count)
            active = count if setup.max_active is None else min(count, setup.max_active)
            service.wait_for(f"SELECT count(DISTINCT process) >= {active} FROM effect")
            time.sleep(REBALANCE_SECONDS)
            steps.append({"rate": measure_rate(service, seconds), "connections": service.count_connections()})
            log_progress(f"{setup.label}, {count} processes: {steps[-1]}")
        if service.query("SELECT count(*) FROM effect") > service.orders / 2:
            raise RuntimeError("Some partitions may have run out of events. Use fewer --seconds.")
    return steps


def measure_rate(service: StockService, seconds: float) -> float:
    """Return the events per second. A handler counts with the part of its sleep that is inside the period.

    The handlers of a process end at almost the same time, so a count of whole events would vary in large steps.
    """
    start = time.monotonic()
    time.sleep(seconds + 1.5 * SLEEP_SECONDS)  # The last handlers commit after the period.
    sql = "SELECT sum(greatest(0, least(ended_at, :end) - greatest(ended_at - :sleep, :start))) / :sleep FROM effect"
    events: float = service.query(sql, start=start, end=start + seconds, sleep=SLEEP_SECONDS)
    return round(events / seconds, 1)


def headings(summary: Summary) -> Row:
    counts = summary["processes"]
    return "Events/s, by processes", *map(str, counts), f"Connections of {counts[-1]}"


def rows(summary: Summary) -> Iterator[Row]:
    for name, steps in summary["results"].items():
        yield SETUPS[name].label, *(f"{step['rate']:.1f}" for step in steps), str(steps[-1]["connections"])


def format_table(summary: Summary) -> str:
    return markdown_table(headings(summary), rows(summary))

"""Measure how a consumer's rate grows with the number of ``pillarbox run`` processes, in a backlog.

The handlers sleep in their transaction, so that a small machine can run all processes. The result shows how the work
is divided, and not how much load a database can take. PostgreSQL must accept about 200 connections.

Each measurement starts when every process has handled an event, because sharing a backlog can take 15 s to start.
The command fails if an event is applied twice, or if a key skips an event or loses its order without ``competing``.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from bench import machine
from bench.runs import Summary
from bench.servers import Broker, find_server, fresh_broker, log_progress
from bench.stock import DATABASE_BROKER, StockService, open_stock_service
from bench.tables import Row, markdown_table

WORKERS = 5
BACKLOG_PER_PROCESS = 500
"""The events for the time between measurements, while processes start and partitions move."""
REBALANCE_SECONDS = 2.0
"""Partitions can still move for this long after every process has got work."""
KAFKA_REBALANCE_SECONDS = 10.0
"""A new process can get shared events long before Kafka has finished the rebalance that it has caused."""
COMMIT_SECONDS = 0.5
"""How long a handler may need to commit after its sleep."""


class Setup(NamedTuple):
    """A row of the table. Only Kafka uses ``partitions``."""

    label: str
    broker: str
    partitions: int = 16
    competing: bool = False


SETUPS = {
    "database": Setup("Database broker", "database"),
    "kafka": Setup("Kafka, 16 partitions", "kafka"),
    "kafka-1": Setup("Kafka, 1 partition", "kafka", partitions=1),
    "nats": Setup("NATS, ordered", "nats"),
    "rabbitmq": Setup("RabbitMQ, ordered", "rabbitmq"),
    "competing": Setup("RabbitMQ, `competing=True`", "rabbitmq", competing=True),
}


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "scale", help="measure a consumer in 1 to 16 processes", description=__doc__
    )
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=[*SETUPS])
    parser.add_argument("--processes", nargs="+", type=int, default=[1, 2, 4, 8, 16])
    parser.add_argument("--seconds", type=float, default=20, help="the duration of each measurement")
    parser.add_argument("--sleep", type=float, default=1, help="seconds per handler; below 0.05, nothing is shared")
    parser.add_argument("--keys", type=int, default=1_000, help="the number of ordering keys")
    parser.add_argument("--events", type=int, help="the backlog; default: enough for all measurements")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    counts = sorted(set(options.processes))
    servers = {"postgres", *(SETUPS[name].broker for name in options.setups)}
    return {
        "bench": "scale",
        "processes": counts,
        **{name: getattr(options, name) for name in ("seconds", "sleep", "keys")},
        "versions": {name: find_server(name).version for name in sorted(servers)},
        "results": {name: measure_setup(SETUPS[name], counts, options) for name in options.setups},
        "machine": machine.facts(),
    }


@contextmanager
def open_broker(setup: Setup) -> Iterator[Broker]:
    if setup.broker == "database":
        yield DATABASE_BROKER
        return
    with fresh_broker(setup.broker, setup.partitions) as broker:
        options = f"?allow_delivery_limit={broker.destination}" if setup.broker == "rabbitmq" else ""
        yield replace(broker, url=broker.url + options)


def measure_setup(setup: Setup, counts: Sequence[int], options: argparse.Namespace) -> list[dict[str, float]]:
    """Add processes to a running service. Return the rate, CPU use and connections for each number of them."""
    steps = []
    with (
        open_broker(setup) as broker,
        open_stock_service(broker, "sleep", {"competing": setup.competing, "workers": WORKERS}) as service,
    ):
        service.add_orders(options.events or choose_backlog(counts, options), keys=options.keys, sleep=options.sleep)
        for count in counts:
            service.scale_to(count)
            service.wait_for("SELECT NOT EXISTS (SELECT FROM pillarbox_ready)")
            service.wait_for(f"SELECT count(DISTINCT process) >= {count} FROM effect")
            time.sleep(KAFKA_REBALANCE_SECONDS if setup.broker == "kafka" else REBALANCE_SECONDS)

            rate, cpu = measure_rate_and_cpu(service, options.seconds, options.sleep)
            steps.append({"rate": rate, "cpu": cpu, "connections": service.count_connections()})
            ideal = ideal_rate(count, options)
            log_progress(f"{setup.label}, {count} processes: {steps[-1]}, {rate / ideal:.2f} of the ideal rate")

        if service.query("SELECT count(*) FROM effect") > service.orders / 2:
            raise RuntimeError("Some partitions may have run out of events. Use more --events.")
        if not setup.competing:
            service.check_order(options.sleep)

    return steps


def choose_backlog(counts: Sequence[int], options: argparse.Namespace) -> int:
    """Return a number of events of which half remain at the end, so that no partition runs out of them."""
    measured_events: float = options.seconds * sum(ideal_rate(count, options) for count in counts)
    return BACKLOG_PER_PROCESS * max(counts) + round(2 * measured_events)


def ideal_rate(processes: int, options: argparse.Namespace) -> float:
    """Return the events per second if handlers spent all their time sleeping."""
    return float(min(WORKERS * processes, options.keys) / options.sleep)


def measure_rate_and_cpu(service: StockService, seconds: float, sleep: float) -> tuple[float, float]:
    """Return the events per second, and the CPU utilization of the whole machine (0 to 1).

    A handler counts with the part of its sleep that is inside the period. The handlers of a process end at almost the
    same time, so a count of whole events would vary in large steps.
    """
    start = time.monotonic()
    cpu = machine.busy(seconds)
    time.sleep(sleep + COMMIT_SECONDS)  # The last handlers commit after the period.

    sql = "SELECT sum(greatest(0, least(ended_at, :end) - greatest(ended_at - :sleep, :start))) / :sleep FROM effect"
    events: float = service.query(sql, start=start, end=start + seconds, sleep=sleep)
    return round(events / seconds, 1), cpu


def headings(summary: Summary) -> Row:
    counts = summary["processes"]
    return "Events/s, by processes", *map(str, counts), f"CPU with {counts[-1]}", f"Connections of {counts[-1]}"


def rows(summary: Summary) -> Iterator[Row]:
    for name, steps in summary["results"].items():
        rates = [f"{step['rate']:.1f}" for step in steps]
        largest = steps[-1]
        yield SETUPS[name].label, *rates, f"{largest['cpu']:.0%}", str(largest["connections"])


def format_table(summary: Summary) -> str:
    return markdown_table(headings(summary), rows(summary))

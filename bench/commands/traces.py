"""Measure the CPU time per event that OpenTelemetry adds to a relay that drains a backlog.

``off`` has no SDK and no trace headers. ``header`` adds a sampled traceparent to each event. ``on`` also adds the SDK.
"""

from __future__ import annotations

import argparse
from statistics import median
from typing import Any

from sqlalchemy import create_engine

from bench import machine
from bench.commands.drain import verify
from bench.fill import fill
from bench.job import Job
from bench.processes.drain import measure
from bench.servers import BROKERS, DATABASES, fresh_broker, fresh_database, install_tables, log_progress

VARIANTS = ("off", "header", "on")
HEADERS = '{"traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}'


def add_parser(commands: Any) -> None:
    parser = commands.add_parser("traces", help="compare a drain with and without tracing")
    parser.add_argument("--database", choices=DATABASES, default="sqlite")
    parser.add_argument("--broker", choices=BROKERS, default="null")
    parser.add_argument("--events", type=int, default=60_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Measure the three variants, starting each round with a different one."""
    costs: dict[str, list[float]] = {variant: [] for variant in VARIANTS}
    for number in range(options.rounds):
        for variant in (VARIANTS * 2)[number % 3 :][:3]:
            costs[variant].append(_drain(options, variant))
            log_progress(f"round {number + 1}, {variant}: {costs[variant][-1]} us")
    config = {name: getattr(options, name) for name in ("database", "broker", "events")}
    return {"bench": "traces", **config, "cpu_microseconds_per_event": costs, "machine": machine.facts()}


def _drain(options: argparse.Namespace, variant: str) -> float:
    with fresh_database(options.database) as url, fresh_broker(options.broker) as broker:
        install_tables(url)
        engine = create_engine(url)
        with engine.connect() as connection:
            fill(connection, options.events, broker.destination, 300, headers=None if variant == "off" else HEADERS)
        engine.dispose()
        figures = measure(Job("product", url, broker.url, broker.destination, 2000, traced=variant == "on"))
        verify(url, options.events)
    return round(figures.cpu / figures.events * 1e6, 2)


def format_table(summary: dict[str, Any]) -> str:
    costs = summary["cpu_microseconds_per_event"]
    return "\n".join(
        f"{variant:7} {median(values):6.2f} us of CPU per event ({min(values)} to {max(values)}),"
        f" {median(values) / median(costs['off']) - 1:+.1%}"
        for variant, values in costs.items()
    )

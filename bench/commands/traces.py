"""``python -m bench traces``: what OpenTelemetry costs a draining relay, in CPU time per event.

``off``: no SDK, no headers. ``header``: no SDK, and each event has a sampled traceparent. ``on``: both.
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
from bench.servers import BROKERS, DATABASES, fresh_broker, fresh_database, installed, tell

WAYS = ("off", "header", "on")
HEADERS = '{"traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}'


def add_parser(commands: Any) -> None:
    """``traces``."""
    parser = commands.add_parser("traces", help="a drain without traces and with them")
    parser.add_argument("--database", choices=DATABASES, default="sqlite")
    parser.add_argument("--broker", choices=BROKERS, default="null")
    parser.add_argument("--events", type=int, default=60_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.set_defaults(run=run, table=as_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """The three in turns; each round begins with another."""
    costs: dict[str, list[float]] = {way: [] for way in WAYS}
    for number in range(options.rounds):
        for way in (WAYS * 2)[number % 3 :][:3]:
            costs[way].append(_drain(options, way))
            tell(f"round {number + 1}, {way}: {costs[way][-1]} us")
    told = {name: getattr(options, name) for name in ("database", "broker", "events")}
    return {"bench": "traces", **told, "cpu_microseconds_per_event": costs, "machine": machine.facts()}


def _drain(options: argparse.Namespace, way: str) -> float:
    with fresh_database(options.database) as url, fresh_broker(options.broker) as broker:
        installed(url)
        engine = create_engine(url)
        with engine.connect() as connection:
            fill(connection, options.events, broker.destination, 300, headers=None if way == "off" else HEADERS)
        engine.dispose()
        figures = measure(Job("product", url, broker.url, broker.destination, 2000, traced=way == "on"))
        verify(url, options.events)
    return round(figures.cpu / figures.events * 1e6, 2)


def as_table(summary: dict[str, Any]) -> str:
    """For people."""
    costs = summary["cpu_microseconds_per_event"]
    return "\n".join(
        f"{way:7} {median(each):6.2f} us of CPU per event ({min(each)} to {max(each)}),"
        f" {median(each) / median(costs['off']) - 1:+.1%}"
        for way, each in costs.items()
    )

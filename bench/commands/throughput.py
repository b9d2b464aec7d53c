"""Compare Pillarbox, with its default settings, with a hand-written loop on any broker.

In each round, one side publishes a backlog to a new destination, and then consumes the start of that backlog. The sides
alternate, and the medians are reported.

The broker's code is in the module ``bench/raw/<broker>.py``, which defines:

* ``TITLE``: the broker's name in the documentation.
* ``fresh_broker(database)``: a context manager that yields a new `Broker`. ``database`` is the URL of the outbox.
* ``open_publisher(job)``: returns the `RawBroker` of the hand-written relay.
* ``consume(subscription)``: the hand-written consumer.
"""

from __future__ import annotations

import argparse
from importlib import import_module
from statistics import median
from types import ModuleType
from typing import Any, NamedTuple

from bench import machine
from bench.commands import consume
from bench.commands.drain import alternate_sides, verify
from bench.fill import fill
from bench.job import SIDES, Job, Side
from bench.processes import drain
from bench.raw.consumer import Subscription
from bench.servers import DATABASES, find_server, fresh_database, log_progress, wait_for_arrival
from pillarbox.core.relay import RelaySettings
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install

PAYLOAD_BYTES = 300
PARTS = ("relay", "consumer")


class Rate(NamedTuple):
    """One measurement of a relay or a consumer. The CPU time does not include the servers."""

    events_per_second: float
    cpu_microseconds_per_event: float


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "throughput", help="compare the default relay and consumer with raw loops, on any broker"
    )
    parser.add_argument("broker", help="the name of the broker's module in bench/raw, such as sqs")
    parser.add_argument("--database", choices=[name for name in DATABASES if name != "sqlite"], default="postgres")
    parser.add_argument("--events", type=int, default=10_000, help="events to publish per round")
    parser.add_argument("--consumed", type=int, default=1_000, help="events to consume per round")
    parser.add_argument("--batch", type=int, default=1, help="events per transaction of the consumers")
    parser.add_argument("--rounds", type=int, default=5)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Measure both sides and return the summary."""
    raw = import_module(f"bench.raw.{options.broker}")
    versions = {options.database: find_server(options.database).version}
    rounds: dict[str, dict[Side, list[Rate]]] = {}
    for number, side in alternate_sides(options.rounds):
        for part, rate in run_round(raw, side, options).items():
            rounds.setdefault(part, {}).setdefault(side, []).append(rate)
            log_progress(f"round {number}, {side} {part}: {rate.events_per_second:,.0f} events/s")
    task = {name: getattr(options, name) for name in ("broker", "database", "events", "consumed", "batch", "rounds")}
    parts = {part: summarize(sides) for part, sides in rounds.items()}
    return {
        "bench": "throughput",
        "title": raw.TITLE,
        **task,
        **parts,
        "versions": versions,
        "machine": machine.facts(),
    }


def run_round(raw: ModuleType, side: Side, options: argparse.Namespace) -> dict[str, Rate]:
    """Publish and consume a new backlog. Raise RuntimeError if an event is missing or duplicated."""
    with fresh_database(options.database) as url:
        engine = consumer_engine(url)
        try:
            install(engine, ["outbox", "inbox"])
            consume.EFFECT.create(engine)
            with raw.fresh_broker(url) as broker:
                with engine.connect() as connection:
                    fill(connection, options.events, broker.destination, PAYLOAD_BYTES)
                batch = RelaySettings().batch_size
                figures = drain.measure(Job(side, url, broker.url, broker.destination, batch, raw_module=raw.__name__))
                verify(url, options.events)
                wait_for_arrival(broker, options.events)
                rates = {"relay": Rate(figures.rate, figures.cpu / figures.events * 1e6)}
                source, events = broker.source or broker.destination, min(options.consumed, options.events)
                subscription = Subscription(
                    consume.NAME, broker.url, source, engine, consume.insert_rows, events, options.batch
                )
                result = consume.measure(raw.consume if side == "raw" else consume.consume, subscription)
                rates["consumer"] = Rate(result.events_per_second, result.cpu_microseconds_per_event)
                return rates
        finally:
            engine.dispose()


def summarize(sides: dict[Side, list[Rate]]) -> dict[str, Any]:
    """Return the medians of both sides. ``ratio`` is the product's rate divided by the raw loop's."""
    medians = {
        field: {side: round(median(getattr(rate, field) for rate in sides[side]), 1) for side in SIDES}
        for field in Rate._fields
    }
    rates = medians["events_per_second"]
    every_round = {side: [round(rate.events_per_second, 1) for rate in sides[side]] for side in SIDES}
    return {**medians, "rates": every_round, "ratio": round(rates["product"] / rates["raw"], 3)}


def format_table(summary: dict[str, Any]) -> str:
    lines = [f"{summary['database']} and {summary['title']}, default settings"]
    for part in (part for part in PARTS if part in summary):
        for side in SIDES:
            rate, cpu = (summary[part][field][side] for field in Rate._fields)
            lines.append(f"{part:9} {side:8} {rate:>7,.0f} events/s  {cpu:>6,.0f} us CPU per event")
        lines.append(f"{part:9} ratio {summary[part]['ratio']:.2f}")
    return "\n".join(lines)

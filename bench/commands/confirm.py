"""Compare the relay with Debezium on a backlog, when both write a receipt for each event.

Debezium writes none, so ``pillarbox debezium confirm`` follows it. Only that command's work is timed, and not its wait
until Kafka Connect has stored an offset. The connector has large batches, as in the ``sources`` benchmark.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

from bench import machine
from bench.commands.sources import Figures, SideRunner, read_figure, take_turns
from bench.runs import Summary
from bench.servers import Broker, describe_servers, find_server, fresh_broker
from bench.tables import Figure, Row, markdown_table
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.debezium.sql.receipts import write_receipts
from services.connect import VERSIONS
from services.own_connect import kafka_connect

_DATABASES = {"postgres": "PostgreSQL", "mysql": "MySQL"}
HEADINGS = ("Backlog, events/s", "Pillarbox, polling", "Debezium, large batches", "The same, then `debezium confirm`")


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("confirm", help="compare with Debezium and its receipts")
    parser.add_argument("--database", choices=_DATABASES, default="postgres")
    parser.add_argument("--events", type=int, default=50_000, help="backlog size")
    parser.add_argument("--warm-up", type=int, default=300_000, help="events for the JVM to compile Debezium")
    parser.add_argument("--rounds", type=int, default=3)
    parser.set_defaults(run=run, table=lambda summary: markdown_table(HEADINGS, rows(summary)))


def run(options: argparse.Namespace) -> Summary:
    """Return the figures of every round. Each has a new topic, because the generated events' IDs repeat."""

    def create_runner(broker: Broker, events: int) -> SideRunner:
        backlog = argparse.Namespace(database=options.database, broker="kafka", events=events, per_transaction=1_000)
        return SideRunner(backlog, broker, connect)

    def measure(side: str) -> Figures:
        with fresh_broker("kafka") as broker:
            runner = create_runner(broker, options.events)
            if side == "polling":
                return runner.measure_backlog(side)
            return runner.measure_backlog(side, afterwards=lambda url: _confirm(url, broker, options.events))

    servers = describe_servers(options.database, "kafka")
    servers["versions"] |= VERSIONS
    with kafka_connect(find_server("kafka").url) as connect:
        with fresh_broker("kafka") as broker:
            create_runner(broker, options.warm_up).measure_backlog("batching")

        every_round = take_turns(measure, ["polling", "batching"], options.rounds)

    parameters = {"events": options.events, "rounds": options.rounds}
    return {"bench": "confirm", **servers, **parameters, "every_round": every_round, "machine": machine.facts()}


def _confirm(url: str, broker: Broker, events: int) -> Figures:
    """Write the receipts, and return how long that took. Raise RuntimeError if an event gets none."""
    kafka = ResolvedBroker.of(broker.url)
    engine = create_own_engine(url)
    try:
        with closing(kafka.load("topic_reader")(timeout=30.0)) as reader:
            started_at = time.monotonic()
            written = write_receipts(Transactions(engine), kafka, reader)
            seconds = time.monotonic() - started_at
    finally:
        engine.dispose()

    if written < events:
        raise RuntimeError(f"only {written} of {events} events got a receipt")
    return {"confirm_seconds": round(seconds, 3)}


def read_figures(summary: Summary) -> tuple[Figure, Figure, Figure]:
    """Return the rates of the relay, of Debezium alone, and of Debezium with its receipts."""
    events = summary["events"]
    with_receipts = []
    for figures in summary["every_round"]["batching"]:
        seconds = events / figures["events_per_second"] + figures["confirm_seconds"]
        with_receipts.append(events / seconds)

    relay = read_figure(summary, "polling", "events_per_second")
    debezium = read_figure(summary, "batching", "events_per_second")
    return relay, debezium, Figure.median_of(with_receipts)


def rows(summary: Summary) -> Iterator[Row]:
    yield f"{_DATABASES[summary['database']]} → Kafka", *(f"{figure:,.0f}" for figure in read_figures(summary))

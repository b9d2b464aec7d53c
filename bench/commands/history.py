"""Measure whether a long history of published events slows down the relay's reads and settlements.

The runs with and without history have the same number of pending events and the same database cache size.
"""

from __future__ import annotations

import argparse
import time
from statistics import median
from typing import Any

from sqlalchemy import NullPool, create_engine

from bench import machine
from bench.bulk import BulkSpec, bulk
from bench.commands.drain import count_database_work
from bench.counters import per_event
from bench.job import Stopwatch
from bench.product import NullPublisher, make_relay
from bench.servers import DATABASES, find_server, fresh_database, install_tables, log_progress
from pillarbox.core.relay import RelaySettings


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("history", help="measure the effect of a long history")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--sent", type=int, default=200_000, help="events with a receipt")
    parser.add_argument("--pending", type=int, default=20_000, help="pending events in both runs")
    parser.add_argument("--measured", type=int, default=100_000, help="maximum number of events to publish")
    parser.add_argument("--batch", type=int, default=2000)
    parser.add_argument("--payload", type=int, default=100, metavar="BYTES")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the batch durations in milliseconds and the rows examined per event, with and without history."""
    results = {name: measure_with_history(options, sent) for name, sent in (("without", 0), ("with", options.sent))}
    before = results["without"]["milliseconds"]
    after = results["with"]["milliseconds"]

    return {
        "bench": "history",
        "database": options.database,
        "version": find_server(options.database).version,
        "sent": options.sent,
        "pending": options.pending,
        "batch": options.batch,
        "payload_bytes": options.payload,
        **results,
        "ratio": {part: round(after[part] / before[part], 3) for part in before},
        # Filling takes minutes, so report the utilization just before the measurements, not before the fill.
        "machine": machine.facts() | {"busy_before": max(result["busy_before"] for result in results.values())},
    }


def measure_with_history(options: argparse.Namespace, sent: int) -> dict[str, Any]:
    """Fill the tables, then publish some of the pending events to a null broker."""
    with fresh_database(options.database) as url:
        install_tables(url)
        start = time.monotonic()
        bulk(url, BulkSpec(sent, options.pending, "bench", options.payload))
        if options.database == "postgres":
            # Otherwise the server would do this work for the whole history during the measurement.
            with create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
                connection.exec_driver_sql("VACUUM pillarbox_event, pillarbox_receipt, pillarbox_ready")
                connection.exec_driver_sql("CHECKPOINT")

        filled = time.monotonic() - start
        log_progress(f"{sent:,} sent and {options.pending:,} pending on {options.database}: {filled:.0f} s")
        watch = LimitedWatch(min(options.measured, options.pending))
        used = machine.busy()
        with count_database_work(url) as (account_url, work):
            drain(account_url, options.batch, watch)

        return {
            "milliseconds": {part: round(median(durations) * 1e3, 2) for part, durations in watch.durations.items()},
            "range_milliseconds": {
                part: [round(extreme(durations) * 1e3, 2) for extreme in (min, max)]
                for part, durations in watch.durations.items()
            },
            "batches": len(watch.durations["settle"]),
            "database_work_per_event": per_event(work, watch.events),
            "filled_in_seconds": round(filled),
            "busy_before": used,
        }


class LimitedWatch(Stopwatch):
    """A stopwatch that records the duration of each full batch and calls ``stop`` when it reaches the limit."""

    def __init__(self, limit: int) -> None:
        super().__init__()
        self.durations: dict[str, list[float]] = {"take": [], "settle": []}
        self.stop: Any = None
        self._limit = limit

    def count(self, events: int) -> None:
        super().count(events)
        if self.events >= self._limit and self.stop is not None:
            self.stop()

    def on_measured(self, part: str, seconds: float) -> None:
        if part in self.durations and self.events < self._limit:
            self.durations[part].append(seconds)


def drain(url: str, batch: int, watch: LimitedWatch) -> None:
    """Run a relay until the stopwatch reaches its limit."""
    settings = RelaySettings(batch=batch)
    relay = make_relay(url, NullPublisher(), settings, watch=watch)
    watch.stop = relay.stop
    relay.run(until_empty=True)


def format_table(summary: dict[str, Any]) -> str:
    counts = f"{summary['sent']:,} sent, {summary['pending']:,} pending"
    lines = [f"{summary['database']}, {counts}, batches of {summary['batch']}"]
    for name in ("without", "with"):
        result = summary[name]
        parts = "  ".join(f"{part} {duration:.2f} ms" for part, duration in result["milliseconds"].items())
        examined = result["database_work_per_event"].get("rows_examined", "?")
        lines.append(f"{name:8} history  {parts}  rows examined per event {examined}")
    return "\n".join([*lines, "ratio " + ", ".join(f"{part} {ratio:.2f}" for part, ratio in summary["ratio"].items())])

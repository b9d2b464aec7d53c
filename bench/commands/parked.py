"""Measure how fast events that follow a dead letter are parked, and how fast they are published after its replay.

The baseline is the relay's normal rate for the same number of events with one key.
"""

from __future__ import annotations

import argparse
import time
from statistics import median
from typing import Any

from bench import machine
from bench.bulk import BulkSpec, bulk, insert_hold, make_ready
from bench.commands.relays import wait_until_balanced, wait_until_confirmed, wait_until_empty
from bench.processes.child import start_child
from bench.servers import (
    BROKERS,
    DATABASES,
    describe_servers,
    fresh_broker,
    fresh_database,
    install_tables,
    log_progress,
)
from pillarbox.db.connections.engines import relay_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops import dead_letters
from pillarbox.ops.sql.dead_letters import DeadLetterFilter


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("parked", help="measure events blocked by a dead letter")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--broker", choices=BROKERS, default="null")
    parser.add_argument("--events", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the events per second for normal publishing, for parking, and for draining after the replay."""
    rounds = []
    for number in range(options.rounds):
        rounds.append(run_round(options))
        log_progress(f"round {number + 1}: {rounds[-1]}")
    rates = {name: round(median(result[name] for result in rounds)) for name in ("normal", "park", "drain")}
    return {
        "bench": "parked",
        **describe_servers(options.database, options.broker),
        "events": options.events,
        "rounds": options.rounds,
        "events_per_second": rates,
        "peak_rss_mib": max(result["peak_rss_mib"] for result in rounds),
        "every_round": rounds,
        "ratio": {name: round(rates[name] / rates["normal"], 3) for name in ("park", "drain")},
        "machine": machine.facts(),
    }


def run_round(options: argparse.Namespace) -> dict[str, float]:
    """Measure on two databases, one without the dead letter and one with it."""
    normal, _ = _timed(options, held=False)
    times, peak = _timed(options, held=True)
    rates = {"normal": normal[0], "park": times[0], "drain": times[1]}
    return {name: round(options.events / seconds) for name, seconds in rates.items()} | {"peak_rss_mib": peak}


def _timed(options: argparse.Namespace, *, held: bool) -> tuple[list[float], float]:
    """Return the durations and the peak memory.

    The first duration ends when no ready rows remain. If ``held``, a second one covers the drain after the replay.
    """
    with fresh_database(options.database) as url, fresh_broker(options.broker) as broker:
        install_tables(url)
        bulk(url, BulkSpec(1, options.events, broker.destination, keys=1, ready=False))
        if held:
            insert_hold(url, broker.destination)
        config = broker.child_config(url) | {"batch": 2000}
        with start_child("relay", config) as relay:
            wait_until_balanced(url, 1)
            make_ready(url)
            begin = time.monotonic()
            if not held:
                wait_until_confirmed([relay], options.events)
            wait_until_empty(url, timeout=300)
            times = [time.monotonic() - begin]
            if held:
                begin = time.monotonic()
                _replay(url)
                wait_until_confirmed([relay], options.events + 1)
                wait_until_empty(url, "outbox_parked")
                times.append(time.monotonic() - begin)
            return times, relay.end()["peak_rss_mib"]


def _replay(url: str) -> None:
    """Replay the dead letter, as ``pillarbox dead-letters replay`` does."""
    engine = relay_engine(url)
    try:
        tables = Transactions(engine)
        letters = tables.read(lambda connection: dead_letters.take_snapshot(connection, DeadLetterFilter()))
        if sum(dead_letters.replay(tables, letters, by="bench", reason="measuring")) != 1:
            raise RuntimeError("expected exactly one dead letter")
    finally:
        engine.dispose()


def format_table(summary: dict[str, Any]) -> str:
    head = f"{summary['database']} -> {summary['broker']}, {summary['events']:,} events blocked by a dead letter"
    lines = [f"{name:8} {rate:>9,} events/s" for name, rate in summary["events_per_second"].items()]
    return "\n".join([head, *lines, "ratio " + ", ".join(f"{k} {v:.2f}" for k, v in summary["ratio"].items())])

"""Measure an idle relay's load, and its latency for the first event after an idle period."""

from __future__ import annotations

import argparse
import time
from typing import Any

from bench import machine
from bench.commands.latency import latency_percentiles, wait_for
from bench.counters import Counters, dedicated_account, difference
from bench.processes.child import start_child
from bench.processes.writers import Writer
from bench.servers import (
    BROKERS,
    DATABASES,
    describe_servers,
    fresh_broker,
    fresh_database,
    install_tables,
    log_progress,
)


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "idle", help="measure an idle relay's CPU time, statement rate and first-event latency"
    )
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--broker", choices=BROKERS, default="null")
    parser.add_argument("--seconds", type=float, default=20, help="how long to count (at most 50)")
    parser.add_argument("--events", type=int, default=8, help="events to write, each after an idle period")
    parser.add_argument("--rest", type=float, default=3.0, help="length of each idle period in seconds")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the statements per second that the server counted, and the commit-to-confirmation latency."""
    with (
        fresh_database(options.database) as url,
        fresh_broker(options.broker) as broker,
        dedicated_account(url) as account_url,
    ):
        install_tables(url)
        config = broker.child_config(account_url) | {"record_times": True}
        counters = Counters(url, account_url)
        baseline = counters.read()
        time.sleep(options.seconds)
        baseline = difference(counters.read(), baseline)  # PostgreSQL also counts autovacuum and these queries.
        with start_child("relay", config) as relay:
            time.sleep(min(5.0, options.seconds))  # Let the relay acquire its partitions and become idle.
            before = counters.read()
            cpu = relay.request("state")["cpu"]
            begin = time.monotonic()
            server_before = counters.session_cpu_seconds()
            time.sleep(options.seconds)
            server_after = counters.session_cpu_seconds()
            work = difference(counters.read(), before)
            seconds = time.monotonic() - begin
            cpu = relay.request("state")["cpu"] - cpu
            counters.close()
            log_progress(f"counted in {seconds:.1f} s: {work}; without a relay: {baseline}")
            writer = Writer(url, broker.destination, 300)
            for number in range(options.events):
                time.sleep(options.rest + 0.07 * number)  # Avoid synchronizing with the polling interval.
                writer.write()
            wait_for(relay, None, options.events)
            confirmations = relay.end()["confirmations"]

    return {
        "bench": "idle",
        **describe_servers(options.database, options.broker),
        "seconds": round(seconds, 1),
        "statements_per_second": round((work["statements"] - baseline["statements"]) / seconds, 2) if work else None,
        "statements_without_a_relay": baseline.get("statements"),
        "processor_share": round(cpu / seconds, 4),
        "server_processor_share": server_share(server_before, server_after, seconds),
        "first_event_milliseconds": latency_percentiles(writer.commits, confirmations),
        "machine": machine.facts(),
    }


def server_share(before: dict[int, float], after: dict[int, float], seconds: float) -> float | None:
    """Return the share of a core that the relay's sessions used. None if it is unknown, or if a session has ended."""
    if not before or before.keys() - after.keys():
        return None
    return round((sum(after.values()) - sum(before.values())) / seconds, 4)


def format_table(summary: dict[str, Any]) -> str:
    server = summary["server_processor_share"]
    first = summary["first_event_milliseconds"]
    return (
        f"{summary['database']} -> {summary['broker']}: {summary['statements_per_second']} statements/s while idle, "
        f"{summary['processor_share']:.2%} of a core in the relay, "
        f"{'an unknown share' if server is None else format(server, '.2%')} in the server\n"
        f"first event after an idle period: p50 {first['p50']:.1f} ms, max {first['max']:.1f} ms"
    )

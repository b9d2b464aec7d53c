"""Measure a relay's resident memory in MiB with a large backlog or large events."""

from __future__ import annotations

import argparse
import time
from typing import Any

from bench import machine
from bench.bulk import BulkSpec, bulk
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


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("memory", help="measure a relay's memory on a backlog")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--broker", choices=BROKERS, default="null")
    parser.add_argument("--pending", type=int, default=100_000)
    parser.add_argument("--payload", type=int, default=300, metavar="BYTES")
    parser.add_argument("--seconds", type=float, default=30, help="maximum duration")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the relay's initial and peak memory."""
    with fresh_database(options.database) as url, fresh_broker(options.broker) as broker:
        install_tables(url)
        bulk(url, BulkSpec(0, options.pending, broker.destination, options.payload))
        log_progress(f"{options.pending:,} events of {options.payload:,} bytes are pending")
        config = broker.child_config(url) | {"batch": 2000}
        with start_child("relay", config) as relay:
            first = relay.request("state")
            deadline = time.monotonic() + options.seconds
            while (state := relay.request("state"))["confirmed"] < options.pending and time.monotonic() < deadline:
                time.sleep(0.25)
            last = relay.end()

    return {
        "bench": "memory",
        **describe_servers(options.database, options.broker),
        "pending": options.pending,
        "payload_bytes": options.payload,
        "sent": state["confirmed"],
        "rss_mib": {"at the start": first["rss_mib"], "peak": last["peak_rss_mib"]},
        "machine": machine.facts(),
    }


def format_table(summary: dict[str, Any]) -> str:
    counts = f"{summary['pending']:,} pending of {summary['payload_bytes']:,} bytes, {summary['sent']:,} sent"
    return f"{summary['database']} -> {summary['broker']}, {counts}\n" + "\n".join(
        f"{name:12} {size:>7.1f} MiB" for name, size in summary["rss_mib"].items()
    )

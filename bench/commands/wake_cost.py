"""Measure what waking the relay costs writers that commit as fast as they can (``bench latency --writers``)."""

from __future__ import annotations

import argparse
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from statistics import median
from typing import Any, Final

from bench import machine
from bench.processes.child import start_child
from bench.servers import describe_servers, fresh_broker, fresh_database, install_tables, log_progress

PROCESSES: Final = 4
"""The writers are threads in this many processes."""


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the commits per second with and without waking. A relay publishes the events on both sides."""
    rates: dict[str, list[float]] = {"with": [], "without": []}
    for number in range(options.rounds):
        for side in sorted(rates, reverse=bool(number % 2)):
            rates[side].append(run_round(options, wake=side == "with"))
            log_progress(f"round {number + 1}, {side} waking: {rates[side][-1]} commits/s")

    return {
        "bench": "wake-cost",
        **describe_servers(options.database, options.broker),
        "writers": options.writers,
        "commits_per_second": {side: median(values) for side, values in rates.items()},
        "rounds": rates,
        "ratio": round(median(a / b for a, b in zip(rates["with"], rates["without"], strict=True)), 3),
        "machine": machine.facts(),
    }


def run_round(options: argparse.Namespace, *, wake: bool) -> float:
    with fresh_database(options.database) as url, fresh_broker(options.broker) as broker, ExitStack() as stack:
        install_tables(url)
        config = broker.child_config(url) | {"wake": wake}
        stack.enter_context(start_child("relay", config))
        counts = [len(range(first, options.writers, PROCESSES)) for first in range(min(PROCESSES, options.writers))]
        children = [
            stack.enter_context(start_child("writers", config | {"writers": count, "seconds": options.seconds}))
            for count in counts
        ]
        with ThreadPoolExecutor(len(children)) as pool:
            commits = sum(pool.map(lambda child: len(child.request("go", options.seconds + 60)), children))

    return float(round(commits / options.seconds, 1))


def format_table(summary: dict[str, Any]) -> str:
    rates = summary["commits_per_second"]
    return (
        f"{summary['database']} -> {summary['broker']}, {summary['writers']} writers: {rates['with']:.0f} commits/s"
        f" with waking, {rates['without']:.0f} without, ratio {summary['ratio']:.2f}"
    )

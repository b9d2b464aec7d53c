"""Measure the latency from commit to broker and to consumer at a steady rate, for the product and the raw loop."""

from __future__ import annotations

import argparse
import time
from statistics import median
from typing import Any

from bench import machine
from bench.commands import wake_cost
from bench.commands.drain import alternate_sides
from bench.job import SIDES, Side
from bench.processes.child import Child, ChildConfig, start_child
from bench.servers import (
    BROKERS,
    DATABASES,
    describe_servers,
    fresh_broker,
    fresh_database,
    install_tables,
    log_progress,
)

Times = list[tuple[str, int]]


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("latency", help="measure commit-to-consumer latency")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--broker", choices=BROKERS, default="kafka")
    parser.add_argument("--rate", type=int, default=200, help="events per second")
    parser.add_argument("--seconds", type=float, default=15, help="duration of each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--poll", type=float, default=0.005, help="the raw loop's polling interval in seconds")
    parser.add_argument("--writers", type=int, help="instead, compare this many writers with and without waking")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the median latency in milliseconds for each side and stage, and the product-to-raw ratios."""
    if options.writers:
        return wake_cost.run(options)

    rounds: dict[Side, list[dict[str, dict[str, float]]]] = {side: [] for side in SIDES}
    for number, side in alternate_sides(options.rounds):
        results = run_round(options, side)
        rounds[side].append(results)
        log_progress(f"round {number}, {side}: {results}")

    medians = {
        side: {
            stage: {name: round(median(result[stage][name] for result in results), 2) for name in results[0][stage]}
            for stage in results[0]
        }
        for side, results in rounds.items()
    }
    stages = medians["product"]
    return {
        "bench": "latency",
        **describe_servers(options.database, options.broker),
        "rate": options.rate,
        "seconds": options.seconds,
        "rounds": options.rounds,
        "raw_poll_seconds": options.poll,
        "milliseconds": medians,
        "every_round": rounds,
        "ratio": {
            stage: {name: round(stages[stage][name] / medians["raw"][stage][name], 3) for name in ("p50", "p99")}
            for stage in stages
        },
        "machine": machine.facts(),
    }


def run_round(options: argparse.Namespace, side: Side) -> dict[str, dict[str, float]]:
    """Run the relay, the consumer and the writers in separate processes, on new tables and a new destination."""
    with fresh_database(options.database) as url, fresh_broker(options.broker) as broker:
        install_tables(url)
        config = broker.child_config(url) | {"side": side, "poll": options.poll, "record_times": True}
        writer = broker.child_config(url) | {"rate": options.rate, "seconds": options.seconds}
        with start_child("relay", config) as relay:
            if broker.url.startswith("null:"):
                commits, confirmations, _ = collect_times(relay, None, writer)
                return {"broker": latency_percentiles(commits, confirmations)}

            with start_child("consumer", broker.child_config(url)) as consumer:
                commits, confirmations, arrivals = collect_times(relay, consumer, writer)
                return {
                    "broker": latency_percentiles(commits, confirmations),
                    "consumer": latency_percentiles(commits, arrivals),
                }


def collect_times(relay: Child, consumer: Child | None, config: ChildConfig) -> tuple[Times, Times, Times]:
    """Warm up for a second, write events, and return their commit, confirmation and arrival times."""
    write(config | {"seconds": 1.0, "rate": 100})
    before = wait_for(relay, consumer, 100)
    commits = write(config)
    wait_for(relay, consumer, before + len(commits))
    arrivals = consumer.end() if consumer else []
    return commits, relay.end()["confirmations"], arrivals


def write(config: ChildConfig) -> Times:
    """Write events at the configured rate in a child process, and return their commit times."""
    with start_child("writers", config) as writer:
        commits: Times = writer.request("go", config["seconds"] + 60)
    return commits


def wait_for(relay: Child, consumer: Child | None, expected: int, timeout: float = 30.0) -> int:
    """Wait until ``expected`` events are confirmed and consumed. Raise RuntimeError on timeout."""
    deadline = time.monotonic() + timeout
    while True:
        confirmed = relay.request("state")["confirmed"]
        arrived = confirmed if consumer is None else consumer.request("state")
        if confirmed >= expected and arrived >= expected:
            return int(confirmed)
        if time.monotonic() > deadline:
            raise RuntimeError(f"expected {expected} events, but {confirmed} were confirmed and {arrived} arrived")
        time.sleep(0.2)


def latency_percentiles(commits: Times, seen: Times) -> dict[str, float]:
    """Return percentiles of the time between an event's commit and its first entry in ``seen``, in milliseconds."""
    first_seen: dict[str, int] = {}
    for event_id, moment in seen:
        first_seen.setdefault(event_id, moment)
    lags = sorted((first_seen[event_id] - moment) / 1e6 for event_id, moment in commits)
    return {"p50": quantile(lags, 0.5), "p99": quantile(lags, 0.99), "max": round(lags[-1], 2), "events": len(lags)}


def quantile(ordered: list[float], share: float) -> float:
    """Return the quantile of a sorted list. ``share`` is between 0 and 1."""
    return round(ordered[min(len(ordered) - 1, int(len(ordered) * share))], 2)


def format_table(summary: dict[str, Any]) -> str:
    if "writers" in summary:
        return wake_cost.format_table(summary)

    head = f"{summary['database']} -> {summary['broker']}, {summary['rate']}/s, ms"
    lines = [head, f"{'':8} {'':10} {'p50':>8} {'p99':>8}"]
    for side in SIDES:
        for stage, results in summary["milliseconds"][side].items():
            lines.append(f"{side:8} {stage:10} {results['p50']:>8.2f} {results['p99']:>8.2f}")

    ratios = (
        f"{stage} p50 {results['p50']:.2f} p99 {results['p99']:.2f}" for stage, results in summary["ratio"].items()
    )
    return "\n".join([*lines, "ratio " + ", ".join(ratios)])

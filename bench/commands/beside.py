"""Measure how a relay that publishes 2,000 events per second affects the latency of an HTTP application.

The relay is either embedded in the application or standalone. As a control, the raw loop puts the same load on the
database and the broker from a separate process. Each round runs the application, its clients, a bulk writer that
produces most of the events, and one of these three variants.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import permutations
from statistics import median
from typing import Any, Literal

from sqlalchemy import create_engine

from bench import machine
from bench.commands.latency import quantile
from bench.processes.child import Child, start_child
from bench.processes.web_application import make_tables
from bench.servers import (
    DATABASES,
    Broker,
    describe_servers,
    fresh_broker,
    fresh_database,
    install_tables,
    log_progress,
)

Variant = Literal["control", "standalone", "embedded"]
VARIANTS: tuple[Variant, ...] = ("control", "standalone", "embedded")
WARM_UP = 3.0


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("beside", help="measure a relay's effect on HTTP latency")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--broker", choices=("kafka", "rabbitmq"), default="kafka")
    parser.add_argument("--events", type=int, default=2000, help="events per second that the relay sends")
    parser.add_argument("--requests", type=int, default=50, help="requests per second")
    parser.add_argument("--seconds", type=float, default=15, help="duration of each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return each variant's median latency percentiles in milliseconds, and their ratios to the control."""
    rounds: dict[Variant, list[dict[str, float]]] = {variant: [] for variant in VARIANTS}
    for number, variant in _alternate_variants(options.rounds):
        results = run_round(options, variant)
        rounds[variant].append(results)
        log_progress(f"round {number}, {variant}: {results}")
    medians = {
        variant: {name: round(median(result[name] for result in results), 2) for name in results[0]}
        for variant, results in rounds.items()
    }
    return {
        "bench": "beside",
        **describe_servers(options.database, options.broker),
        "events_per_second": options.events,
        "requests_per_second": options.requests,
        "seconds": options.seconds,
        "rounds": options.rounds,
        "milliseconds": medians,
        "every_round": rounds,
        "ratio": {
            variant: {
                name: round(medians[variant][name] / medians["control"][name], 3) for name in ("p50", "p95", "p99")
            }
            for variant in VARIANTS[1:]
        },
        "machine": machine.facts(),
    }


def _alternate_variants(rounds: int) -> Iterator[tuple[int, Variant]]:
    """Yield the variants in a different order each round, because the first one runs with colder caches."""
    orders = list(permutations(VARIANTS))
    for number in range(rounds):
        for variant in orders[number % len(orders)]:
            yield number + 1, variant


def run_round(options: argparse.Namespace, variant: Variant) -> dict[str, float]:
    """Measure one variant on new tables and a new topic."""
    with fresh_database(options.database) as url, fresh_broker(options.broker) as broker, ExitStack() as children:
        install_tables(url)
        engine = create_engine(url)
        make_tables(engine)
        engine.dispose()
        config = broker.child_config(url)
        relay = _relay(children, variant, config)
        app = Child("web_application", config | {"embed": variant == "embedded"})
        children.callback(app.kill)
        port = app.receive(60)["port"]
        feeder = children.enter_context(
            start_child("bulk_writer", config | {"rate": options.events - options.requests})
        )
        clients = {"port": port, "rate": options.requests, "seconds": options.seconds}
        feeder.request("go")
        with start_child("web_clients", clients | {"seconds": WARM_UP}) as warm:
            warm.request("go", 60)
        before, cpu = _arrived(broker), app.request("cpu")["cpu"]
        with start_child("web_clients", clients) as measured_clients:
            durations = sorted(measured_clients.request("go", options.seconds + 60))
        sent = (_arrived(broker) - before) / options.seconds
        cpu = (app.request("cpu")["cpu"] - cpu) / options.seconds
        feeder.end()
        app.end()
        if relay:
            relay.end()
        return _latency_percentiles(durations) | {"sent_per_second": round(sent), "application_cpu": round(cpu, 3)}


def _relay(children: ExitStack, variant: Variant, config: dict[str, Any]) -> Child | None:
    if variant == "embedded":
        return None
    side = "product" if variant == "standalone" else "raw"
    return children.enter_context(start_child("relay", config | {"side": side, "poll": 0.005}))


def _arrived(broker: Broker) -> int:
    assert broker.arrived is not None
    return broker.arrived()


def _latency_percentiles(durations: list[float]) -> dict[str, float]:
    shares = {"p50": 0.5, "p95": 0.95, "p99": 0.99}
    return {name: quantile(durations, share) for name, share in shares.items()} | {"max": round(durations[-1], 2)}


def format_table(summary: dict[str, Any]) -> str:
    head = (
        f"{summary['database']} -> {summary['broker']}, {summary['requests_per_second']} requests/s beside"
        f" {summary['events_per_second']} events/s, ms"
    )
    lines = [head, f"{'':12} {'p50':>8} {'p95':>8} {'p99':>8} {'events/s':>9} {'CPU of app':>10}"]
    for variant, results in summary["milliseconds"].items():
        figures = " ".join(f"{results[name]:>8.2f}" for name in ("p50", "p95", "p99"))
        lines.append(f"{variant:12} {figures} {results['sent_per_second']:>9.0f} {results['application_cpu']:>10.2f}")
    ratios = (
        f"{variant} p50 {results['p50']:.2f} p99 {results['p99']:.2f}" for variant, results in summary["ratio"].items()
    )
    return "\n".join([*lines, "ratio to control: " + ", ".join(ratios)])

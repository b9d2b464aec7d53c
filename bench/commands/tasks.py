"""Compare Pillarbox's relay for Celery tasks with django-celery-outbox (the peer), and with Celery's own `delay()`.

- `backlog`: tasks per second from PostgreSQL to Redis and to RabbitMQ, on loopback and with 2 ms to both servers.
  A round lasts from the first task's arrival until the last one's, or for `--seconds`.
- `latency`: the time from a single task's commit until a consumer receives it, on loopback.

Both cases also count each relay's connections at the end.

Pillarbox has its default settings. The peer has four threads and batches of 1,000, and polls every 0.1 s.
Both wait for RabbitMQ's confirmations. The first run installs the peer into ``.bench/peers``.
"""

from __future__ import annotations

import argparse
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from statistics import median
from typing import Any

from bench import machine
from bench.peers.contenders import install_peers
from bench.runs import Summary
from bench.servers import find_server, log_progress
from bench.tables import NOT_RECORDED, Figure, Row, describe_recordings, markdown_table
from bench.task_relays import PEER, RELAY, Side, measure_backlog, measure_latencies, open_queue, store_backlog
from services.access import unique

_BROKERS = {"redis": "Redis", "rabbitmq": "RabbitMQ"}

_SETUPS = {
    "redis": ("redis", 0),
    "redis-2ms": ("redis", 2),
    "rabbitmq": ("rabbitmq", 0),
    "rabbitmq-2ms": ("rabbitmq", 2),
}

_DELAY_ROWS = {
    "Redis": ("redis", "delay"),
    "RabbitMQ, `delay()` with confirmations": ("rabbitmq", "confirmed"),
    "RabbitMQ, `delay()` without confirmations": ("rabbitmq", "delay"),
}

_DELAY_SECONDS = 1.5


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "tasks", help="compare the relay with django-celery-outbox and Celery's delay()", description=__doc__
    )
    parser.add_argument("--cases", nargs="+", choices=("backlog", "latency"), default=["backlog", "latency"])
    parser.add_argument("--tasks", type=int, default=20_000, help="the size of the backlog")
    parser.add_argument("--seconds", type=float, default=5, help="the maximum duration of a round")
    parser.add_argument("--single-tasks", type=int, default=15, help="tasks per round for the latency")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--baseline", metavar="PYTHON", help="measure this interpreter's Pillarbox instead of the peers"
    )
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    summary: Summary = {
        "bench": "tasks",
        "versions": {name: find_server(name).version for name in ("postgres", *_BROKERS)},
        "tasks": options.tasks,
        "rounds": options.rounds,
    }

    if options.baseline:
        other = Side(PEER.name, options.baseline)
        summary["peer"] = "Baseline"
    else:
        other = PEER
        summary["peer"] = f"django-celery-outbox {install_peers()['django-celery-outbox']}"

    if "backlog" in options.cases:
        summary["rates"], summary["connections"] = _measure_backlogs([RELAY, other], options)
    if "backlog" in options.cases and not options.baseline:
        for broker, side in _DELAY_ROWS.values():
            summary["rates"][broker][side] = [_measure_delay(broker, side) for _ in range(options.rounds)]
    if "latency" in options.cases:
        summary["single_tasks"] = {
            broker: _measure_single_tasks([RELAY, other], broker, options) for broker in _BROKERS
        }

    return summary | {"machine": machine.facts()}


def _measure_backlogs(sides: Sequence[Side], options: argparse.Namespace) -> tuple[Summary, Summary]:
    """Return the tasks per second and the connections of each round, by set-up and side. The sides take turns."""
    rates: Summary = {name: defaultdict(list) for name in _SETUPS}
    connections: Summary = {name: defaultdict(list) for name in _SETUPS}
    queue = unique("bench")

    with ExitStack() as stack:
        templates = {side: stack.enter_context(store_backlog(side, queue, options.tasks)) for side in sides}
        for name, (broker, delay_ms) in _SETUPS.items():
            for side in [*sides] * options.rounds:
                result = measure_backlog(
                    side,
                    templates[side],
                    queue,
                    broker,
                    delay_ms=delay_ms,
                    count=options.tasks,
                    seconds=options.seconds,
                )
                rates[name][side.name].append(result.rate)
                connections[name][side.name].append(result.connections)
                log_progress(f"{name}, {side.name}: {result.rate:,.0f} tasks/s")

    return rates, connections


def _measure_delay(broker: str, side: str) -> float:
    """Return the calls per second of a loop that sends tasks directly."""
    from celery import Celery

    with open_queue(broker, unique("bench")) as (url, queue), Celery(broker=url, set_as_current=False) as app:
        app.conf.update(
            task_default_queue=queue.name, broker_transport_options={"confirm_publish": side == "confirmed"}
        )
        task = app.task(name="bill", shared=False)(_bill)
        task.delay(0)  # This connects.

        count = 0
        started_at = time.perf_counter()
        while time.perf_counter() - started_at < _DELAY_SECONDS:
            task.delay(count)
            count += 1

        return round(count / (time.perf_counter() - started_at), 1)


def _bill(order_id: int) -> None:
    """No worker runs this task."""


def _measure_single_tasks(sides: Sequence[Side], broker: str, options: argparse.Namespace) -> Summary:
    """Return each side's median latency in each round, and its connections."""
    size = options.single_tasks
    results = measure_latencies(sides, unique("bench"), broker, size * options.rounds)

    summary = {}
    for name, (values, connections) in results.items():
        medians = [round(median(values[start : start + size]), 2) for start in range(0, len(values), size)]
        summary[name] = {"median_ms": medians, "connections": connections}

    return summary


def _compare(label: str, ours: Sequence[float], theirs: Sequence[float], spec: str = ",.0f") -> Row:
    our_figure = Figure.median_of(ours)
    their_figure = Figure.median_of(theirs)
    return label, format(our_figure, spec), format(their_figure, spec), f"{our_figure.value / their_figure.value:.2f}"


def _peer_rows(summary: Summary) -> Iterator[Row]:
    for name, (broker, delay_ms) in _SETUPS.items():
        rates = summary.get("rates", {}).get(name, {})
        if PEER.name in rates:
            network = f", {delay_ms} ms network" if delay_ms else ""
            yield _compare(f"{_BROKERS[broker]}{network}: tasks per second", rates[RELAY.name], rates[PEER.name])

    for broker, label in _BROKERS.items():
        if "connections" in summary:
            cells = [_format_connections(summary["connections"][broker][side.name]) for side in (RELAY, PEER)]
            yield f"{label}: connections to the database and the broker, with a backlog", *cells, "-"

        if "single_tasks" in summary:
            ours, theirs = (summary["single_tasks"][broker][side.name] for side in (RELAY, PEER))
            cells = [_format_connections([side["connections"]]) for side in (ours, theirs)]
            yield f"{label}: connections to the database and the broker, with single tasks", *cells, "-"
            yield _compare(
                f"{label}: one task, commit to consumer, median ms", ours["median_ms"], theirs["median_ms"], ".1f"
            )


def _format_connections(rounds: Sequence[dict[str, int]]) -> str:
    return " and ".join(str(max(counts[server] for counts in rounds)) for server in ("database", "broker"))


def _delay_rows(summary: Summary) -> Iterator[Row]:
    for label, (broker, side) in _DELAY_ROWS.items():
        rates = summary.get("rates", {}).get(broker, {})
        if side in rates:
            yield _compare(label, rates[RELAY.name], rates[side])


def format_table(summary: Summary) -> str:
    tables = [
        markdown_table(("", "Pillarbox's relay", summary.get("peer", ""), "Ratio"), _peer_rows(summary)),
        markdown_table(("Tasks per second", "Pillarbox's relay", "Celery's `delay()`", "Ratio"), _delay_rows(summary)),
    ]
    return "\n\n".join(table for table in tables if table != NOT_RECORDED)


def render_tables(summary: Summary) -> str:
    return f"{format_table(summary)}\n\n{describe_recordings([summary])}"

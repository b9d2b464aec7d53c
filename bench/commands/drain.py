"""The ``drain`` and ``hotkey`` commands: measure how fast a backlog is published, and the load on the database.

The product and the raw loop alternate. Each run gets newly filled tables and a new destination.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from statistics import median
from typing import Any

from sqlalchemy import create_engine, func, select

from bench import machine
from bench.counters import Counters, dedicated_account, difference, per_event
from bench.fill import AGGREGATES, fill
from bench.job import SIDES, Figures, Job, Side
from bench.processes.drain import measure
from bench.servers import (
    BROKERS,
    DATABASES,
    describe_servers,
    fresh_broker,
    fresh_database,
    install_tables,
    log_progress,
    wait_for_arrival,
)
from pillarbox.db.schema import outbox_parked, outbox_ready, outbox_receipt

WARM_UP_EVENTS = 2000
PARTS = ("take", "publish", "settle")

Rounds = dict[Side, list[Figures]]


@dataclass(frozen=True, slots=True)
class Task:
    """Benchmark parameters."""

    database: str
    broker: str
    events: int
    batch: int
    rounds: int
    payload_bytes: int = 300
    sides: tuple[Side, ...] = SIDES
    keys: int = AGGREGATES
    one_at_a_time: bool = False  # The raw loop keeps only one message in flight.
    unordered_events: int = 0  # Backlog size for the unordered side, which can be much faster.


def add_parser(commands: Any) -> None:
    """Register ``drain``, and ``hotkey``, which drains a backlog that has a single key."""
    parser: argparse.ArgumentParser = commands.add_parser("drain", help="compare relay and raw loop on a backlog")
    _add_options(parser, SIDES)
    parser.add_argument("--keys", type=int, default=AGGREGATES, help="number of distinct ordering keys")
    parser.add_argument("--one-at-a-time", action="store_true", help="make the raw loop wait for each confirmation")
    parser.set_defaults(unordered_events=0)
    hot = commands.add_parser(
        "hotkey", help="drain a single key, in order (one message in flight on RabbitMQ) and with ordered=False"
    )
    _add_options(hot, (*SIDES, "unordered"))
    hot.add_argument("--unordered-events", type=int, metavar="N", help="unordered backlog size (default: --events)")
    hot.set_defaults(keys=1, one_at_a_time=None)


def _add_options(parser: argparse.ArgumentParser, sides: tuple[Side, ...]) -> None:
    parser.add_argument("--database", choices=DATABASES, default="sqlite")
    parser.add_argument("--broker", choices=BROKERS, default="null")
    parser.add_argument("--side", choices=sides, help="run only this side")
    parser.add_argument("--events", type=int, default=20_000)
    parser.add_argument("--batch", type=int, default=2000, help="events per batch, on all sides")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--payload", type=int, default=300, metavar="BYTES")
    parser.add_argument("--profile", action="store_true", help="also run the product once under cProfile")
    parser.set_defaults(run=run, table=format_table, sides=sides)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Measure all sides and return the summary."""
    one_at_a_time = options.broker == "rabbitmq" if options.one_at_a_time is None else options.one_at_a_time
    task = Task(
        options.database,
        options.broker,
        options.events,
        options.batch,
        options.rounds,
        payload_bytes=options.payload,
        sides=(options.side,) if options.side else options.sides,
        keys=options.keys,
        one_at_a_time=one_at_a_time,
        unordered_events=options.events if options.unordered_events is None else options.unordered_events,
    )
    servers = describe_servers(task.database, task.broker)
    summary = summarize(task, compare(task, log_progress), servers["versions"])
    if options.profile:
        summary["profile"] = run_once(task, "product", profile=True).profile

    return summary


def compare(task: Task, report: Callable[[str], None]) -> Rounds:
    """Return each side's measurements, one per round, after a small round that warms up brokers and caches."""
    for side in task.sides:
        report(f"warm-up, {side}")
        warm_up_events = min(WARM_UP_EVENTS, task.events)
        run_once(replace(task, events=warm_up_events, unordered_events=warm_up_events), side)

    rounds: Rounds = {side: [] for side in task.sides}
    for number, side in alternate_sides(task.rounds, task.sides):
        figures = run_once(task, side)
        rounds[side].append(figures)
        report(f"round {number}, {side}: {figures.rate:,.0f} events/s")

    return rounds


def alternate_sides(rounds: int, sides: tuple[Side, ...] = SIDES) -> Iterator[tuple[int, Side]]:
    """Yield (round number, side). The order is reversed every round so that no side always runs second."""
    for number in range(1, rounds + 1):
        for side in sides if number % 2 else sides[::-1]:
            yield number, side


def run_once(task: Task, side: Side, *, profile: bool = False) -> Figures:
    """Fill the outbox and drain it. Raise RuntimeError unless every event has exactly one receipt and one message."""
    events = task.unordered_events if side == "unordered" else task.events
    with fresh_database(task.database) as url, fresh_broker(task.broker) as broker:
        install_tables(url)
        _fill(url, task, broker.destination, events, ordered=side != "unordered")
        with count_database_work(url) as (account_url, work):
            job = Job(side, account_url, broker.url, broker.destination, task.batch, profile, task.one_at_a_time)
            figures = measure(job)
        figures = replace(figures, work=per_event(work, events))
        verify(url, events)
        wait_for_arrival(broker, events)

    if figures.events != events:
        raise RuntimeError(f"the {side} side settled {figures.events} events, not {events}")

    return figures


@contextmanager
def count_database_work(url: str) -> Iterator[tuple[str, dict[str, int]]]:
    """Yield the URL to use, and a dict that receives the change in the database's counters when the block ends."""
    work: dict[str, int] = {}
    with dedicated_account(url) as account_url:
        counters = Counters(url, account_url)
        before = counters.read()
        yield account_url, work
        work.update(difference(counters.read_after_exit(), before))
        counters.close()


def _fill(url: str, task: Task, destination: str, events: int, *, ordered: bool) -> None:
    engine = create_engine(url)
    try:
        with engine.connect() as connection:
            fill(connection, events, destination, task.payload_bytes, task.keys, ordered=ordered)
    finally:
        engine.dispose()


def verify(url: str, events: int) -> None:
    """Raise RuntimeError unless every event has a receipt and no ready or parked rows remain."""
    engine = create_engine(url)
    try:
        with engine.connect() as connection:
            counts = [
                connection.scalar(select(func.count()).select_from(table))
                for table in (outbox_receipt, outbox_ready, outbox_parked)
            ]
    finally:
        engine.dispose()
    if counts != [events, 0, 0]:
        raise RuntimeError(f"{events} events have {counts[0]} receipts; {counts[1]} are ready and {counts[2]} parked")


def summarize(task: Task, rounds: Rounds, versions: dict[str, str]) -> dict[str, Any]:
    """Summarize the rounds.

    ``ratio`` is the product's median rate divided by the raw loop's, so 1.0 means no overhead. ``unordered_ratio`` is
    the rate of unordered events divided by the rate of ordered events with the same key.
    """
    sides: dict[str, Any] = {side: summarize_side(results) for side, results in rounds.items()}
    return {
        "bench": "drain",
        "database": task.database,
        "broker": task.broker,
        "versions": versions,
        "events": task.events,
        "batch": task.batch,
        "payload_bytes": task.payload_bytes,
        "keys": task.keys,
        "one_at_a_time": task.one_at_a_time,
        "rounds": task.rounds,
        **sides,
        "ratio": _ratio(sides, "product", "raw"),
        "unordered_ratio": _ratio(sides, "unordered", "product"),
        "machine": machine.facts(),
    }


def _ratio(sides: dict[str, Any], numerator: str, denominator: str) -> float | None:
    if numerator not in sides or denominator not in sides:
        return None
    rates = [int(sides[side]["events_per_second"]) for side in (numerator, denominator)]
    return round(rates[0] / rates[1], 3)


def summarize_side(figures: Sequence[Figures]) -> dict[str, Any]:
    """Return the median rate, the rate of each round, and the median costs per event in microseconds."""

    def median_cost(part: str) -> float:
        costs: list[float] = [getattr(result, part) / result.events * 1e6 for result in figures]
        return round(median(costs), 1)

    return {
        "events_per_second": round(median(result.rate for result in figures)),
        "rates": [round(result.rate) for result in figures],
        "microseconds_per_event": {part: median_cost(part) for part in PARTS},
        "cpu_microseconds_per_event": median_cost("cpu"),
        "peak_rss_mib": max(result.rss_mib for result in figures),
        "database_work_per_event": figures[-1].work,
    }


def format_table(summary: dict[str, Any]) -> str:
    head = f"{summary['database']} -> {summary['broker']}, {summary['events']:,} events, batch {summary['batch']}"
    lines = [head, f"{'':9} {'events/s':>9}  {'  '.join(f'{part:>7}' for part in PARTS)}  {'cpu':>7}  us per event"]
    for side in ("product", "raw", "unordered"):
        if side in summary:
            results = summary[side]
            costs = (*results["microseconds_per_event"].values(), results["cpu_microseconds_per_event"])
            lines.append(f"{side:9} {results['events_per_second']:>9,}  {'  '.join(f'{cost:>7.1f}' for cost in costs)}")

    if summary["unordered_ratio"]:
        lines.append(f"unordered : in order {summary['unordered_ratio']:.2f}")
    lines.append(f"ratio {summary['ratio']:.2f}" if summary["ratio"] else "one side only")
    if "profile" in summary:
        lines.append(summary["profile"])

    return "\n".join(lines)

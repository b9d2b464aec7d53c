"""``python -m bench drain`` and ``hotkey``: how fast a backlog goes, and what it costs the database.

Product and raw loop take turns, each on tables and a destination of its own, freshly filled.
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
from bench.counters import Counters, difference, own_account, per_event
from bench.fill import AGGREGATES, fill
from bench.job import SIDES, Figures, Job, Side
from bench.processes.drain import measure
from bench.servers import (
    BROKERS,
    DATABASES,
    fresh_broker,
    fresh_database,
    installed,
    servers_of,
    tell,
    wait_for_arrival,
)
from pillarbox.db.schema import outbox_parked, outbox_ready, outbox_receipt

WARM_UP_EVENTS = 2000
PARTS = ("take", "publish", "settle")

Rounds = dict[Side, list[Figures]]


@dataclass(frozen=True, slots=True)
class Task:
    """What is compared, and how often."""

    database: str
    broker: str
    events: int
    batch: int
    rounds: int
    payload_bytes: int = 300
    sides: tuple[Side, ...] = SIDES
    keys: int = AGGREGATES
    one_at_a_time: bool = False  # the raw loop has one message in flight
    unordered_events: int = 0  # of the side that keeps no order, which may be far faster


def add_parser(commands: Any) -> None:
    """Also ``hotkey``, which is a drain of one key."""
    parser: argparse.ArgumentParser = commands.add_parser("drain", help="the relay against a raw loop, on a backlog")
    _add_options(parser, SIDES)
    parser.add_argument("--keys", type=int, default=AGGREGATES, help="ordering keys that take turns")
    parser.add_argument("--one-at-a-time", action="store_true", help="the raw loop awaits each message by itself")
    parser.set_defaults(unordered_events=0)
    hot = commands.add_parser(
        "hotkey", help="a backlog of one single key, in order and with ordered=False; on RabbitMQ one message in flight"
    )
    _add_options(hot, (*SIDES, "unordered"))
    hot.add_argument("--unordered-events", type=int, metavar="N", help="of the side without order (default: --events)")
    hot.set_defaults(keys=1, one_at_a_time=None)


def _add_options(parser: argparse.ArgumentParser, sides: tuple[Side, ...]) -> None:
    parser.add_argument("--database", choices=DATABASES, default="sqlite")
    parser.add_argument("--broker", choices=BROKERS, default="null")
    parser.add_argument("--side", choices=sides, help="this one alone")
    parser.add_argument("--events", type=int, default=20_000)
    parser.add_argument("--batch", type=int, default=2000, help="events per batch, on all sides")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--payload", type=int, default=300, metavar="BYTES")
    parser.add_argument("--profile", action="store_true", help="one more run of the product under cProfile")
    parser.set_defaults(run=run, table=as_table, sides=sides)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """All sides in turns."""
    alone = options.broker == "rabbitmq" if options.one_at_a_time is None else options.one_at_a_time
    task = Task(
        options.database,
        options.broker,
        options.events,
        options.batch,
        options.rounds,
        payload_bytes=options.payload,
        sides=(options.side,) if options.side else options.sides,
        keys=options.keys,
        one_at_a_time=alone,
        unordered_events=options.events if options.unordered_events is None else options.unordered_events,
    )
    servers = servers_of(task.database, task.broker)
    summary = summarise(task, compare(task, tell), servers["versions"])
    if options.profile:
        summary["profile"] = run_once(task, "product", profile=True).profile
    return summary


def compare(task: Task, tell: Callable[[str], None]) -> Rounds:
    """The figures of each side, one per round. An unmeasured small round comes first: brokers and caches are cold."""
    for side in task.sides:
        tell(f"warm-up, {side}")
        few = min(WARM_UP_EVENTS, task.events)
        run_once(replace(task, events=few, unordered_events=few), side)
    rounds: Rounds = {side: [] for side in task.sides}
    for number, side in turns(task.rounds, task.sides):
        figures = run_once(task, side)
        rounds[side].append(figures)
        tell(f"round {number}, {side}: {figures.rate:,.0f} events/s")
    return rounds


def turns(rounds: int, sides: tuple[Side, ...] = SIDES) -> Iterator[tuple[int, Side]]:
    """Who runs when. Whoever was last begins the next round, so that nobody always follows the same."""
    for number in range(1, rounds + 1):
        for side in sides if number % 2 else sides[::-1]:
            yield number, side


def run_once(task: Task, side: Side, *, profile: bool = False) -> Figures:
    """Fill, drain, verify. RuntimeError if anything but N receipts and N messages came out."""
    events = task.unordered_events if side == "unordered" else task.events
    with fresh_database(task.database) as url, fresh_broker(task.broker) as broker:
        installed(url)
        _fill(url, task, broker.destination, events, ordered=side != "unordered")
        with counted(url) as (own, work):
            job = Job(side, own, broker.url, broker.destination, task.batch, profile, task.one_at_a_time)
            figures = measure(job)
        figures = replace(figures, work=per_event(work, events))
        verify(url, events)
        wait_for_arrival(broker, events)
    if figures.events != events:
        raise RuntimeError(f"the {side} side settled {figures.events} events, not {events}")
    return figures


@contextmanager
def counted(url: str) -> Iterator[tuple[str, dict[str, int]]]:
    """The URL to use, and a dict that holds, afterwards, what the database counted in between."""
    work: dict[str, int] = {}
    with own_account(url) as own:
        counters = Counters(url, own)
        before = counters.read()
        yield own, work
        work.update(difference(counters.final(), before))
        counters.close()


def _fill(url: str, task: Task, destination: str, events: int, *, ordered: bool) -> None:
    engine = create_engine(url)
    try:
        with engine.connect() as connection:
            fill(connection, events, destination, task.payload_bytes, task.keys, ordered=ordered)
    finally:
        engine.dispose()


def verify(url: str, events: int) -> None:
    """One receipt per event, and no work left."""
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
        raise RuntimeError(f"{events} events gave {counts[0]} receipts; {counts[1]} are ready and {counts[2]} parked")


def summarise(task: Task, rounds: Rounds, versions: dict[str, str]) -> dict[str, Any]:
    """``ratio`` is the product's median rate over the raw loop's; 1.0 means that the product costs nothing.

    ``unordered_ratio``: the rate of events that need no order over that of the same key in order.
    """
    sides: dict[str, Any] = {side: summarise_side(found) for side, found in rounds.items()}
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


def _ratio(sides: dict[str, Any], over: str, under: str) -> float | None:
    if over not in sides or under not in sides:
        return None
    rates = [int(sides[side]["events_per_second"]) for side in (over, under)]
    return round(rates[0] / rates[1], 3)


def summarise_side(figures: Sequence[Figures]) -> dict[str, Any]:
    """The median rate, every round's rate, and the medians of what one event costs, in microseconds."""

    def middle(part: str) -> float:
        costs: list[float] = [getattr(one, part) / one.events * 1e6 for one in figures]
        return round(median(costs), 1)

    return {
        "events_per_second": round(median(one.rate for one in figures)),
        "rates": [round(one.rate) for one in figures],
        "microseconds_per_event": {part: middle(part) for part in PARTS},
        "cpu_microseconds_per_event": middle("cpu"),
        "peak_rss_mib": max(one.rss_mib for one in figures),
        "database_work_per_event": figures[-1].work,
    }


def as_table(summary: dict[str, Any]) -> str:
    """For people."""
    head = f"{summary['database']} -> {summary['broker']}, {summary['events']:,} events, batch {summary['batch']}"
    lines = [head, f"{'':9} {'events/s':>9}  {'  '.join(f'{part:>7}' for part in PARTS)}  {'cpu':>7}  us per event"]
    for side in ("product", "raw", "unordered"):
        if side in summary:
            found = summary[side]
            costs = (*found["microseconds_per_event"].values(), found["cpu_microseconds_per_event"])
            lines.append(f"{side:9} {found['events_per_second']:>9,}  {'  '.join(f'{cost:>7.1f}' for cost in costs)}")
    if summary["unordered_ratio"]:
        lines.append(f"unordered : in order {summary['unordered_ratio']:.2f}")
    lines.append(f"ratio {summary['ratio']:.2f}" if summary["ratio"] else "one side only")
    return "\n".join([*lines, *([summary["profile"]] if "profile" in summary else [])])

"""Compare handlers on the database broker with the same handlers in job queues, DBOS and a hand-written consumer.

Each contender has one worker and its own database. The workers start once, and take turns.
They have their default settings, except in the ``equal-connections`` cases.

- Rate: one transaction adds a backlog, and the time runs from its commit until the last handler ends. This includes
  Pillarbox's relay. Each round lasts at least ``--seconds``.
- Round trips: in the ``network`` cases, those of the worker's process for each event of one more backlog.
- Latency: the time from the commit to the handler, for one event per second, or for one every 15 s (``latency-quiet``).

On MySQL, only Pillarbox's synchronous worker is measured. The job queues need PostgreSQL.

The ``retries`` cases compare two Pillarbox workers. In one of them, many events of other keys wait for a retry.
The first run installs the job queues into ``.bench/peers``.

To compare two Python builds, such as 3.14t and 3.14, install Pillarbox in both, and run::

    python3.14t -m bench handlers session --no-peers --baseline python3.14 --rounds 4 --seconds 5
"""

from __future__ import annotations

import argparse
import random
import time
from collections.abc import Sequence
from contextlib import ExitStack
from statistics import median
from typing import Any

from bench import machine
from bench.handlers.cases import CASES, WAITING_EVENTS
from bench.handlers.pipeline import MIN_BACKLOG, Pipeline, start_pipeline
from bench.peers.contenders import install_peers
from bench.runs import Summary
from bench.servers import find_server, log_progress

WARM_UP_EVENTS = 12  # Drivers prepare a statement only after several uses.


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("handlers", help="compare handlers with job queues")
    parser.add_argument("case", choices=CASES)
    parser.add_argument("--database", choices=("postgres", "mysql"), default="postgres")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10, help="the minimum duration of a round")
    parser.add_argument("--sparse-events", type=int, default=15, help="events per round for the latency")
    parser.add_argument("--waiting", type=int, default=WAITING_EVENTS, help="events that wait for a retry")
    parser.add_argument("--baseline", metavar="PYTHON", help="also measure the Pillarbox of this interpreter")
    parser.add_argument("--no-peers", action="store_true", help="measure only Pillarbox")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    """Measure one case. Raise RuntimeError if a contender loses or repeats an event."""
    case = CASES[options.case]
    own = [contender for contender in case.contenders if not contender.is_peer]
    contenders = [*(own if options.no_peers else case.contenders)]
    if options.database == "mysql":
        own = [contender for contender in own if not contender.is_async]
        contenders = own.copy()
    if options.baseline:
        contenders += [each._replace(name=f"{each.name} (baseline)", python=options.baseline) for each in own]

    peers = {peer.name: install_peers().get(peer.package) for peer in contenders if peer.is_peer}
    conditions: Summary = {"delay_ms": case.delay_ms, "connections": case.connections}
    with ExitStack() as stack:
        pipelines = [stack.enter_context(start_pipeline(contender, case, options.database)) for contender in contenders]
        for pipeline in pipelines:
            pipeline.send(1)  # This waits for the worker to start.
            if pipeline.contender.has_waiting_events:
                pipeline.park(options.waiting)
            elif any(contender.has_waiting_events for contender in case.contenders):
                pipeline.send(options.waiting)  # Both sides then have outbox and broker tables of the same size.

        if case.is_latency:
            rounds = measure_latencies(pipelines, options.rounds, options.sparse_events, case.interval)
            conditions["interval"] = case.interval
        else:
            rounds, conditions["shortest_seconds"] = measure_rates(pipelines, options.rounds, options.seconds)

        if case.delay_ms:
            conditions["round_trips"] = {pipeline.contender.name: count_round_trips(pipeline) for pipeline in pipelines}

        for pipeline in pipelines:
            pipeline.verify(case)

    return {
        "bench": "handlers",
        "case": options.case,
        "unit": "ms" if case.is_latency else "events/s",
        "median": {name: round(median(values), 2) for name, values in rounds.items()},
        "rounds": rounds,
        **conditions,
        "peers": peers,
        "versions": {options.database: find_server(options.database).version},
        "machine": machine.facts(),
    }


def measure_rates(pipelines: Sequence[Pipeline], rounds: int, seconds: float) -> tuple[dict[str, list[float]], float]:
    """Return each contender's events per second in each round, and the duration of the shortest round."""
    for pipeline in pipelines:
        pipeline.warm_up()

    rates: dict[str, list[float]] = {pipeline.contender.name: [] for pipeline in pipelines}
    durations = []
    for pipeline in [*pipelines] * rounds:
        time.sleep(0.1)  # The previous worker records its last results.
        durations.append(pipeline.measure_rate(seconds))
        rates[pipeline.contender.name].append(round(pipeline.rate, 1))
        log_progress(f"{pipeline.contender.name}: {pipeline.rate:,.0f} events/s for {durations[-1]:.1f} s")

    return rates, round(min(durations), 2)


def count_round_trips(pipeline: Pipeline) -> float:
    """Return the round trips for each event of a backlog that lasts about two seconds."""
    assert pipeline.round_trips is not None
    before = pipeline.round_trips.value
    count = max(MIN_BACKLOG, int(2 * pipeline.rate))
    pipeline.send(count)
    return round((pipeline.round_trips.value - before) / count, 2)


def measure_latencies(
    pipelines: Sequence[Pipeline], rounds: int, events: int, interval: float
) -> dict[str, list[float]]:
    """Return each contender's median milliseconds in each round. Each gets an event every ``interval`` seconds."""
    for pipeline in [*pipelines] * WARM_UP_EVENTS:
        pipeline.send(1)

    samples: dict[str, list[float]] = {pipeline.contender.name: [] for pipeline in pipelines}
    send_at = time.monotonic() + interval
    for pipeline in [*pipelines] * rounds * events:
        time.sleep(max(0.0, send_at - time.monotonic()))
        # The pauses vary in length, so that the events do not stay in step with a worker's polling.
        send_at = time.monotonic() + interval / len(pipelines) * random.uniform(0.85, 1.15)
        samples[pipeline.contender.name].append(pipeline.send(1) * 1000)

    return {
        name: [round(median(values[start : start + events]), 2) for start in range(0, len(values), events)]
        for name, values in samples.items()
    }


def format_table(summary: Summary) -> str:
    lines = [f"{name:36} {value:>8,.1f} {summary['unit']}" for name, value in summary["median"].items()]
    lines += [f"{name:36} {value:>8.2f} round trips" for name, value in summary.get("round_trips", {}).items()]
    return "\n".join(lines)

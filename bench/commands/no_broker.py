"""Compare the database broker with PgQueuer, a job queue, on PostgreSQL.

Each contender has one worker process, whose handler only notes the time. Pillarbox's process runs the relay and the
consumer. The contenders take turns in both cases:

- Latency: the time from the commit to the handler, for one event every 3 s.
- Rate: one transaction adds many events, and the time runs from its commit until the last event is handled.

PgQueuer has its default settings, with which it fetches 10 jobs at a time. Pillarbox runs with its default settings,
which commit one inbox record per transaction, and with batches. A loop that only commits one row at a time shows the
highest rate that any worker can reach with one transaction per event.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Any

import psycopg
from sqlalchemy import make_url

from bench import machine
from bench.peers.contenders import PEER_PYTHON, Settings, install_peers
from bench.peers.latency import SPARSE_INTERVAL
from bench.processes.child import Child, start_child
from bench.runs import Summary
from bench.servers import find_server, fresh_database, log_progress

PEER, DEFAULT, BATCHED = "PgQueuer", "Pillarbox", "Pillarbox, batch=100"
CONTENDERS: dict[str, Settings] = {PEER: {}, DEFAULT: {}, "Pillarbox, batch=10": {"batch": 10}, BATCHED: {"batch": 100}}
TIMEOUT = 120.0


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("no-broker", help="compare the database broker with PgQueuer")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--sparse-events", type=int, default=3, help="events per round for the latency")
    parser.add_argument("--events", type=int, default=5_000, help="events per round for the rate")
    parser.set_defaults(run=run, table=format_table)


@dataclass(slots=True)
class Pipeline:
    """The running writer and worker of one contender."""

    writer: Child
    worker: Child
    written: int = 0

    def send(self, count: int) -> float:
        """Commit events in one transaction, and return the seconds from the commit until all were handled."""
        ((_, committed_at),) = self.writer.request((self.written, count, count, 0), TIMEOUT)
        self.written += count
        return float(self.worker.request(self.written, TIMEOUT) - committed_at)


@contextmanager
def start_pipeline(name: str) -> Iterator[Pipeline]:
    is_peer = name == PEER
    with fresh_database("postgres") as url:
        database = libpq_url(url) if is_peer else url
        module = "bench.peers.with_pgqueuer" if is_peer else "bench.peers.with_database_broker"
        config = {"module": module, "is_peer": is_peer, "database": database, "queue": "orders"}
        python = str(PEER_PYTHON) if is_peer else sys.executable
        with (
            start_child("peer", config, python=python) as writer,
            start_child("peer", config | {"is_worker": True, "settings": CONTENDERS[name]}, python=python) as worker,
        ):
            yield Pipeline(writer, worker)


def measure_commit_loop(transactions: int) -> float:
    """Return the transactions per second of a psycopg loop in which each transaction inserts one small row."""
    with fresh_database("postgres") as url, psycopg.connect(libpq_url(url), autocommit=True) as connection:
        connection.execute("CREATE TABLE handled (number integer PRIMARY KEY)")
        started_at = time.perf_counter()
        for number in range(transactions):
            with connection.transaction():
                connection.execute("INSERT INTO handled VALUES (%s)", (number,))
        return transactions / (time.perf_counter() - started_at)


def libpq_url(url: str) -> str:
    return make_url(url).set(drivername="postgresql").render_as_string(hide_password=False)


def run(options: argparse.Namespace) -> Summary:
    """Measure the latency, and then the rate. Each figure is a median."""
    version = install_peers()[PEER]
    latencies: dict[str, list[float]] = {name: [] for name in CONTENDERS}
    rates: dict[str, list[float]] = {name: [] for name in CONTENDERS}
    commit_rates: list[float] = []
    with ExitStack() as stack:
        pipelines = {name: stack.enter_context(start_pipeline(name)) for name in CONTENDERS}
        for pipeline in pipelines.values():
            pipeline.send(20)  # This opens the connections.
        time.sleep(SPARSE_INTERVAL)
        for name in [*pipelines] * options.rounds * options.sparse_events:
            # The turns vary in length, so that the events do not stay in step with a worker's polling.
            next_turn_at = time.monotonic() + SPARSE_INTERVAL / len(pipelines) * random.uniform(0.8, 1.2)
            latencies[name].append(pipelines[name].send(1) * 1000)
            time.sleep(max(0.0, next_turn_at - time.monotonic()))
        for _ in range(options.rounds):
            for name, pipeline in pipelines.items():
                rates[name].append(options.events / pipeline.send(options.events))
                log_progress(f"{name}: {rates[name][-1]:,.0f} events/s")
                time.sleep(0.3)  # The worker records its last results.
            commit_rates.append(measure_commit_loop(options.events))
    figures = {
        name: {"p50_ms": round(median(latencies[name]), 2), "events_per_second": round(median(rates[name]))}
        for name in CONTENDERS
    }
    return {
        "bench": "no-broker",
        "versions": {"postgres": find_server("postgres").version},
        "peers": {PEER: version},
        "events": options.events,
        "median": figures,
        "commit_loop_per_second": round(median(commit_rates)),
        "latency_ratio": round(
            max(figures[name]["p50_ms"] for name in (DEFAULT, BATCHED)) / figures[PEER]["p50_ms"], 2
        ),
        "rate_ratio": round(figures[BATCHED]["events_per_second"] / figures[PEER]["events_per_second"], 2),
        "machine": machine.facts(),
    }


def format_table(summary: Summary) -> str:
    lines = [
        f"{name:22} {figures['p50_ms']:>6.1f} ms from commit to handler  {figures['events_per_second']:>7,} events/s"
        for name, figures in summary["median"].items()
    ]
    return "\n".join([*lines, f"a loop that only commits: {summary['commit_loop_per_second']:,} transactions/s"])

"""Run at a steady rate for minutes to detect gradual slowdown, for example from dead tuples that are not vacuumed."""

from __future__ import annotations

import argparse
import threading
import time
from statistics import median
from typing import Any

from sqlalchemy import create_engine, text

from bench import machine
from bench.commands.latency import Times, quantile, wait_for, write
from bench.processes.child import Child, start_child
from bench.servers import (
    BROKERS,
    DATABASES,
    describe_servers,
    fresh_broker,
    fresh_database,
    install_tables,
    log_progress,
)

DEAD_ROWS = text("SELECT relname, n_dead_tup FROM pg_stat_user_tables WHERE n_live_tup + n_dead_tup > 0")


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("steady", help="check for slowdown at a steady rate")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--broker", choices=BROKERS, default="kafka")
    parser.add_argument("--rate", type=int, default=500, help="events per second")
    parser.add_argument("--minutes", type=float, default=10)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the commit-to-confirmation latency per time window. ``ratio`` is last third / first third of the p50."""
    with fresh_database(options.database) as url, fresh_broker(options.broker) as broker:
        install_tables(url)
        config = broker.child_config(url) | {"record_times": True}
        seconds = options.minutes * 60
        with start_child("relay", config) as relay, Sampler(url, relay, seconds / 12) as sampler:
            writer = broker.child_config(url) | {"rate": options.rate, "seconds": seconds}
            commits = write(writer)
            wait_for(relay, None, len(commits))
            confirmations = relay.end(180)["confirmations"]
    windows = by_window(commits, confirmations, 12)
    third = len(windows) // 3 or 1
    first, last = (median(window["p50"] for window in part) for part in (windows[:third], windows[-third:]))
    return {
        "bench": "steady",
        **describe_servers(options.database, options.broker),
        "rate": options.rate,
        "minutes": options.minutes,
        "events": len(commits),
        "milliseconds": windows,
        "samples": sampler.samples,
        "ratio": round(last / first, 3),
        "machine": machine.facts(),
    }


class Sampler:
    """A context manager that periodically samples dead tuples, the relay's memory and the load average."""

    def __init__(self, url: str, relay: Child, interval: float) -> None:
        self.samples: list[dict[str, Any]] = []
        self._engine = create_engine(url)
        self._relay = relay
        self._interval = interval
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Sampler:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        self._thread.join(10)
        self._engine.dispose()

    def _run(self) -> None:
        begin = time.monotonic()
        while not self._end.wait(self._interval):
            sample: dict[str, Any] = {
                "at": round(time.monotonic() - begin),
                "rss_mib": machine.rss_mib(self._relay.pid),
            }
            if self._engine.dialect.name == "postgresql":
                with self._engine.connect() as connection:
                    sample["dead_rows"] = {row[0]: row[1] for row in connection.execute(DEAD_ROWS)}
            self.samples.append(sample | {"load": machine.load()[0]})
            log_progress(str(self.samples[-1]))


def by_window(commits: Times, confirmations: Times, count: int) -> list[dict[str, float]]:
    """Split the events into ``count`` equal windows by commit time, and return each window's latency."""
    confirmed_at = dict(reversed(confirmations))
    first, last = min(when for _, when in commits), max(when for _, when in commits) + 1
    windows: list[list[float]] = [[] for _ in range(count)]
    for event_id, when in commits:
        windows[(when - first) * count // (last - first)].append((confirmed_at[event_id] - when) / 1e6)
    return [
        {"p50": quantile(sorted(lags), 0.5), "p99": quantile(sorted(lags), 0.99), "events": len(lags)}
        for lags in windows
        if lags
    ]


def format_table(summary: dict[str, Any]) -> str:
    head = f"{summary['database']} -> {summary['broker']}, {summary['rate']}/s for {summary['minutes']:g} minutes"
    lines = [f"p50 {window['p50']:>7.2f} ms  p99 {window['p99']:>8.2f} ms" for window in summary["milliseconds"]]
    return "\n".join([head, *lines, f"last third over first third: {summary['ratio']:.2f}"])

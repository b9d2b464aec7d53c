"""Measure a consumer during an outage, beside slow retries or a busy key, and at a distance from its database.

Each scenario runs ``pillarbox run`` with the database broker on PostgreSQL, and a sync handler without a session.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from tempfile import NamedTemporaryFile
from typing import Any, NamedTuple

from bench import machine
from bench.network_delay import delayed
from bench.processes.child import Child, start_child
from bench.runs import Summary
from bench.servers import fresh_database

TIMEOUT = 700.0
"""This is longer than the longest backoff."""

Figures = dict[str, float]


class Call(NamedTuple):
    """The monotonic times at which an event was sent, and at which its handler started."""

    sent_at: float
    started_at: float


@dataclass(frozen=True, slots=True)
class Application:
    """A running writer and worker. The worker logs each call under the event's label, or under "failed"."""

    writer: Child
    log: Path

    def send(self, label: str, keys: Iterable[object], **behavior: float) -> None:
        """Commit one event for each key. ``behavior`` has the handler's seconds, retry_seconds and fails_until."""
        self.writer.request(([*keys], {"label": label, "sent_at": time.monotonic(), **behavior}))

    def send_steadily(self, label: str, count: int, interval: float, **behavior: float) -> None:
        """Send single events, for 300 keys in turn."""
        started_at = time.monotonic()
        for number in range(count):
            time.sleep(max(0.0, started_at + number * interval - time.monotonic()))
            self.send(label, [number % 300], **behavior)

    def read_calls(self, label: str) -> list[Call]:
        records = map(json.loads, self.log.read_text().split("\n")[:-1])
        return [Call(*times) for name, *times in records if name == label]

    def wait_for_calls(self, label: str, count: int, pause: Callable[[], None] = lambda: time.sleep(0.1)) -> list[Call]:
        deadline = time.monotonic() + TIMEOUT
        while len(calls := self.read_calls(label)) < count:
            if time.monotonic() > deadline:
                raise RuntimeError(f"Only {len(calls)} of {count} {label!r} events ran within {TIMEOUT:g} s")
            pause()
        return calls


def measure_recovery(app: Application, seconds: float) -> Figures:
    """The called service is down, while two events per second arrive. They keep arriving afterwards."""
    count = int(2 * seconds)
    back_at = time.monotonic() + seconds
    app.send_steadily("backlog", count, 0.5, fails_until=back_at)

    def send_new_event() -> None:
        time.sleep(0.5)
        app.send("new", [int(2 * time.monotonic()) % 300])

    calls = app.wait_for_calls("backlog", count, send_new_event)
    return {"recovery_seconds": calls[-1].started_at - back_at, "failed_calls": len(app.read_calls("failed"))}


def measure_slow_retries(app: Application, seconds: float) -> Figures:
    """The retries of 20 events each time out after 30 seconds."""
    app.send("slow", range(-20, 0), fails_until=time.monotonic() + TIMEOUT, retry_seconds=30)
    app.wait_for_calls("failed", 20)
    time.sleep(2.5)  # All first retries are due after two seconds.
    return _measure_healthy_events(app, seconds)


def measure_busy_key(app: Application, seconds: float) -> Figures:
    """One key gets a burst of 600 events, which take 100 ms each."""
    app.send("busy", ["busy"] * 600, seconds=0.1)
    app.wait_for_calls("busy", 1)
    return _measure_healthy_events(app, seconds)


def _measure_healthy_events(app: Application, seconds: float) -> Figures:
    count = int(5 * seconds)
    app.send_steadily("healthy", count, 0.2)
    waits = [call.started_at - call.sent_at for call in app.wait_for_calls("healthy", count)]
    return {"median_wait_seconds": median(waits), "longest_wait_seconds": max(waits)}


def measure_one_key(app: Application, seconds: float) -> Figures:
    """Handle backlogs of one key, until they have taken at least ``seconds`` together."""
    events = 0
    elapsed = 0.0
    while elapsed < seconds:
        count = max(10, int(30 * seconds))
        label = f"backlog {time.monotonic()}"
        app.send(label, ["one"] * count)
        calls = app.wait_for_calls(label, count)
        events += count - 1
        elapsed += calls[-1].started_at - calls[0].started_at

    return {"events_per_second": events / elapsed}


class Scenario(NamedTuple):
    """With ``delay_ms``, the worker connects through a proxy that makes each round trip this much longer."""

    measure: Callable[[Application, float], Figures]
    seconds: float
    delay_ms: float | None = None
    rounds: int = 1


SCENARIOS = {
    "recovery": Scenario(measure_recovery, 600),
    "slow-retries": Scenario(measure_slow_retries, 8),
    "busy-key": Scenario(measure_busy_key, 8),
    "one-key": Scenario(measure_one_key, 10, delay_ms=2, rounds=3),
}


@contextmanager
def start_application(scenario: Scenario, python: str) -> Iterator[Application]:
    with ExitStack() as stack:
        url = stack.enter_context(fresh_database("postgres"))
        writer = stack.enter_context(start_child("scenario", {"database": url}, python=python))
        if scenario.delay_ms is not None:
            url = stack.enter_context(delayed(url, scenario.delay_ms))

        log = stack.enter_context(NamedTemporaryFile(prefix="pillarbox-bench-")).name
        stack.enter_context(start_child("scenario", {"database": url, "log": log}, python=python))
        app = Application(writer, Path(log))
        app.send("warm-up", range(50))
        app.wait_for_calls("warm-up", 50)
        yield app


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "scenarios", help="measure a consumer's fairness and recovery"
    )
    parser.add_argument("scenario", choices=SCENARIOS)
    parser.add_argument("--seconds", type=float, help="the duration of the outage or of the measurement")
    parser.add_argument("--baseline", metavar="PYTHON", help="also measure the Pillarbox of this interpreter")
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> Summary:
    """Measure one scenario. With a baseline, the two versions take turns."""
    scenario = SCENARIOS[options.scenario]
    seconds = options.seconds or scenario.seconds
    pythons = {"Pillarbox": sys.executable} | ({"Baseline": options.baseline} if options.baseline else {})
    rounds: dict[str, list[float]] = {}
    with ExitStack() as stack:
        apps = [(name, stack.enter_context(start_application(scenario, python))) for name, python in pythons.items()]
        for name, app in apps * scenario.rounds:
            for figure, value in scenario.measure(app, seconds).items():
                rounds.setdefault(f"{name}: {figure}", []).append(round(value, 3))

    return {
        "bench": "scenarios",
        "scenario": options.scenario,
        "seconds": seconds,
        "delay_ms": scenario.delay_ms,
        "rounds": rounds,
        "machine": machine.facts(),
    }


def format_table(summary: Summary) -> str:
    return "\n".join(f"{name:36} {median(values):>9,.2f}" for name, values in summary["rounds"].items())

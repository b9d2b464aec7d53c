"""Measure how a relay affects the requests of a Flask (gunicorn) and a FastAPI (uvicorn) application on PostgreSQL.

The relay is embedded in the web worker. The controls have no relay, or a separate one. Under steady load, the relay
publishes only the requests' events. With a backlog, it also publishes old events as fast as it can.

Requests arrive at a fixed rate, with jitter. Latency counts from the scheduled time, so a stall counts against every
request that it has delayed. The first seconds are not measured, because a new relay is still warming up.
"""

from __future__ import annotations

import argparse
import http.client
import os
import random
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Any, NamedTuple

from sqlalchemy import Connection, NullPool, create_engine, text

import pillarbox
from bench import machine
from bench.bulk import BulkSpec, bulk
from bench.commands.latency import quantile
from bench.processes.child import CHECKOUT
from bench.servers import BROKERS, Broker, describe_servers, fresh_broker, fresh_database, log_progress
from bench.tables import Figure
from services.waiting import wait_until

SERVERS = {
    "Flask": "gunicorn --threads 8 --log-level error -b fd://{} bench.processes.web_application:create_flask()",
    "FastAPI": "uvicorn --log-level error --fd {} --factory bench.processes.web_application:create_fastapi",
}
VARIANTS = ("steady none", "steady separate", "steady embedded", "backlog separate", "backlog embedded")

_SELECT_EVENT_LATENCY = text(
    "SELECT 1000 * percentile_cont(0.5) WITHIN GROUP (ORDER BY extract(epoch FROM sent_at - recorded_at))"
    " FROM pillarbox_receipt JOIN pillarbox_event USING (id)"
)


class Round(NamedTuple):
    request_milliseconds: list[float]
    events_per_second: float
    event_milliseconds: float  # The median time from `add` to the receipt. 0 with a backlog, or without a relay.


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser(
        "web", help="measure a relay's effect on an application's requests", description=__doc__
    )
    parser.add_argument("--broker", choices=("database", *BROKERS[:-1]), default="database")
    parser.add_argument("--frameworks", nargs="+", choices=SERVERS, default=list(SERVERS))
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=VARIANTS)
    parser.add_argument("--events", type=int, default=1_200_000, help="the size of the backlog")
    parser.add_argument("--requests", type=float, default=40, help="requests per second")
    parser.add_argument("--seconds", type=float, default=20, help="the duration of each measurement")
    parser.add_argument("--warm-up", type=float, default=4, help="the seconds of requests before each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Return the latency percentiles of all rounds together, and the relay's median rate, for each variant."""
    with fresh_database("postgres") as url, ExitStack() as stack:
        broker = Broker("database", "bench", None)
        if options.broker != "database":
            broker = stack.enter_context(fresh_broker(options.broker))

        pillarbox.install(url)
        connection = stack.enter_context(create_engine(url, poolclass=NullPool).connect())
        bulk(url, BulkSpec(0, options.events, broker.destination))
        connection.execution_options(isolation_level="AUTOCOMMIT")
        connection.execute(text("CREATE TABLE backlog AS SELECT * FROM pillarbox_ready"))
        connection.execute(text("VACUUM pillarbox_event"))
        variables = {"PILLARBOX_DATABASE": url, "PILLARBOX_BROKER": broker.url, "BENCH_DESTINATION": broker.destination}
        benchmark = Benchmark(options, connection, variables)
        results = {framework: benchmark.measure_framework(framework) for framework in options.frameworks}

    return {
        "bench": "web",
        **describe_servers("postgres", options.broker),
        "requests_per_second": options.requests,
        "seconds": options.seconds,
        "warm_up": options.warm_up,
        "rounds": options.rounds,
        "results": results,
        "machine": machine.facts(),
    }


@dataclass
class Benchmark:
    options: argparse.Namespace
    connection: Connection
    variables: dict[str, str]

    def measure_framework(self, framework: str) -> dict[str, dict[str, Any]]:
        rounds: dict[str, list[Round]] = {variant: [] for variant in self.options.variants}
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            self._running(SERVERS[framework].format(listener.fileno()), listener.fileno()),
        ):
            port = listener.getsockname()[1]
            send_requests(port, rate=200, seconds=0.3, seed=0)  # Wait for the server, and fill its connection pool.
            for number in range(self.options.rounds):
                for variant in reversed(rounds) if number % 2 else rounds:
                    rounds[variant].append(self._measure_variant(port, variant, seed=number))
                    log_progress(f"{framework}, {variant}: {summarize(rounds[variant][-1:])}")

        return {
            variant: {**summarize(results), "rounds": [summarize([result]) for result in results]}
            for variant, results in rounds.items()
        }

    def _measure_variant(self, port: int, variant: str, seed: int) -> Round:
        load, relay = variant.split()
        self.connection.execute(text("TRUNCATE pillarbox_ready, pillarbox_receipt, pillarbox_broker_message"))
        if load == "backlog":
            self.connection.execute(text("INSERT INTO pillarbox_ready SELECT * FROM backlog"))
            self.connection.execute(text("UPDATE pillarbox_partition SET low_watermark = 0"))

        with ExitStack() as stack:
            if relay == "separate":
                stack.enter_context(self._running("pillarbox relay"))
            elif relay == "embedded":
                post(port, "/relay/start")
                stack.callback(post, port, "/relay/stop")

            post(port, "/orders")
            wait_until(lambda: relay == "none" or self._count_published(), 60)
            send_requests(port, self.options.requests, self.options.warm_up, seed)
            before = self._count_published()
            started_at = time.monotonic()
            latencies = send_requests(port, self.options.requests, self.options.seconds, seed)
            seconds = time.monotonic() - started_at
            published = self._count_published()

        if load == "backlog" and published >= self.options.events:
            raise RuntimeError("the backlog did not last for the whole measurement; increase --events")

        event_latency = self.connection.scalar(_SELECT_EVENT_LATENCY) if load == "steady" else None
        return Round(latencies, (published - before) / seconds, event_latency or 0.0)

    def _count_published(self) -> int:
        return int(self.connection.scalar(text("SELECT count(*) FROM pillarbox_receipt")))

    @contextmanager
    def _running(self, module_and_arguments: str, *descriptors: int) -> Iterator[None]:
        command = [sys.executable, "-m", *module_and_arguments.split()]
        with subprocess.Popen(
            command, env=os.environ | self.variables, cwd=CHECKOUT, pass_fds=descriptors, stdout=sys.__stderr__
        ) as process:
            try:
                yield
            finally:
                process.terminate()


def post(port: int, path: str) -> None:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as client:
        client.request("POST", path)
        response = client.getresponse()
        body = response.read()
        if response.status != 200:
            raise RuntimeError(f"{path} returned status {response.status}: {body!r}")


def send_requests(port: int, rate: float, seconds: float, seed: int) -> list[float]:
    """Place ``rate`` orders per second, and return their latencies in milliseconds."""

    def place_order(due_at: float) -> float:
        post(port, "/orders")
        return (time.monotonic() - due_at) * 1000

    rng = random.Random(seed)
    now = time.monotonic()
    futures = []
    with ThreadPoolExecutor(32) as clients:
        for due_at in [now + (number + rng.random()) / rate for number in range(round(rate * seconds))]:
            time.sleep(max(0.0, due_at - time.monotonic()))
            futures.append(clients.submit(place_order, due_at))

    return [future.result() for future in futures]


def summarize(rounds: list[Round]) -> dict[str, float]:
    latencies = sorted(latency for result in rounds for latency in result.request_milliseconds)
    return {
        "p50": quantile(latencies, 0.5),
        "p99": quantile(latencies, 0.99),
        "events_per_second": round(median(result.events_per_second for result in rounds)),
        "event_milliseconds": round(median(result.event_milliseconds for result in rounds), 2),
    }


def read_figure(variant: dict[str, Any], metric: str) -> Figure:
    return Figure(variant[metric], [figures[metric] for figures in variant.get("rounds", ())])


def format_table(summary: dict[str, Any]) -> str:
    lines = [f"{'':25} {'p50 ms':>9} {'p99 ms':>9} {'events/s':>9} {'event ms':>9}"]
    for framework, variants in summary["results"].items():
        for variant, figures in variants.items():
            values = [value for name, value in figures.items() if name != "rounds"]
            lines.append(f"{framework:8} {variant:16} " + " ".join(f"{value:>9,.1f}" for value in values))
    return "\n".join(lines)

"""Compare the polling relay, the raw loop and Debezium on a backlog and then at a steady rate.

Rates exclude startup time. On Kafka they come from the brokers' record timestamps. On RabbitMQ they are measured from
the first confirmation to the last.

In the "no outbox" baseline, each writer publishes directly after its commit. It shows the broker's part of the latency.
"""

from __future__ import annotations

import argparse
import time
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

from bench import cpu, machine
from bench.bulk import BulkSpec, bulk
from bench.commands.latency import latency_percentiles
from bench.processes.child import Child, start_child
from bench.senders import DEBEZIUM, WARM_UP_EVENTS, Sender, child_sender, debezium, wait_for_count
from bench.servers import (
    TOPIC_PARTITIONS,
    Broker,
    describe_servers,
    fresh_broker,
    fresh_database,
    install_tables,
    log_progress,
)
from bench.tables import Figure
from bench.topic_rate import current_end_offsets, read_topic_stats
from services import access
from services.connect import VERSIONS
from services.own_connect import kafka_connect

SIDES: Final = {
    "polling": "polling relay",
    "raw": "raw polling loop",
    "tuned": "Debezium, tuned",
    "batching": "Debezium, batching",
    "untuned": "Debezium, untuned",
    "direct": "no outbox",
}
COLUMNS: Final = ("events_per_second", "p50_ms", "p99_ms", "sender_cpu_us", "database_cpu_us", "broker_cpu_us")
WRITERS: Final = 16  # Enough to sustain the rate when a commit takes 10 ms.
WARM_UP: Final = 2.0  # Seconds of writing that are excluded from the results.
MIN_RATE_SHARE: Final = 0.95  # Writers that fall further behind show that the machine is overloaded.
JVM_WARM_UP_BACKLOGS: Final = 3  # Debezium becomes faster while the JVM compiles it.

Figures = dict[str, float]


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("sources", help="compare the relay, raw loop and Debezium")
    parser.add_argument("--database", choices=access.DATABASES, default="postgres")
    parser.add_argument("--broker", choices=access.BROKERS, default="kafka")
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=[*SIDES], help="Debezium requires Kafka")
    parser.add_argument("--events", type=int, default=200_000, help="backlog size (a quarter for untuned Debezium)")
    parser.add_argument("--per-transaction", type=int, default=1_000, help="backlog events per transaction")
    parser.add_argument("--rate", type=int, default=200, help="events per second in the steady phase")
    parser.add_argument("--seconds", type=float, default=10, help="duration of the steady phase; 0 omits it")
    parser.add_argument("--partitions", type=int, default=TOPIC_PARTITIONS, help="partitions of the Kafka topic")
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Measure all sides, starting each round with a different one. Debezium runs first to warm up the JVM."""
    sides = [side for side in options.sides if options.broker == "kafka" or side not in (*DEBEZIUM, "direct")]
    sides = [side for side in sides if options.seconds or side != "direct"]
    rounds: dict[str, list[Figures]] = {side: [] for side in sides}
    server_details = describe_servers(options.database, options.broker)
    with ExitStack() as stack:
        broker = stack.enter_context(fresh_broker(options.broker, options.partitions, options.replicas))
        runner = SideRunner(options, broker)
        if rounds.keys() & DEBEZIUM:
            runner = SideRunner(options, broker, stack.enter_context(kafka_connect(broker.url)))
            server_details["versions"] |= VERSIONS
            sizes = {"events": options.events * JVM_WARM_UP_BACKLOGS, "seconds": 0}
            warm_up = SideRunner(argparse.Namespace(**vars(options) | sizes), broker, runner.connect)
            for side in (side for side in DEBEZIUM if side in sides):
                log_progress(f"warm-up, {side}: {warm_up.measure(side)}")

        for number in range(options.rounds):
            for side in (sides * 2)[number % len(sides) :][: len(sides)]:
                rounds[side].append(runner.measure(side))
                log_progress(f"{time.strftime('%X')} round {number + 1}, {side}: {rounds[side][-1]}")

    parameters = {
        name: getattr(options, name)
        for name in ("events", "rate", "seconds", "rounds", "partitions", "replicas", "per_transaction")
    }
    return {"bench": "sources", **server_details, **parameters, **summarize(rounds), "machine": machine.facts()}


@dataclass(frozen=True, slots=True)
class SideRunner:
    """Measures one side at a time. All sides share the destination, and each gets a new database."""

    options: argparse.Namespace
    broker: Broker
    connect: str = ""

    def measure(self, side: str) -> Figures:
        """Measure one side. Raise RuntimeError unless every backlog event arrives exactly once."""
        options = self.options
        broker = self.broker
        with fresh_database(options.database) as url, ExitStack() as stack:
            install_tables(url)
            pace = {"rate": options.rate, "seconds": options.seconds + WARM_UP}
            pace |= {"direct": side == "direct", "writers": WRITERS}
            writers = Child("writers", broker.child_config(url) | pace) if options.seconds else None
            if writers is not None:
                stack.callback(writers.kill)
                if side == "direct":
                    writers.receive(60)
                    return self._measure_latency(writers, url)

            if side in DEBEZIUM:
                sender = stack.enter_context(debezium(self.connect, url, broker, side=side))
            else:
                sender = stack.enter_context(child_sender(side, url, broker))

            backlog = {"in_binary_log": side in DEBEZIUM, "chunk": options.per_transaction, "after": WARM_UP_EVENTS}
            events = options.events // 4 if side == "untuned" else options.events
            bulk(url, BulkSpec(0, events, broker.destination, **backlog))
            if writers is None:
                return self._drain(sender, url, events)

            writers.receive(60)
            return self._drain(sender, url, events) | self._measure_latency(writers, url)

    def _drain(self, sender: Sender, url: str, events: int) -> Figures:
        broker = self.broker
        assert broker.arrived is not None
        at_topic = self.options.broker == "kafka"
        initial_count = broker.arrived()
        beginning = current_end_offsets(broker) if at_topic else []
        workers = {"sender": sender.pids, "database": cpu.server_pids(url), "broker": cpu.server_pids(broker.url)}
        before = {name: cpu.cpu_seconds(pids) for name, pids in workers.items() if pids}
        sender.start()
        wait_for_count(broker.arrived, initial_count + events)
        time.sleep(0.2)  # Wait for the last settlement.
        spent = {name: cpu.cpu_seconds(workers[name]) - seconds for name, seconds in before.items()}
        if at_topic:
            result = read_topic_stats(broker, beginning)
            rate = result.rate
            counts = {result.records, result.events}
        else:
            assert sender.confirmed_rate is not None
            rate = sender.confirmed_rate()
            counts = {broker.arrived() - initial_count}
        if counts != {events}:
            raise RuntimeError(f"expected {events} messages, but counted {counts}")

        costs = {f"{name}_cpu_us": round(seconds / events * 1e6, 1) for name, seconds in spent.items()}
        return {"events_per_second": round(rate), **costs}

    def _measure_latency(self, writers: Child, url: str) -> Figures:
        with start_child("consumer", self.broker.child_config(url)) as consumer:
            commits = sorted(writers.request("go", self.options.seconds + 120), key=lambda commit: commit[1])
            wait_for_count(lambda: consumer.request("state"), len(commits))
            measured = commits[int(WARM_UP * self.options.rate) :]
            result = latency_percentiles(measured, consumer.end())

        written = round(len(measured) / (measured[-1][1] - measured[0][1]) * 1e9)
        if written < MIN_RATE_SHARE * self.options.rate:
            raise RuntimeError(f"the writers reached only {written} of {self.options.rate} events/s; lower --rate")

        return {"p50_ms": result["p50"], "p99_ms": result["p99"], "written_per_second": written}


def summarize(rounds: dict[str, list[Figures]]) -> dict[str, Any]:
    """Return each side's medians. ``ratio`` is the relay's value divided by each other side's."""
    medians = {}
    for side, results in rounds.items():
        medians[side] = {name: median(result[name] for result in results) for name in results[0]}

    ratio = {}
    for side, other in medians.items():
        if side != "polling" and "polling" in medians:
            measured = [name for name in COLUMNS[:3] if name in other]
            ratio[side] = {name: round(medians["polling"][name] / other[name], 3) for name in measured}

    return {"median": medians, "ratio": ratio, "every_round": rounds}


def cells(result: Figures) -> list[str]:
    """Format the values in column order, with a dash for those that were not measured."""
    return [f"{result[name]:,.{min(index, 1)}f}" if name in result else "-" for index, name in enumerate(COLUMNS)]


def read_figure(summary: dict[str, Any], side: str, metric: str) -> Figure:
    return Figure.median_of([figures[metric] for figures in summary["every_round"][side] if metric in figures])


def format_table(summary: dict[str, Any]) -> str:
    rows = [["", *COLUMNS], *([SIDES[side], *cells(result)] for side, result in summary["median"].items())]
    return "\n".join("".join(f"{cell:>19}" for cell in row) for row in rows)

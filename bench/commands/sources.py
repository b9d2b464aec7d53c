"""Compare the polling relay, the raw loop and Debezium on a backlog and at a steady rate.

Rates exclude startup time. On Kafka they come from the brokers' record timestamps. On RabbitMQ they are measured from
the first confirmation to the last.

The latency rounds come after all backlog rounds and a pause, so that no server is still cleaning up after a backlog.
Two relays are measured only on the backlog.

In the "no outbox" baseline, each writer publishes directly after its commit. It shows the broker's part of the latency.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Final

from bench import cpu, machine
from bench.bulk import BulkSpec, bulk
from bench.commands.latency import latency_percentiles
from bench.processes.child import Child, start_child
from bench.senders import (
    DEBEZIUM,
    WARM_UP_EVENTS,
    Sender,
    child_sender,
    debezium,
    running_debezium,
    two_relays,
    wait_for_count,
)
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
    "two": "two polling relays",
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
PAUSE: Final = 10.0  # Seconds between the last backlog and the first latency round.
JVM_WARM_UP_BACKLOGS: Final = 3  # Debezium becomes faster while the JVM compiles it.

Figures = dict[str, float]


def add_parser(commands: Any) -> None:
    parser: argparse.ArgumentParser = commands.add_parser("sources", help="compare the relay, raw loop and Debezium")
    parser.add_argument("--database", choices=access.DATABASES, default="postgres")
    parser.add_argument("--broker", choices=access.BROKERS, default="kafka")
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=[*SIDES], help="some sides require Kafka")
    parser.add_argument("--events", type=int, default=200_000, help="backlog size (a quarter for untuned Debezium)")
    parser.add_argument("--per-transaction", type=int, default=1_000, help="backlog events per transaction")
    parser.add_argument("--rate", type=int, default=200, help="events per second in the steady phase")
    parser.add_argument("--seconds", type=float, default=10, help="duration of the steady phase; 0 omits it")
    parser.add_argument("--partitions", type=int, default=TOPIC_PARTITIONS, help="partitions of the Kafka topic")
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    parser.set_defaults(run=run, table=format_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Measure all backlogs, and then all latencies. Debezium runs first to warm up the JVM."""
    sides = [side for side in options.sides if options.broker == "kafka" or side not in (*DEBEZIUM, "two", "direct")]
    server_details = describe_servers(options.database, options.broker)
    with ExitStack() as stack:
        broker = stack.enter_context(fresh_broker(options.broker, options.partitions, options.replicas))
        runner = SideRunner(options, broker)
        if DEBEZIUM.keys() & sides:
            runner = SideRunner(options, broker, stack.enter_context(kafka_connect(broker.url)))
            server_details["versions"] |= VERSIONS
            sizes = {"events": options.events * JVM_WARM_UP_BACKLOGS}
            warm_up = SideRunner(argparse.Namespace(**vars(options) | sizes), broker, runner.connect)
            for side in (side for side in DEBEZIUM if side in sides):
                log_progress(f"warm-up, {side}: {warm_up.measure_backlog(side)}")

        rounds = take_turns(runner.measure_backlog, [side for side in sides if side != "direct"], options.rounds)
        if options.seconds:
            time.sleep(PAUSE)
            latencies = take_turns(runner.measure_latency, [side for side in sides if side != "two"], options.rounds)
            for side, results in latencies.items():
                backlogs = rounds.get(side, [{}] * options.rounds)
                rounds[side] = [backlog | latency for backlog, latency in zip(backlogs, results, strict=True)]

    parameters = {
        name: getattr(options, name)
        for name in ("events", "rate", "seconds", "rounds", "partitions", "replicas", "per_transaction")
    }
    return {"bench": "sources", **server_details, **parameters, **summarize(rounds), "machine": machine.facts()}


def take_turns(measure: Callable[[str], Figures], sides: list[str], rounds: int) -> dict[str, list[Figures]]:
    """Return each side's figures of every round. Each round starts with a different side."""
    results: dict[str, list[Figures]] = {side: [] for side in sides}
    for number in range(1, rounds + 1):
        for side in sides:
            results[side].append(measure(side))
            log_progress(f"{time.strftime('%X')} round {number}, {side}: {results[side][-1]}")

        sides = sides[1:] + sides[:1]

    return results


@dataclass(frozen=True, slots=True)
class SideRunner:
    """Measures one side at a time. All sides share the destination, and each gets a new database."""

    options: argparse.Namespace
    broker: Broker
    connect: str = ""

    def measure_backlog(self, side: str, afterwards: Callable[[str], Figures] | None = None) -> Figures:
        """Measure the rate on a backlog. Raise RuntimeError unless every event arrives exactly once.

        ``afterwards`` gets the database's URL while the sender still runs, and returns further figures.
        """
        options = self.options
        events = options.events // 4 if side == "untuned" else options.events
        backlog = BulkSpec(0, events, self.broker.destination, chunk=options.per_transaction, after=WARM_UP_EVENTS)
        with fresh_database(options.database) as url, ExitStack() as stack:
            install_tables(url)
            if side == "two":
                bulk(url, replace(backlog, ready=False))
                sender = stack.enter_context(two_relays(url, self.broker))
            else:
                sender = stack.enter_context(self._prepare_sender(side, url))
                bulk(url, replace(backlog, in_binary_log=side in DEBEZIUM))

            figures = self._drain(sender, url, events)
            return figures | afterwards(url) if afterwards else figures

    def measure_latency(self, side: str) -> Figures:
        """Measure the latency at a steady rate, with a sender and a database that have had no backlog."""
        options = self.options
        pace = {"rate": options.rate, "seconds": options.seconds + WARM_UP}
        pace |= {"direct": side == "direct", "writers": WRITERS}
        with fresh_database(options.database) as url, ExitStack() as stack:
            install_tables(url)
            writers = Child("writers", self.broker.child_config(url) | pace)
            stack.callback(writers.kill)
            if side in DEBEZIUM:
                stack.enter_context(running_debezium(self.connect, url, self.broker, side=side))
            elif side != "direct":
                stack.enter_context(child_sender(side, url, self.broker)).start()

            writers.receive(60)
            return self._time_events(writers, url)

    def _prepare_sender(self, side: str, url: str) -> AbstractContextManager[Sender]:
        if side in DEBEZIUM:
            return debezium(self.connect, url, self.broker, side=side)
        return child_sender(side, url, self.broker)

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

    def _time_events(self, writers: Child, url: str) -> Figures:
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

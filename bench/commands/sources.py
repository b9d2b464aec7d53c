"""The log reader, the polling relay, a raw loop and Debezium take turns: each drains a backlog, then follows writers.

Rates leave out what each takes to start. On Kafka they are taken at the topic, by the brokers' clocks; on RabbitMQ from
the first confirmation to the last.

"No outbox" is the broker's share of the latency: each writer sends behind its commit.
"""

from __future__ import annotations

import argparse
import time
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

from bench import cpu, machine
from bench.bulk import Bulk, bulk
from bench.commands.latency import spread
from bench.processes.child import Child, started
from bench.senders import DEBEZIUM, WARM_UP_EVENTS, Sender, debezium, own_process, wait_for_count
from bench.servers import TOPIC_PARTITIONS, Broker, fresh_broker, fresh_database, installed, servers_of, tell
from bench.topic_rate import ends_now, passage
from services.connect import VERSIONS
from tests import servers
from tests.kafka_connect import kafka_connect

SIDES: Final = {
    "log": "log reader",
    "polling": "polling relay",
    "raw": "raw polling loop",
    "tuned": "Debezium, tuned",
    "batching": "Debezium, batching",
    "untuned": "Debezium, untuned",
    "direct": "no outbox",
}
POLLERS: Final = ("polling", "raw")
COLUMNS: Final = ("events_per_second", "p50_ms", "p99_ms", "sender_cpu_us", "database_cpu_us", "broker_cpu_us")
WRITERS: Final = 16  # enough to keep the rate where a commit takes 10 ms
WARM_UP: Final = 0.5  # seconds of writing that do not count

Figures = dict[str, float]


def add_parser(commands: Any) -> None:
    """``python -m bench sources``."""
    parser: argparse.ArgumentParser = commands.add_parser("sources", help="log reader, polling, raw loop and Debezium")
    parser.add_argument("--database", choices=servers.DATABASES, default="postgres")
    parser.add_argument("--broker", choices=servers.BROKERS, default="kafka")
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=[*SIDES], help="Debezium only with Kafka")
    parser.add_argument("--events", type=int, default=200_000, help="of the backlog; untuned Debezium gets a quarter")
    parser.add_argument("--per-transaction", type=int, default=1_000, help="events, in the backlog")
    parser.add_argument("--rate", type=int, default=1_000, help="events per second behind it")
    parser.add_argument("--seconds", type=float, default=3, help="for so long")
    parser.add_argument("--partitions", type=int, default=TOPIC_PARTITIONS, help="of the Kafka topic")
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    parser.set_defaults(run=run, table=as_table)


def run(options: argparse.Namespace) -> dict[str, Any]:
    """Each round begins with another side. Debezium has one turn before them, since a cold JVM is slow."""
    sides = [side for side in options.sides if options.broker == "kafka" or side not in (*DEBEZIUM, "direct")]
    rounds: dict[str, list[Figures]] = {side: [] for side in sides}
    where = servers_of(options.database, options.broker)
    with ExitStack() as stack:
        broker = stack.enter_context(fresh_broker(options.broker, options.partitions, options.replicas))
        turns = Turns(options, broker)
        if rounds.keys() & DEBEZIUM:
            turns = Turns(options, broker, stack.enter_context(kafka_connect(broker.url)))
            where["versions"] |= VERSIONS
            turns.take("tuned")
        for number in range(options.rounds):
            for side in (sides * 2)[number % len(sides) :][: len(sides)]:
                rounds[side].append(turns.take(side))
                tell(f"{time.strftime('%X')} round {number + 1}, {side}: {rounds[side][-1]}")
    asked = {
        name: getattr(options, name)
        for name in ("events", "rate", "seconds", "rounds", "partitions", "replicas", "per_transaction")
    }
    return {"bench": "sources", **where, **asked, **summarise(rounds), "machine": machine.facts()}


@dataclass(frozen=True, slots=True)
class Turns:
    """All go to one destination; each has a database of its own."""

    options: argparse.Namespace
    broker: Broker
    connect: str = ""

    def take(self, side: str) -> Figures:
        """RuntimeError unless every event of the backlog arrives exactly once."""
        options, broker, alone = self.options, self.broker, side not in POLLERS
        with fresh_database(options.database) as url, ExitStack() as stack:
            installed(url, "log" if side == "log" else "polling")
            pace = {"rate": options.rate, "seconds": options.seconds + WARM_UP, "alone": alone}
            pace |= {"direct": side == "direct", "writers": WRITERS}
            writers = Child("writers", broker.told(url) | pace)
            stack.callback(writers.kill)
            if side == "direct":
                writers.hear(60)
                return self._follow(writers, url)
            if side in DEBEZIUM:
                sender = stack.enter_context(debezium(self.connect, url, broker, side=side))
            else:
                sender = stack.enter_context(own_process(side, url, broker))
            how = {"alone": alone, "chunk": options.per_transaction, "after": WARM_UP_EVENTS}
            events = options.events // 4 if side == "untuned" else options.events
            bulk(url, Bulk(0, events, broker.destination, **how))
            writers.hear(60)
            return self._drain(sender, url, events) | self._follow(writers, url)

    def _drain(self, sender: Sender, url: str, events: int) -> Figures:
        broker = self.broker
        assert broker.arrived is not None
        at_topic = self.options.broker == "kafka"
        there, beginning = broker.arrived(), ends_now(broker) if at_topic else []
        workers = {"sender": sender.pids, "database": cpu.servers_at(url), "broker": cpu.servers_at(broker.url)}
        before = {name: cpu.seconds_of(pids) for name, pids in workers.items() if pids}
        sender.start()
        wait_for_count(broker.arrived, there + events)
        time.sleep(0.2)  # for the last settlement
        spent = {name: cpu.seconds_of(workers[name]) - seconds for name, seconds in before.items()}
        if at_topic:
            found = passage(broker, beginning)
            rate, counts = found.rate, {found.records, found.events}
        else:
            assert sender.confirmed_rate is not None
            rate, counts = sender.confirmed_rate(), {broker.arrived() - there}
        if counts != {events}:
            raise RuntimeError(f"{events} events became {counts} messages")
        costs = {f"{name}_cpu_us": round(seconds / events * 1e6, 1) for name, seconds in spent.items()}
        return {"events_per_second": round(rate), **costs}

    def _follow(self, writers: Child, url: str) -> Figures:
        with started("consumer", self.broker.told(url)) as consumer:
            commits = sorted(writers.ask("go", self.options.seconds + 120), key=lambda one: one[1])
            wait_for_count(lambda: consumer.ask("state"), len(commits))
            counted = commits[int(WARM_UP * self.options.rate) :]
            found = spread(counted, consumer.end())
        written = round(len(counted) / (counted[-1][1] - counted[0][1]) * 1e9)
        return {"p50_ms": found["p50"], "p99_ms": found["p99"], "written_per_second": written}


def summarise(rounds: dict[str, list[Figures]]) -> dict[str, Any]:
    """Medians by side; ``ratio`` is the log reader's over each other side's."""
    middle = {side: {name: median(one[name] for one in all_) for name in all_[0]} for side, all_ in rounds.items()}
    ratio = {
        side: {name: round(middle["log"][name] / theirs[name], 3) for name in COLUMNS[:3] if name in theirs}
        for side, theirs in middle.items()
        if side != "log" and "log" in middle
    }
    return {"median": middle, "ratio": ratio, "every_round": rounds}


def cells(found: Figures) -> list[str]:
    """In the order of the columns; what was not measured is a dash."""
    return [f"{found[name]:,.{min(place, 1)}f}" if name in found else "-" for place, name in enumerate(COLUMNS)]


def as_table(summary: dict[str, Any]) -> str:
    """For people."""
    rows = [["", *COLUMNS], *([SIDES[side], *cells(found)] for side, found in summary["median"].items())]
    return "\n".join("".join(f"{cell:>19}" for cell in row) for row in rows)

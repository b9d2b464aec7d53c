"""The named benchmark runs that the documentation shows, with their arguments and performance targets."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from bench.handlers.cases import ASYNC, CASES, CELERY, MANY_WAITING, NONE_WAITING, PGQUEUER, PROCRASTINATE, SYNC

Summary = dict[str, Any]


class Target(NamedTuple):
    """A performance target: ``measured(summary)`` must be at least, or at most, ``limit``."""

    metric: str
    measured: Callable[[Summary], float]
    limit: float
    at_least: bool = True
    counted: bool = False  # The metric is a count, not a timing, so machine load does not affect it.

    def is_met(self, summary: Summary) -> bool:
        """Return whether the result meets the target."""
        value = self.measured(summary)
        return value >= self.limit if self.at_least else value <= self.limit


class Run(NamedTuple):
    """A named benchmark run. A ``long`` run takes minutes or needs gigabytes of disk space."""

    name: str
    arguments: str
    targets: Sequence[Target] = ()
    long: bool = False


def value_at(*path: str) -> Callable[[Summary], float]:
    """Return a function that reads the number at this key path from a summary."""

    def measured(summary: Summary) -> float:
        value: Any = summary
        for key in path:
            value = value[key]
        return float(value)

    return measured


def min_ratio(minimum: float) -> Target:
    """Return a minimum for the product's rate divided by the raw loop's."""
    return Target("rate, product : raw", value_at("ratio"), minimum)


def min_unordered_ratio(minimum: float) -> Target:
    """Return a minimum for the unordered rate of one key divided by its ordered rate."""
    return Target("rate of one key, unordered : in order", value_at("unordered_ratio"), minimum)


def max_time(metric: str, limit: float, *path: str) -> Target:
    """Return a maximum for a duration or a ratio of durations."""
    return Target(metric, value_at(*path), limit, at_least=False)


def max_count(metric: str, limit: float, *path: str) -> Target:
    """Return a maximum for a count or a size."""
    return Target(metric, value_at(*path), limit, at_least=False, counted=True)


def _latency(database: str, broker: str, rate: int, poll: str, targets: Sequence[Target]) -> Run:
    arguments = f"latency --database {database} --broker {broker} --rate {rate} --poll {poll}"
    return Run(f"latency-{database}-{broker}-{rate}", arguments, targets)


def _cdc_backlog(database: str, minimum: float) -> Run:
    ratio = value_at("ratio", "batching", "events_per_second")
    target = Target("rate, log reader : Debezium with large batches", ratio, minimum)
    arguments = f"sources --database {database} --sides log batching --seconds 0"
    return Run(f"cdc-backlog-{database}", arguments, (target,), long=True)


def _throughput(broker: str, arguments: str = "", *, consumer: bool = True) -> Run:
    parts = ("relay", "consumer") if consumer else ("relay",)
    targets = [Target(f"rate of the {part}, product : raw", value_at(part, "ratio"), 0.7) for part in parts]
    return Run(f"throughput-{broker}", f"throughput {broker} {arguments}".strip(), targets)


BROKER_RUNS: tuple[Run, ...] = (
    # One line for each broker that has its own module in bench/raw.
    _throughput("database", "--events 20000"),
    _throughput("redis", "--events 20000"),
    _throughput("sqs", "--events 3000 --consumed 400"),
    _throughput("webhooks", "--events 6000", consumer=False),
)

WORK = (
    max_count("commits per event", 0.02, "product", "database_work_per_event", "commits"),
    max_count("narrow rows written per event", 2.05, "product", "database_work_per_event", "rows_written"),
)
P50 = max_time("p50 to the broker, product : raw", 1.3, "ratio", "broker", "p50")
CONSUMER = (
    max_time("p50 to the consumer, product : raw", 1.3, "ratio", "consumer", "p50"),
    max_time("p99 to the consumer, product : raw", 1.3, "ratio", "consumer", "p99"),
)
ADD = (max_time("time of a transaction, add : raw", 1.3, "ratio"),)
WRITE = (max_time("time of a transaction, with : without", 1.2, "ratio"),)
BESIDE = (
    max_time("an application's p99, relay standalone : control", 1.1, "ratio", "standalone", "p99"),
    max_time("an application's p99, relay embedded : control", 1.5, "ratio", "embedded", "p99"),
)
HISTORY = (
    max_time("time of a read, with : without history", 1.2, "ratio", "take"),
    max_count("rows examined per event", 2.1, "with", "database_work_per_event", "rows_examined"),
)
RELAYS = (
    Target("rate, 4 relays : 1", value_at("ratio", "4"), 0.8),
    max_count("rows examined per event, 4 relays", 1.1, "rows_examined_per_event", "4"),
)
MEMORY = (max_count("resident memory, MiB", 150, "rss_mib", "peak"),)
IDLE = (
    Target(
        "share of a core, relay and server",
        lambda summary: summary["processor_share"] + summary["server_processor_share"],
        0.02,
        at_least=False,
    ),
)
WAKE_COST = (Target("commits per second, with : without waking", value_at("ratio"), 0.95),)
WRITERS = "--broker null --writers 24 --seconds 3 --rounds 5"
PARKED = (
    Target("rate of parking : normal", value_at("ratio", "park"), 0.5),
    Target("rate after the replay : normal", value_at("ratio", "drain"), 0.5),
    max_count("resident memory, MiB", 150, "peak_rss_mib"),
)
SOURCES = (
    Target("rate, log reader : tuned Debezium", value_at("ratio", "tuned", "events_per_second"), 1.5),
    Target("rate, log reader : polling relay", value_at("ratio", "polling", "events_per_second"), 1.5),
)
ONE_REPLICA = "--partitions 1 --replicas 1 --sides log tuned direct --events 30000"
FIVE_ROUNDS = "--rounds 5 --transactions 100 --delay 1"
MILLION = "--broker kafka --source log --pending 1000000 --seconds 600"
CONSUME = tuple(
    Target(f"rate on {broker}, product : raw", value_at("brokers", broker, "ratio"), 0.7)
    for broker in ("kafka", "rabbitmq", "nats")
)
OUTAGE = (
    max_time("seconds until the full rate", 5, "full_rate_after_seconds"),
    max_count("dead letters", 0, "dead"),
    max_count("events with failed attempts", 0, "with_failed_attempts"),
)
TAKEOVER = (
    max_time("seconds after kill -9", 3, "slowest_median_seconds", "kill"),
    max_time("seconds after kill -9 and a restart", 3, "slowest_median_seconds", "restart"),
    max_time("seconds after a freeze", 20, "slowest_median_seconds", "freeze"),
)

PEERS = (
    max_time("p50 of one event every 3 s, product : best peer", 2.5, "sparse", "ratio", "p50_ms"),
    max_time("p50 of one event every 3 s, MySQL : PostgreSQL", 1.5, "sparse", "mysql_ratio"),
    max_time("p50 at 200 events/s, product : best peer", 2.5, "steady", "ratio", "p50_ms"),
    max_time("p99 at 200 events/s, product : best peer", 4, "steady", "ratio", "p99_ms"),
    Target("rate of a backlog, product : best tuned peer", value_at("backlog", "ratio", "events_per_second"), 2),
)


def _handlers(case: str, *ratios: tuple[str, str, float]) -> Run:
    """Return the run of a case. Each ratio is (contender, the contender to compare it with, limit)."""

    def target(name: str, other: str, limit: float) -> Target:
        def measured(summary: Summary) -> float:
            return float(round(summary["median"][name] / summary["median"][other], 2))

        return Target(f"{name} : {other}", measured, limit, at_least=not CASES[case].is_latency)

    return Run(f"handlers-{case}", f"handlers {case}", [target(*ratio) for ratio in ratios])


def _against_pgqueuer(case: str, limit: float) -> Run:
    return _handlers(case, (SYNC.name, PGQUEUER.name, limit), (ASYNC.name, PGQUEUER.name, limit))


HANDLER_RUNS = (
    _against_pgqueuer("latency", 3),
    _against_pgqueuer("empty", 1),
    _handlers(
        "wait", (ASYNC.name, PGQUEUER.name, 0.7), (SYNC.name, CELERY.name, 2), (SYNC.name, PROCRASTINATE.name, 2)
    ),
    _against_pgqueuer("session", 1.4),
    _handlers("connection"),
    _handlers("wait-session"),
    _handlers("retries-session", (MANY_WAITING, NONE_WAITING, 0.9)),
    _handlers("retries-empty", (MANY_WAITING, NONE_WAITING, 0.9)),
)

RUNS: tuple[Run, ...] = (
    Run("peers", "peers", PEERS, long=True),
    *HANDLER_RUNS,
    Run("drain-mysql-kafka", "drain --database mysql --broker kafka --events 200000", (min_ratio(0.8), *WORK)),
    Run("drain-postgres-kafka", "drain --database postgres --broker kafka --events 200000", (min_ratio(0.8), *WORK)),
    Run("drain-postgres-rabbitmq", "drain --database postgres --broker rabbitmq --events 60000", (min_ratio(0.8),)),
    Run("drain-mysql-rabbitmq", "drain --database mysql --broker rabbitmq --events 60000"),
    Run("drain-mariadb-rabbitmq", "drain --database mariadb --broker rabbitmq --events 60000"),
    Run("drain-postgres-null", "drain --database postgres --events 100000", (min_ratio(0.6),)),
    Run("drain-mysql-null", "drain --database mysql --events 100000", (min_ratio(0.6),)),
    Run("drain-mysql57-null", "drain --database mysql57 --events 100000", (min_ratio(0.6),)),
    Run("drain-mariadb-null", "drain --database mariadb --events 100000", (min_ratio(0.6),)),
    Run("drain-mariadb102-null", "drain --database mariadb102 --events 100000", (min_ratio(0.6),)),
    Run("drain-sqlite-null", "drain --database sqlite --events 100000", (min_ratio(0.6),)),
    _latency("mysql", "kafka", 200, "0.005", (P50,)),
    _latency("mysql", "kafka", 1000, "0.002", CONSUMER),
    _latency("postgres", "kafka", 200, "0.005", (P50,)),
    _latency("postgres", "kafka", 1000, "0.002", CONSUMER),
    _latency("postgres", "rabbitmq", 200, "0.005", (P50,)),
    Run("idle-postgres", "idle --database postgres", IDLE),
    Run("idle-mysql", "idle --database mysql", IDLE),
    Run("wake-cost-postgres", f"latency --database postgres {WRITERS}", WAKE_COST),
    Run("wake-cost-mysql", f"latency --database mysql {WRITERS}", WAKE_COST),
    Run("add-postgres", "add --database postgres", ADD),
    Run("add-mysql", "add --database mysql", ADD),
    Run("add-sqlite", "add --database sqlite"),
    Run("write-postgres", f"write --database postgres {FIVE_ROUNDS}", WRITE),
    Run("write-log-postgres", f"write --database postgres --source log {FIVE_ROUNDS}", WRITE),
    Run("write-mysql", f"write --database mysql {FIVE_ROUNDS}", WRITE),
    Run("write-log-mysql", f"write --database mysql --source log {FIVE_ROUNDS}", WRITE),
    Run("consume-postgres", "consume --database postgres", CONSUME),
    Run("consume-mysql", "consume --database mysql", CONSUME),
    Run("consume-single", "consume --database postgres --batch 1 --events 1000"),
    *BROKER_RUNS,
    Run("beside-postgres", "beside --database postgres", BESIDE),
    Run("beside-mysql", "beside --database mysql", BESIDE),
    Run(
        "hotkey-rabbitmq",
        "hotkey --database postgres --broker rabbitmq --events 3000 --unordered-events 60000",
        (min_ratio(0.9), min_unordered_ratio(5)),
    ),
    Run(
        "hotkey-kafka",
        "hotkey --database postgres --broker kafka --events 60000",
        (min_ratio(0.5), min_unordered_ratio(0.8)),
    ),
    Run("parked-postgres", "parked --database postgres --broker kafka", PARKED),
    Run("parked-mysql", "parked --database mysql --broker kafka", PARKED),
    Run("relays-postgres", "relays --database postgres", RELAYS),
    Run("relays-mysql", "relays --database mysql", RELAYS),
    Run("relays-mysql-kafka", "relays --database mysql --broker kafka", RELAYS),
    Run("publish-rabbitmq", "publish --broker rabbitmq", (min_ratio(0.85),)),
    Run("outage-postgres", "outage --database postgres", OUTAGE),
    Run("takeover", "takeover", TAKEOVER),
    Run("shards", "shards --rounds 5", (max_time("time of status, 32 outboxes : one", 3, "status_ratio"),)),
    Run("history-postgres", "history --database postgres", HISTORY),
    Run("history-mysql", "history --database mysql", HISTORY),
    _cdc_backlog("postgres", 1.6),
    _cdc_backlog("mysql", 1.15),
    Run("sources-postgres-kafka", "sources --database postgres", SOURCES, long=True),
    Run("sources-mysql-kafka", "sources --database mysql", SOURCES, long=True),
    Run("sources-postgres-one-replica", f"sources --database postgres {ONE_REPLICA}", long=True),
    Run("sources-mysql-one-replica", f"sources --database mysql {ONE_REPLICA}", long=True),
    Run("sources-postgres-rabbitmq", "sources --database postgres --broker rabbitmq --events 30000", long=True),
    Run("sources-mysql-rabbitmq", "sources --database mysql --broker rabbitmq --events 30000", long=True),
    Run("memory-log-postgres", f"memory --database postgres {MILLION}", MEMORY, long=True),
    Run("memory-log-mysql", f"memory --database mysql {MILLION}", MEMORY, long=True),
    Run("memory-large", "memory --database postgres --pending 500 --payload 1048576", MEMORY, long=True),
    Run("memory-postgres", "memory --database postgres --broker kafka --pending 1000000", MEMORY, long=True),
    Run("memory-mysql", "memory --database mysql --broker kafka --pending 1000000", MEMORY, long=True),
    Run(
        "steady-postgres",
        "steady --database postgres --broker kafka --minutes 10",
        (max_time("p50, last third : first", 1.2, "ratio"),),
        long=True,
    ),
    Run("long-history-postgres", "history --database postgres --sent 10000000 --pending 1000000", HISTORY, long=True),
    Run("long-history-mysql", "history --database mysql --sent 10000000 --pending 1000000", HISTORY, long=True),
)

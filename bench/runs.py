"""The benchmark runs that the documentation shows. The README's runs come first."""

from __future__ import annotations

from typing import Any, NamedTuple

Summary = dict[str, Any]


class Run(NamedTuple):
    """A result's name, the command that produces it, and its estimated duration on two idle cores."""

    name: str
    arguments: str
    seconds: int

    @property
    def needs_kafka_connect(self) -> bool:
        return self.arguments.startswith(("sources", "confirm"))


_SOURCES = "--sides polling two tuned batching --events 100000 --rounds 3"
_WRITE = "--transactions 100 --delay 1 --rounds 3"
_IDLE = "--seconds 8 --events 1 --rest 0"
_HISTORY = "--sent 10000000 --pending 100000"

RUNS = (
    Run("peers", "peers --cases sparse backlog --events 40000", 345),
    Run("peers-steady", "peers --cases steady", 260),
    Run("web", "web --seconds 10 --events 800000", 550),
    Run("handlers-latency", "handlers latency", 65),
    Run("handlers-latency-session", "handlers latency-session", 65),
    Run("handlers-latency-quiet", "handlers latency-quiet --sparse-events 5", 260),
    Run("handlers-mysql-latency-session", "handlers latency-session --database mysql", 60),
    Run("handlers-mysql-latency-quiet", "handlers latency-quiet --database mysql --sparse-events 5", 250),
    Run("handlers-empty", "handlers empty --seconds 5", 75),
    Run("handlers-wait", "handlers wait --seconds 3", 80),
    Run("handlers-session", "handlers session --seconds 5", 130),
    Run("handlers-network", "handlers network --seconds 5", 110),
    Run("handlers-network-equal-connections", "handlers network-equal-connections --seconds 5", 70),
    Run("handlers-connection", "handlers connection --seconds 5", 90),
    Run("handlers-batch", "handlers batch --seconds 2", 40),
    Run("handlers-connection-batch-20", "handlers connection-batch-20 --seconds 2", 35),
    Run("handlers-network-batch-20", "handlers network-batch-20 --seconds 2", 40),
    Run("handlers-asyncpg", "handlers asyncpg --seconds 2", 25),
    Run("handlers-equal-concurrency", "handlers equal-concurrency --seconds 2", 30),
    Run("handlers-wait-session", "handlers wait-session --seconds 3", 60),
    Run("handlers-equal-connections", "handlers equal-connections --seconds 3", 60),
    Run("handlers-read-wait", "handlers read-wait --seconds 3", 30),
    Run("handlers-read-wait-equal-connections", "handlers read-wait-equal-connections --seconds 3", 45),
    Run("sources-postgres-kafka", f"sources --database postgres {_SOURCES}", 720),
    Run("sources-mysql-kafka", f"sources --database mysql {_SOURCES}", 750),
    Run("confirm-mysql", "confirm --database mysql", 150),
    Run("confirm-postgres", "confirm --database postgres", 130),
    Run("distance", "distance", 520),
    Run("write-postgres", f"write --database postgres {_WRITE}", 28),
    Run("write-mysql", f"write --database mysql {_WRITE}", 38),
    Run("add-postgres", "add --database postgres", 25),
    Run("add-mysql", "add --database mysql", 35),
    Run("rows-postgres", "rows --database postgres", 25),
    Run("rows-mysql", "rows --database mysql", 25),
    Run("takeover", "takeover --rounds 3", 60),
    Run("tasks", "tasks", 330),
    Run("consume-postgres", "consume --database postgres --events 10000 --rounds 3", 45),
    Run("scale", "scale --seconds 8", 680),
    Run("drain-postgres-kafka", "drain --database postgres --broker kafka --events 60000", 50),
    Run("drain-mysql-kafka", "drain --database mysql --broker kafka --events 40000", 55),
    Run("drain-postgres-rabbitmq", "drain --database postgres --broker rabbitmq --events 20000", 32),
    Run("drain-postgres-null", "drain --database postgres --events 60000", 25),
    Run("hotkey-rabbitmq", "drain --database postgres --broker rabbitmq --keys 1 --one-at-a-time --events 1000", 25),
    Run("hotkey-kafka", "drain --database postgres --broker kafka --keys 1 --events 40000", 40),
    Run("shards", "shards --rounds 3", 40),
    Run("sizing-postgres", "sizing --database postgres", 95),
    Run("sizing-mysql", "sizing --database mysql", 95),
    Run("idle-postgres", f"idle --database postgres {_IDLE}", 24),
    Run("idle-mysql", f"idle --database mysql {_IDLE}", 24),
    Run("wake-cost", "latency --database postgres --broker null --writers 16 --seconds 5 --rounds 3", 80),
    Run("scenarios-recovery", "scenarios recovery", 650),
    Run("scenarios-slow-retries", "scenarios slow-retries", 20),
    Run("scenarios-busy-key", "scenarios busy-key", 20),
    Run("scenarios-one-key", "scenarios one-key", 45),
    Run("history-postgres", f"history --database postgres {_HISTORY}", 360),
    Run("history-mysql", f"history --database mysql {_HISTORY}", 600),
    Run("week-postgres", "week --database postgres", 600),
    Run("week-mysql", "week --database mysql", 900),
    Run("orders", "orders", 90),
    Run("lab", "lab --publish", 600),
)

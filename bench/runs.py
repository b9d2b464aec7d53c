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
        return self.arguments.startswith("sources")


_SOURCES = "--sides log polling tuned batching --events 150000 --seconds 2 --rounds 3"
_WRITE = "--transactions 100 --delay 1 --rounds 3"
_IDLE = "--seconds 8 --events 1 --rest 0"

RUNS = (
    Run("peers", "peers --rounds 3 --steady-seconds 3 --events 40000", 245),
    Run("handlers-latency", "handlers latency --rounds 3", 28),
    Run("handlers-empty", "handlers empty --rounds 3", 27),
    Run("handlers-wait", "handlers wait --rounds 3", 45),
    Run("handlers-session", "handlers session --rounds 5", 37),
    Run("handlers-connection", "handlers connection --rounds 3", 29),
    Run("handlers-wait-session", "handlers wait-session --rounds 3", 30),
    Run("web", "web", 170),
    Run("sources-postgres-kafka", f"sources --database postgres {_SOURCES}", 370),
    Run("sources-mysql-kafka", f"sources --database mysql {_SOURCES}", 335),
    Run("write-postgres", f"write --database postgres {_WRITE}", 28),
    Run("write-mysql", f"write --database mysql {_WRITE}", 38),
    Run("takeover", "takeover --rounds 3", 60),
    Run("consume-postgres", "consume --database postgres --events 10000 --rounds 3", 60),
    Run("drain-postgres-kafka", "drain --database postgres --broker kafka --events 60000", 50),
    Run("drain-mysql-kafka", "drain --database mysql --broker kafka --events 40000", 55),
    Run("drain-postgres-rabbitmq", "drain --database postgres --broker rabbitmq --events 20000", 32),
    Run("drain-postgres-null", "drain --database postgres --events 60000", 25),
    Run("hotkey-rabbitmq", "drain --database postgres --broker rabbitmq --keys 1 --one-at-a-time --events 1000", 25),
    Run("hotkey-kafka", "drain --database postgres --broker kafka --keys 1 --events 40000", 40),
    Run("throughput-database", "throughput database --events 20000 --consumed 500 --rounds 3", 30),
    Run("throughput-redis", "throughput redis --events 20000 --consumed 500 --rounds 3", 32),
    Run("throughput-sqs", "throughput sqs --events 2000 --consumed 300 --rounds 3", 33),
    Run("throughput-webhooks", "throughput webhooks --events 4000 --rounds 3", 20),
    Run("shards", "shards --rounds 3", 40),
    Run("sizing-postgres", "sizing --database postgres", 95),
    Run("sizing-mysql", "sizing --database mysql", 95),
    Run("idle-postgres", f"idle --database postgres {_IDLE}", 24),
    Run("idle-mysql", f"idle --database mysql {_IDLE}", 24),
)

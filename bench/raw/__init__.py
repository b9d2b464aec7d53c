"""The baseline of the benchmarks: well-optimized, hand-written code that uses the drivers directly."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import make_url

from bench.job import Job, Stopwatch
from bench.raw.loop import OneAtATime, Position, RawBroker, RawDatabase, Row, drain


def run(job: Job, watch: Stopwatch) -> None:
    """Connect and drain the outbox."""
    database = open_database(job.database)
    broker = open_broker(job.broker, job.destination, job.batch, one_at_a_time=job.one_at_a_time)
    drain(database, broker, job.batch, watch)
    broker.close()


def open_database(url: str, *, ahead: bool = True) -> RawDatabase:
    """Connect to the database. Only the required driver is imported, to keep the process small.

    With ``ahead``, the next batch can be read before the previous one is settled.
    """
    match make_url(url).get_backend_name():
        case "postgresql":
            from bench.raw.postgres import RawPostgres

            return RawPostgres(url, ahead=ahead)
        case "sqlite":
            from bench.raw.sqlite import RawSQLite

            return RawSQLite(url, ahead=ahead)
        case _:
            from bench.raw.mysql import RawMySQL

            return RawMySQL(url, ahead=ahead)


def open_broker(
    url: str, destination: str, batch: int, *, linger_ms: float = 5, one_at_a_time: bool = False
) -> RawBroker:
    """Connect to the broker. With ``one_at_a_time``, each message is confirmed before the next one is sent."""
    if one_at_a_time and not url.startswith("amqp"):
        return OneAtATime(open_broker(url, destination, batch, linger_ms=0))

    match url.split(":", 1)[0]:
        case "kafka":
            from bench.raw.kafka import RawKafka

            return RawKafka(url.removeprefix("kafka://"), batch, linger_ms)
        case "amqp":
            from bench.raw.rabbitmq import RawRabbitMQ

            return RawRabbitMQ(url, one_at_a_time=one_at_a_time)
        case _:
            return RawNull()


class RawNull:
    """Confirms every message immediately, so that only the database work is measured."""

    def __init__(self) -> None:
        self._rows: Sequence[Row] = ()

    def start(self, rows: Sequence[Row]) -> None:
        self._rows = rows

    def finish(self) -> Sequence[Position]:
        return [(0, row[1]) for row in self._rows]

    def close(self) -> None:
        """Do nothing: there is no connection."""

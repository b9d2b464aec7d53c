"""Publish to and consume from the database broker's tables on PostgreSQL, directly with psycopg."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

import psycopg
from sqlalchemy import make_url

from bench.job import Job
from bench.raw.consumer import Subscription, apply
from bench.raw.loop import Position, Row, headers_of
from bench.servers import Broker
from pillarbox.brokers.database.topics import PARTITIONS, Topics, lock_partitions

TITLE = "Database broker"
TOPIC = "orders"
PREFETCH = 100
SELECT_PARTITIONS = "SELECT id, next_offset FROM pillarbox_broker_partition ORDER BY partition_no"


@contextmanager
def fresh_broker(database: str) -> Iterator[Broker]:
    url = f"database+{database}"
    with Topics(url) as topics:
        topics.database.write(lambda connection: lock_partitions(connection, TOPIC, [0]))  # This creates the topic.
        yield Broker(url, TOPIC, lambda: topics.database.query("SELECT COUNT(*) FROM pillarbox_broker_message")[0][0])


def _connect(broker: str) -> psycopg.Connection[Any]:
    url = make_url(broker.removeprefix("database+")).set(drivername="postgresql")
    return psycopg.connect(url.render_as_string(hide_password=False), autocommit=True)


class RawPublisher:
    """Appends each batch with COPY in a second thread. It assumes that it is the only publisher."""

    def __init__(self, broker: str) -> None:
        self._connection = _connect(broker)
        self._ids, self._next = map(list, zip(*self._connection.execute(SELECT_PARTITIONS), strict=True))
        self._thread = ThreadPoolExecutor(1)
        self._batch: Future[list[Position]] = Future()

    def start(self, rows: Sequence[Row]) -> None:
        self._batch = self._thread.submit(self._append, rows)

    def finish(self) -> Sequence[Position]:
        return self._batch.result()

    def _append(self, rows: Sequence[Row]) -> list[Position]:
        positions: list[Position] = []
        now = datetime.now(UTC)
        with self._connection.transaction(), self._connection.cursor() as cursor:
            with cursor.copy("COPY pillarbox_broker_message FROM STDIN (FORMAT BINARY)") as copy:
                copy.set_types(["int8", "int8", "text", "text", "bytea", "timestamptz"])
                for row in rows:
                    number = row[0] % PARTITIONS
                    offset = self._next[number]
                    self._next[number] += 1
                    positions.append((number, offset))
                    key, headers = json.dumps(row[7]), json.dumps(headers_of(row))
                    copy.write_row((self._ids[number], offset, key, headers, row[11], now))
            cursor.execute(
                "UPDATE pillarbox_broker_partition p SET next_offset = v.next_offset"
                " FROM unnest(%s::bigint[], %s::bigint[]) AS v(id, next_offset) WHERE p.id = v.id",
                (self._ids, self._next),
            )
        return positions

    def close(self) -> None:
        self._thread.shutdown()
        self._connection.close()


def open_publisher(job: Job) -> RawPublisher:
    assert job.broker
    return RawPublisher(job.broker)


def consume(subscription: Subscription) -> None:
    """Read one partition after the other, and store the offset after each fetch."""
    select = (
        "SELECT headers, payload FROM pillarbox_broker_message"
        " WHERE partition_id = %s AND message_offset >= %s AND message_offset < %s ORDER BY message_offset"
    )
    commit = (
        "INSERT INTO pillarbox_broker_offset VALUES (%s, %s, %s, '')"
        " ON CONFLICT (partition_id, consumer) DO UPDATE SET next_offset = excluded.next_offset"
    )
    count, remaining = max(PREFETCH, subscription.batch), subscription.events
    with _connect(subscription.broker) as connection:
        for partition_id, end in connection.execute(SELECT_PARTITIONS).fetchall():
            for offset in range(0, end, count):
                rows = connection.execute(select, (partition_id, offset, offset + count), binary=True).fetchall()
                for start in range(0, len(rows), subscription.batch):
                    batch = rows[start : start + subscription.batch]
                    apply(subscription, {json.loads(headers)["id"]: body for headers, body in batch})
                connection.execute(commit, (partition_id, subscription.name, offset + len(rows)))
                if (remaining := remaining - len(rows)) <= 0:
                    return

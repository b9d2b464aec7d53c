"""A child process that writes events at a steady rate, one per transaction, directly through the driver.

Its final line lists (event ID, wall-clock time in nanoseconds at which the commit returned).
"""

from __future__ import annotations

import threading
import time
import uuid
from typing import Any

from sqlalchemy import make_url

from bench.fill import AGGREGATES, payload_of
from bench.processes.child import ChildConfig, parent_requests, reply
from pillarbox.db.notify import NOTIFY_SQL
from pillarbox.events.partitions import hash_of, partition_of

WRITERS = 4
COLUMNS = (
    "event_id, event_type, schema_version, aggregate_type, aggregate_id, event_key, destination, content_type, payload,"
    " occurred_at, recorded_at"
)
EVENT = (
    f"INSERT INTO pillarbox_event ({COLUMNS})"
    " VALUES (%s, 'order.created', 1, 'order', %s, %s, %s, 'application/json', %s"
)
READY = "INSERT INTO pillarbox_ready (partition_no, id, destination_no, key_hash) "
MYSQL_EVENT = EVENT + ", UTC_TIMESTAMP(6), UTC_TIMESTAMP(6))"
MYSQL_READY = READY + "VALUES (%s, %s, 0, %s)"
PG_EVENT = EVENT + ", clock_timestamp(), clock_timestamp())"
PG_BOTH = f"WITH e AS ({PG_EVENT} RETURNING id) {READY}SELECT %s, id, 0, %s FROM e"
PG_BOTH_AND_NOTIFY = f"{PG_BOTH} RETURNING {NOTIFY_SQL}"

Commits = list[tuple[str, int]]


def main(config: ChildConfig) -> None:
    """Run the writers.

    Config keys: database, destination, seconds; optionally rate (total per second, unlimited by default), writers,
    payload, direct, and wake (if false, PostgreSQL writers do not notify).
    """
    count = config.get("writers", WRITERS)
    spacing = 1 / config["rate"] if "rate" in config else 0.0
    payload = config.get("payload", 300)
    writers = [Writer(config["database"], config["destination"], payload) for _ in range(count)]
    producer = _producer(config) if config.get("direct") else None
    for writer in writers:
        writer.producer = producer
        writer.notifies = config.get("wake", True)

    reply("ready")
    next(parent_requests())
    stop = threading.Event()
    start = time.monotonic() + 0.05
    threads = [
        threading.Thread(target=writer.run, args=(start + n * spacing, count * spacing, config["seconds"], stop))
        for n, writer in enumerate(writers)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    if producer is not None:
        producer.flush(30)

    reply([commit for writer in writers for commit in writer.commits])


class Writer:
    """Writes one event at a time over one connection."""

    def __init__(self, url: str, destination: str, payload: int) -> None:
        self._postgres = make_url(url).get_backend_name() == "postgresql"
        self._connection = _connect(url)
        self._cursor: Any = self._connection.cursor()
        self._destination = destination
        self._payload = payload_of(payload)
        self._number = 0
        self.producer: Any = None  # If set, each event is also published directly after its commit.
        self.notifies = True
        self.commits: Commits = []

    def run(self, start: float, interval: float, seconds: float, stop: threading.Event) -> None:
        """Write an event at ``start`` and then every ``interval`` seconds, catching up after a delay."""
        due = start
        while due < start + seconds and not stop.is_set():
            time.sleep(max(0.0, due - time.monotonic()))
            self.write()
            due = due + interval if interval else time.monotonic()

    def write(self) -> None:
        """Commit one event and record the time."""
        self._number += 1
        event_id = str(uuid.uuid4())
        key = f"order-{hash((id(self), self._number)) % AGGREGATES:04d}"
        key_hash = hash_of(key)
        event = (event_id, key, key, self._destination, self._payload)
        if self._postgres:
            sql = PG_BOTH_AND_NOTIFY if self.notifies else PG_BOTH
            self._cursor.execute(sql, (*event, partition_of(key_hash), key_hash), prepare=True)
        else:
            self._cursor.execute(MYSQL_EVENT, event)
            self._cursor.execute(MYSQL_READY, (partition_of(key_hash), self._cursor.lastrowid, key_hash))
        self._connection.commit()
        self.commits.append((event_id, time.time_ns()))
        if self.producer is not None:
            self.producer.produce(self._destination, self._payload, key, headers={"id": event_id})


def _producer(config: ChildConfig) -> Any:
    """Return a connected Kafka producer that has the same guarantees as the relay's."""
    from confluent_kafka import Producer

    settings = {"enable.idempotence": True, "linger.ms": 0, "max.in.flight": 1}
    producer = Producer({"bootstrap.servers": config["broker"].removeprefix("kafka://"), **settings})
    for number in range(100):
        producer.produce(config["destination"], b"warm-up", str(number))
    producer.flush(30)
    return producer


def _connect(url: str) -> Any:
    """Open a driver connection with autocommit off."""
    address = make_url(url)
    if address.get_backend_name() == "postgresql":
        import psycopg

        plain = address.set(drivername="postgresql").render_as_string(hide_password=False)
        return psycopg.connect(plain, connect_timeout=5)

    from bench.raw.mysql import connect

    connection = connect(url)
    connection.autocommit(False)
    return connection

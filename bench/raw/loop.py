"""The raw loop: a well-optimized relay for the same tables, written by hand without Pillarbox.

It does the same durable work as Pillarbox. It reads only committed rows, waits for every acknowledgment, and uses one
fenced transaction to delete the ready rows and write the receipts. While the broker processes a batch, the loop settles
the previous one and reads the next. It does not support per-message failures, retries, holds, multiple destinations,
takeover or lease renewal. Any unexpected result stops it.

One owner has all partitions. A batch comes from a single partition if that has enough rows, and the next batch starts
at the next partition. This is fair, and needs only one index range scan and one fenced partition row. Rows are deleted
by exact key, never by range, because a range could include a row whose transaction committed late.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from bench.job import Stopwatch

LEASE_SECONDS = 60
OWNER = "raw"
PARTITIONS = 16
EVENT = "e.event_id, e.event_type, e.schema_version, e.aggregate_type, e.aggregate_id, e.event_key"
REST = "e.headers, e.content_type, e.payload, e.destination, e.routing_key"

Position = tuple[int | None, int | None]
"""Broker partition and offset; RabbitMQ has neither."""


Row = tuple[Any, ...]
"""partition_no, id, event_id, event_type, schema_version, aggregate_type, aggregate_id, event_key, occurred_at as text,
headers, content_type, payload, destination, routing_key, and any further columns that the database needs to settle.
"""


class RawDatabase(Protocol):
    """The database operations of the raw loop."""

    def take(self, limit: int) -> Sequence[Row]:
        """Return up to ``limit`` committed rows to publish, or an empty sequence if there are none."""
        ...

    def settle(self, rows: Sequence[Row], positions: Sequence[Position]) -> None:
        """Delete the ready rows, write the receipts and commit. Raise RuntimeError if another owner took over."""
        ...


class RawBroker(Protocol):
    """A pipelined publisher with at most one batch in flight."""

    def start(self, rows: Sequence[Row]) -> None:
        """Pass the rows to the client, which sends them in the background."""
        ...

    def finish(self) -> Sequence[Position]:
        """Wait for the batch. Raise RuntimeError unless every message was confirmed."""
        ...

    def close(self) -> None:
        """Close the connection."""
        ...


class OneAtATime:
    """Waits for each confirmation before the next send, which is the usual manual way to keep a key in order."""

    def __init__(self, broker: RawBroker) -> None:
        self._broker = broker
        self._rows: Sequence[Row] = ()
        self.close = broker.close

    def start(self, rows: Sequence[Row]) -> None:
        self._rows = rows

    def finish(self) -> Sequence[Position]:
        return [self._send(row) for row in self._rows]

    def _send(self, row: Row) -> Position:
        self._broker.start((row,))
        return self._broker.finish()[0]


def drain(database: RawDatabase, broker: RawBroker, batch: int, watch: Stopwatch) -> None:
    """Drain the outbox. While a batch is in flight, settle the previous one and read the next."""
    previous: tuple[Sequence[Row], Sequence[Position]] | None = None
    rows = _take(database, batch, watch)
    while rows:
        with watch.measure("publish"):
            broker.start(rows)
        _settle(database, previous, watch)
        next_rows = _take(database, batch, watch)
        with watch.measure("publish"):
            previous = (rows, broker.finish())
        rows = next_rows

    _settle(database, previous, watch)


def poll_until_stopped(database: RawDatabase, broker: RawBroker, batch: int, poll: float, stop: threading.Event) -> int:
    """Poll, publish and settle until ``stop`` is set, and return the number of published events.

    This loop is for low rates and does not overlap batches: the next event would gain only as much time as the previous
    settlement would lose. It sleeps for ``poll`` seconds after an empty read.
    """
    sent = 0
    while not stop.is_set():
        rows = database.take(batch)
        if not rows:
            time.sleep(poll)
            continue

        broker.start(rows)
        database.settle(rows, broker.finish())
        sent += len(rows)

    return sent


def check_row_count(changed: int, expected: int) -> None:
    """Raise RuntimeError if fewer rows changed than expected, which means that another owner took over."""
    if changed != expected:
        raise RuntimeError(f"{expected - changed} of {expected} rows were lost to another owner")


def _take(database: RawDatabase, batch: int, watch: Stopwatch) -> Sequence[Row]:
    with watch.measure("take"):
        return database.take(batch)


def _settle(database: RawDatabase, done: tuple[Sequence[Row], Sequence[Position]] | None, watch: Stopwatch) -> None:
    if done is None:
        return
    with watch.measure("settle"):
        database.settle(*done)
    watch.count(len(done[0]))


Read = Callable[[int, int, int], Sequence[Row]]
"""Takes (partition, after, limit) and returns the partition's rows with IDs greater than ``after``."""


ReadAll = Callable[[int], Sequence[Row]]
"""Takes a limit and returns rows from all partitions."""


class PartitionReader:
    """Reads the partitions in rotation and tracks the last ID read from each.

    With ``ahead`` (for a backlog), a read starts after the rows that are in flight. Without it, nothing is in flight
    during a read, so one query scans from the start and also finds rows that were committed late.
    """

    def __init__(self, read: Read, read_all: ReadAll, ahead: bool) -> None:
        self._read = read
        self._read_all = read_all
        self._ahead = ahead
        self._order = deque(range(PARTITIONS))
        self._read_to = [0] * PARTITIONS

    def take(self, limit: int) -> Sequence[Row]:
        """Return up to ``limit`` rows, moving on to further partitions if the current one has too few."""
        if not self._ahead:
            return self._read_all(limit)

        rows: list[Row] = []
        for _ in range(PARTITIONS):
            partition_no = self._order[0]
            partition_rows = self._read(partition_no, self._read_to[partition_no], limit - len(rows))
            if partition_rows:
                self._read_to[partition_no] = partition_rows[-1][1]
                rows += partition_rows

            self._order.rotate(-1)
            if len(rows) == limit:
                break

        return rows


def last_ids(rows: Sequence[Row]) -> dict[int, int]:
    """Return the highest ID in each partition. The rows must be in ID order."""
    return {row[0]: row[1] for row in rows}


def partition_values(token: int, nonce: int) -> str:
    """Return the SQL VALUES that assign every row of ``pillarbox_partition`` to the raw loop."""
    return ", ".join(f"({no}, '{OWNER}', {token}, {nonce})" for no in range(PARTITIONS))

"""Measure how fast a relay publishes a backlog from PostgreSQL.

Each library writes its backlog once. Every run then gets a copy of that database, a new queue and a new relay process.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial

from sqlalchemy import Connection, NullPool, create_engine, make_url, text

from bench.cpu import cpu_seconds
from bench.peers.contenders import Contender, Installation, Settings, fresh_installation
from bench.peers.queues import SILENCE_TIMEOUT, Queue, count_reordered, fresh_queue
from bench.servers import fresh_database

EVENTS_PER_TRANSACTION = 1_000
FILL_TIMEOUT = 600.0
COUNT_INTERVAL = 0.02


@dataclass(frozen=True, slots=True)
class Backlog:
    """A database with ``events`` unsent events, and the broker to publish them to."""

    original: Installation
    events: int
    broker: str

    def sample_rate(self, settings: Settings, queue_type: str, seconds: float) -> int:
        """Return the events per second during the first ``seconds`` of publishing."""
        with self._copy(queue_type) as (copy, queue, _), copy.start_relay(self.broker, settings):
            began, first_count = _wait_for_messages(queue, 1)
            ended, count = _wait_for_messages(queue, self.events, deadline=began + seconds)
        return round((count - first_count) / (ended - began))

    def drain(self, settings: Settings, *, read_messages: bool) -> dict[str, float]:
        """Publish the whole backlog to a quorum queue. Raise RuntimeError unless it then has one message per event.

        The time runs from the first message in the queue, which excludes the start of the process, until the relay has
        recorded every event as sent. With ``read_messages``, also check each event's number and count the reordered.
        """
        with self._copy("quorum") as (copy, queue, connection):
            with copy.start_relay(self.broker, settings) as relay:
                began, first_count = _wait_for_messages(queue, 1)
                cpu_before = cpu_seconds([relay.pid])
                _wait_for_messages(queue, self.events)
                ended = _wait_until_recorded(connection, copy.contender)
                cpu = cpu_seconds([relay.pid]) - cpu_before

            if (count := queue.length()) != self.events:
                raise RuntimeError(f"{copy.contender.name} published {count} messages for {self.events} events")

            figures = {
                "events_per_second": round((self.events - first_count) / (ended - began)),
                "cpu_microseconds_per_event": round(cpu / self.events * 1e6, 1),
            }
            if read_messages:
                figures["reordered"] = count_reordered(queue.receive(range(self.events)))

            return figures

    @contextmanager
    def _copy(self, queue_type: str) -> Iterator[tuple[Installation, Queue, Connection]]:
        with (
            fresh_database("postgres", template=make_url(self.original.database).database) as database,
            fresh_queue(self.broker, self.original.queue, queue_type) as queue,
            _connect(database) as connection,
        ):
            connection.execute(text("CHECKPOINT"))  # Otherwise the server might write the copy during the run.
            yield replace(self.original, database=database), queue, connection


@contextmanager
def write_backlogs(contenders: Sequence[Contender], events: int, broker: str) -> Iterator[dict[str, Backlog]]:
    """Yield each contender's backlog by name. They are written concurrently, because writing is not measured."""
    with ExitStack() as stack:
        installations = [stack.enter_context(fresh_installation(contender)) for contender in contenders]
        with ThreadPoolExecutor(len(installations)) as threads:
            list(threads.map(partial(_write_events, events), installations))
        yield {original.contender.name: Backlog(original, events, broker) for original in installations}


def _write_events(events: int, installation: Installation) -> None:
    """Write the events through the library's own API, and update the planner's statistics."""
    with installation.start_writer() as writer:
        writer.request((0, events, EVENTS_PER_TRANSACTION, 0), FILL_TIMEOUT)
    with _connect(installation.database) as connection:
        connection.execute(text("VACUUM ANALYZE"))


def _connect(database: str) -> Connection:
    return create_engine(database, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect()


def _wait_for_messages(queue: Queue, expected: int, deadline: float = math.inf) -> tuple[float, int]:
    """Wait for ``expected`` messages or the deadline. Return the time and the length of the queue."""
    count = 0
    grew_at = time.monotonic()
    while True:
        time.sleep(COUNT_INTERVAL)
        previous = count
        count = queue.length()
        now = time.monotonic()
        if count >= expected or now >= deadline:
            return now, count
        if count > previous:
            grew_at = now
        elif now > grew_at + SILENCE_TIMEOUT:
            raise RuntimeError(f"only {count} of {expected} messages arrived in {queue.name}")


def _wait_until_recorded(connection: Connection, contender: Contender) -> float:
    """Wait until no event is unsent, and return the time at which the last query for unsent events began."""
    deadline = time.monotonic() + SILENCE_TIMEOUT
    while (now := time.monotonic()) < deadline:
        if connection.scalar(text(f"SELECT 1 FROM {contender.unsent_table} LIMIT 1")) is None:
            return now
        time.sleep(COUNT_INTERVAL)
    raise RuntimeError(f"{contender.name} did not record all of its published events as sent")

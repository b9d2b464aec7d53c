"""Start a contender's writer and worker, and time the events that pass through them."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from ctypes import c_int64
from dataclasses import dataclass
from pathlib import Path
from tempfile import NamedTemporaryFile

from redis import Redis
from sqlalchemy import NullPool, create_engine, make_url

from bench.handlers import RECORD, Worker
from bench.handlers.cases import CELERY, HAND_WRITTEN, PGQUEUER_WITH_INBOX, Case, Contender
from bench.network_delay import delayed
from bench.peers.contenders import PEER_PYTHON
from bench.processes.child import Child, start_child
from bench.servers import find_server, fresh_database
from services.access import unique

TIMEOUT = 120.0
MIN_BACKLOG = 8
WARM_UP_SECONDS = 0.5
_CREATE_INBOX = 'CREATE TABLE inbox (event_id text COLLATE "C" PRIMARY KEY, applied_at timestamptz)'


@dataclass(slots=True)
class Pipeline:
    """The running writer and worker of one contender. ``database`` is a SQLAlchemy URL.

    ``round_trips`` counts those of the worker's process, if it connects through a proxy.
    """

    contender: Contender
    writer: Child
    database: str
    log: Path
    round_trips: c_int64 | None = None
    written: int = 0
    rate: float = 0.0

    def send(self, count: int) -> float:
        """Commit events in one transaction, and return the seconds from the commit until the last handler ended."""
        first = self.written
        self.written += count
        ((began_at, committed_at),) = self.writer.request((first, count, count, 0), TIMEOUT)
        self._wait_until(lambda: self.log.stat().st_size >= self.written * RECORD.size, interval=0.02)
        ended_at = max(at for _, at in RECORD.iter_unpack(self.log.read_bytes()[first * RECORD.size :]))
        # Celery has no transaction, so its worker starts with the first message.
        return float(ended_at - (began_at if self.contender == CELERY else committed_at))

    def warm_up(self) -> None:
        """Send growing backlogs, for a first estimate of ``rate``."""
        count = MIN_BACKLOG
        while (elapsed := self.send(count)) < WARM_UP_SECONDS:
            count = int(count * min(8.0, 1.5 * WARM_UP_SECONDS / max(elapsed, 0.001)))
        self.rate = count / elapsed

    def measure_rate(self, seconds: float) -> float:
        """Keep the worker busy for at least ``seconds``, set ``rate``, and return the actual duration.

        If a backlog ends too early, another one follows. Discarding such a round would discard the fastest rounds.
        """
        events = 0
        elapsed = 0.0
        while elapsed < seconds:
            count = max(MIN_BACKLOG, int(self.rate * (1.1 * seconds - elapsed)))
            elapsed += self.send(count)
            events += count
            self.rate = events / elapsed
        return elapsed

    def park(self, count: int) -> None:
        """Add events that fail, each with its own key, and wait until all of them wait for a retry."""
        self.writer.request((-count, count, count, 0), TIMEOUT)
        query = "SELECT count(*) FROM pillarbox_inbox_parked WHERE state = 'RETRY'"
        self._wait_until(lambda: self._query(query) == (count,), interval=0.2)

    def verify(self, case: Case) -> None:
        """Raise RuntimeError unless each event was handled once, and its row and its inbox record were committed."""
        numbers = sorted(number for number, _ in RECORD.iter_unpack(self.log.read_bytes()))
        if numbers != list(range(self.written)):
            raise RuntimeError(f"{self.contender.name} ran {len(numbers)} handlers for {self.written} events")
        rows = (self.written if case.insert else 0,) * 2
        self._wait_until(lambda: self._query("SELECT count(*), count(DISTINCT number) FROM effect") == rows, 0.1)
        has_inbox = self.contender in (HAND_WRITTEN, PGQUEUER_WITH_INBOX)
        if has_inbox and self._query("SELECT count(*) FROM inbox") != (self.written,):
            raise RuntimeError(f"{self.contender.name} did not write one inbox record for each event")

    def _query(self, query: str) -> object:
        with create_engine(self.database, poolclass=NullPool).connect() as connection:
            return tuple(connection.exec_driver_sql(query).one())

    def _wait_until(self, condition: Callable[[], bool], interval: float) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            if time.monotonic() > deadline:
                raise RuntimeError(f"{self.contender.name} did not finish its events within {TIMEOUT:g} s")
            time.sleep(interval)


@contextmanager
def start_pipeline(contender: Contender, case: Case, server: str = "postgres") -> Iterator[Pipeline]:
    """Yield a pipeline with a new database. Its worker may still be starting."""
    with ExitStack() as stack:
        database = stack.enter_context(fresh_database(server))
        queue = unique("handlers")
        with create_engine(database, poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql("CREATE TABLE effect (number bigint)")
            if server == "postgres":
                connection.exec_driver_sql(_CREATE_INBOX)

        url = database
        if contender == CELERY:
            url = find_server("redis").url
            stack.callback(_delete_keys, url, prefix=queue)
        elif contender.is_peer:
            url = make_url(url).set(drivername="postgresql").render_as_string(hide_password=False)

        log = stack.enter_context(NamedTemporaryFile(prefix="pillarbox-bench-")).name
        round_trips = multiprocessing.RawValue(c_int64) if case.delay_ms else None
        settings = Worker(
            database=stack.enter_context(delayed(url, case.delay_ms, round_trips)),
            queue=queue,
            log=log,
            is_async=contender.is_async,
            reads=case.reads,
            waits=case.waits,
            insert=case.insert,
            has_inbox=contender == PGQUEUER_WITH_INBOX,
            has_failures=any(other.has_waiting_events for other in case.contenders),
            connections=case.connections,
            concurrency=case.concurrency,
            takes_batches=case.takes_batches,
            batch=contender.batch,
            async_driver=case.async_driver,
        )
        module = f"bench.handlers.with_{contender.package}"
        config = {"module": module, "is_peer": contender.is_peer, "database": url, "queue": queue}
        python = str(PEER_PYTHON) if contender.is_peer else contender.python
        writer = stack.enter_context(start_child("peer", config, python=python))
        worker = stack.enter_context(start_child("peer", config | {"worker": settings}, python=python))
        if contender == CELERY:
            stack.callback(worker.terminate)  # Killing the worker would leave its child processes running.
        yield Pipeline(contender, writer, database, Path(log), round_trips)


def _delete_keys(url: str, prefix: str) -> None:
    with Redis.from_url(url, socket_timeout=TIMEOUT) as client:
        for key in client.scan_iter(f"{prefix}*"):
            client.delete(key)

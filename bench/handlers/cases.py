"""The handlers that are measured, and the libraries that run each of them."""

from __future__ import annotations

import sys
from typing import NamedTuple

from bench.handlers import Insert

WAITING_EVENTS = 10_000


class Contender(NamedTuple):
    """A library's worker.

    Attributes:
        commits_once: A handler's writes are committed once, even if the worker crashes.
        keeps_order: The events of a key are handled in order.
        has_waiting_events: Events of other keys wait for a retry while the worker is measured.
        batch: The value of ``ConsumerSettings.batch``.
    """

    name: str
    package: str
    is_async: bool
    commits_once: bool = False
    keeps_order: bool = False
    has_waiting_events: bool = False
    batch: int | None = None
    python: str = sys.executable

    @property
    def is_peer(self) -> bool:
        return self.package != "pillarbox"


SYNC = Contender("Pillarbox, sync", "pillarbox", is_async=False, commits_once=True, keeps_order=True)
ASYNC = SYNC._replace(name="Pillarbox, async", is_async=True)
HAND_WRITTEN = Contender("Hand-written", "hand_written", is_async=False, commits_once=True, keeps_order=True)
DBOS = Contender("DBOS", "dbos", is_async=False, commits_once=True)
PGQUEUER = Contender("PgQueuer", "pgqueuer", is_async=True)
PGQUEUER_WITH_INBOX = PGQUEUER._replace(name="PgQueuer, with an inbox", commits_once=True)
CELERY = Contender("Celery", "celery", is_async=False)
PROCRASTINATE = Contender("Procrastinate", "procrastinate", is_async=False)
NONE_WAITING = "No event waits"
MANY_WAITING = "Events wait for a retry"


class Case(NamedTuple):
    """The work of a handler (see `Worker`). The figure is events per second, or milliseconds with ``is_latency``.

    ``delay_ms`` is added to each round trip between the worker and the database. For a latency, ``interval`` is the
    number of seconds between two events of a contender.
    """

    contenders: tuple[Contender, ...]
    reads: bool = False
    waits: bool = False
    insert: Insert | None = None
    is_latency: bool = False
    interval: float = 1.0
    delay_ms: float = 0
    connections: int | None = None
    concurrency: int | None = None
    takes_batches: bool = False
    async_driver: str | None = None


def _with_and_without_retries(contender: Contender) -> tuple[Contender, ...]:
    return contender._replace(name=NONE_WAITING), contender._replace(name=MANY_WAITING, has_waiting_events=True)


_WRITERS = (SYNC, ASYNC, PGQUEUER_WITH_INBOX, PGQUEUER)
WITHOUT_BATCH = SYNC._replace(name="Pillarbox, without batch")
_WITH_AND_WITHOUT_BATCH = (SYNC._replace(batch=20), WITHOUT_BATCH, PGQUEUER_WITH_INBOX)

CASES = {
    "latency": Case((SYNC, ASYNC, PGQUEUER), is_latency=True),
    "latency-session": Case((SYNC, ASYNC, PGQUEUER_WITH_INBOX), insert="session", is_latency=True),
    "latency-quiet": Case((SYNC, ASYNC, PGQUEUER_WITH_INBOX), insert="session", is_latency=True, interval=15),
    "empty": Case((SYNC, ASYNC, PGQUEUER)),
    "wait": Case((SYNC, ASYNC, PGQUEUER, CELERY, PROCRASTINATE), waits=True),
    "session": Case((SYNC, ASYNC, HAND_WRITTEN, DBOS, PGQUEUER_WITH_INBOX, PGQUEUER), insert="session"),
    "connection": Case(_WRITERS, insert="connection"),
    "batch": Case((SYNC, ASYNC, PGQUEUER_WITH_INBOX), insert="connection", takes_batches=True),
    "connection-batch-20": Case(_WITH_AND_WITHOUT_BATCH, insert="connection"),
    "network-batch-20": Case(_WITH_AND_WITHOUT_BATCH, insert="session", delay_ms=2),
    "asyncpg": Case((ASYNC, PGQUEUER_WITH_INBOX), insert="session", async_driver="asyncpg"),
    "equal-concurrency": Case((SYNC, ASYNC, PGQUEUER_WITH_INBOX), waits=True, insert="session", concurrency=15),
    "wait-session": Case(_WRITERS, waits=True, insert="session"),
    "read-wait": Case((SYNC, PGQUEUER_WITH_INBOX), reads=True, waits=True, insert="session"),
    "network": Case((*_WRITERS, HAND_WRITTEN), insert="session", delay_ms=2),
    # A default SQLAlchemy engine, which PgQueuer's handlers use in the other cases, opens up to 15 connections.
    "equal-connections": Case(_WRITERS, waits=True, insert="session", connections=15),
    "network-equal-connections": Case((SYNC, ASYNC, PGQUEUER_WITH_INBOX), insert="session", delay_ms=2, connections=15),
    "read-wait-equal-connections": Case(
        (SYNC, ASYNC, PGQUEUER_WITH_INBOX), reads=True, waits=True, insert="session", connections=15
    ),
    "retries-session": Case(_with_and_without_retries(SYNC), insert="session"),
    "retries-empty": Case(_with_and_without_retries(ASYNC)),
}

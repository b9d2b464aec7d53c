"""The workers that ``python -m bench handlers`` compares: Pillarbox with the database broker, and its alternatives.

Each ``with_<library>`` module runs in a child process (``bench.processes.peer``) and has these functions:

- ``install(database)`` and ``open_writer(database, queue)``, as in ``bench.peers``.
- ``run_worker(worker)`` handles events with the library's default settings, until the process is terminated.

The peers' environment imports this module too, so it uses only the standard library.
"""

from __future__ import annotations

import os
import struct
import time
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

WAIT_SECONDS = 0.05
READ = "SELECT 1"
INSERT = "INSERT INTO effect VALUES (:number)"
RECORD = struct.Struct("qd")
"""An entry in a worker's log: an event's number, and the monotonic time at which its handler ended."""

Insert = Literal["session", "connection"]


class Worker(NamedTuple):
    """The configuration of a worker process.

    Attributes:
        log: The path of the file that gets a `RECORD` for each handled event.
        reads: The handler first runs a query in its session, and so holds a connection from then on.
        waits: The handler sleeps for `WAIT_SECONDS`, as if it called another service.
        insert: The handler then inserts a row, through a SQLAlchemy session or the library's cheapest connection.
        has_inbox: The handler first inserts its job's ID, so that a repeated job adds no row. Only for PgQueuer.
        has_failures: Events with a negative number fail, and wait for a retry. Only Pillarbox supports this.
        connections: The number of database connections for handlers, or None for the library's default.
        concurrency: The number of handlers that run at a time, or None for the library's default.
        takes_batches: The handler gets a list of events, and inserts their rows in one call. Only for Pillarbox.
        batch: The number of events that may share a transaction, or None for the default. Only for Pillarbox.
        async_driver: Replaces psycopg in an async worker. Only for Pillarbox.
    """

    database: str
    queue: str
    log: str
    is_async: bool
    reads: bool
    waits: bool
    insert: Insert | None
    has_inbox: bool
    has_failures: bool
    connections: int | None
    concurrency: int | None
    takes_batches: bool
    batch: int | None
    async_driver: str | None

    def open_log(self) -> Callable[[dict[str, Any]], object]:
        """Return a function that records a payload as handled. Threads and forked processes can share it."""
        descriptor = os.open(self.log, os.O_WRONLY | os.O_APPEND)
        return lambda payload: os.write(descriptor, RECORD.pack(payload["number"], time.monotonic()))

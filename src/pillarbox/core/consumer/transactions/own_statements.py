"""Run Pillarbox's own statements on a worker's connection, between the transactions of its handlers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

from sqlalchemy import Connection
from sqlalchemy.exc import SQLAlchemyError

from pillarbox.core.consumer.transactions.connection_pool import OpenConnection
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.db.connections.execution_options import BEGIN_OPTION
from pillarbox.db.errors import ErrorKind, classify_error

T = TypeVar("T")

LOCK_WAIT_SECONDS: Final = 5
"""How long Pillarbox's own writes wait for a lock. Handlers keep the application's limit."""


class OwnStatements:
    """A `ParkingConnection` that runs each ``work`` in a transaction at READ COMMITTED. Raises SQLAlchemy's errors."""

    def __init__(self, inbox: InboxConnection) -> None:
        self.dialect = inbox.dialect
        self._inbox = inbox

    def read(self, work: Callable[[Connection], T]) -> T:
        opened = self._inbox.acquire()
        if self._inbox.is_configurable and not self.dialect.has_row_locks:
            opened.connection.execution_options(**{BEGIN_OPTION: "DEFERRED"})  # Do not take SQLite's write lock.
            self._inbox.require_reconnect()  # This discards the option afterwards.

        with self._transaction(opened):
            return work(opened.connection)

    def write(self, work: Callable[[Connection], T]) -> T:
        """Wait at most `LOCK_WAIT_SECONDS` for each lock. On SQLite, the engine's busy timeout limits the wait."""
        opened = self._inbox.acquire()
        timeouts = self.dialect.limit_transaction(lock_wait=LOCK_WAIT_SECONDS, idle=self._inbox.idle_timeout)
        with self._transaction(opened):
            if timeouts and self._inbox.is_configurable and opened.restore_timeouts_sql is None:
                opened.connection.exec_driver_sql(timeouts.apply)
                opened.restore_timeouts_sql = timeouts.restore

            return work(opened.connection)

    def write_in_one_round_trip(self, work: Callable[[Connection], T]) -> T:
        return self.write(work)

    def close(self) -> None:
        self._inbox.close()

    @contextmanager
    def _transaction(self, opened: OpenConnection) -> Iterator[None]:
        try:
            self._inbox.begin_read_committed(opened)
            yield
            self._inbox.commit()  # Also after a read, because psycopg discards its prepared statements at a rollback.
        except (SQLAlchemyError, OSError) as error:
            kind = classify_error(error)
            if kind is not ErrorKind.LOCK_CONFLICT:
                self._inbox.require_reconnect(after_failover=kind is ErrorKind.READ_ONLY)
            raise
        finally:
            self._inbox.end()

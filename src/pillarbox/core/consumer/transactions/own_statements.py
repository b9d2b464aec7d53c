"""The connections for a consumer's own statements: parking, claims and their renewal, gaps and positions.

These statements never run the application's code. On a server, they therefore use Pillarbox's own connections, which
are synchronous and have a timeout for each statement. Each call is one transaction, and raises SQLAlchemy's errors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, TypeVar

from sqlalchemy import Connection, exc

from pillarbox.core.consumer.transactions.connection_pool import OpenConnection
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection
from pillarbox.db.connections.execution_options import BEGIN_OPTION
from pillarbox.db.connections.sharing import SharedPool
from pillarbox.db.dialects import POSTGRES, dialect_of
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.errors import DatabaseError

T = TypeVar("T")

LOCK_WAIT_SECONDS: Final = 5
"""How long Pillarbox's own writes wait for a lock. Handlers keep the application's limit."""


class PooledParkingConnection:
    """Uses the process's `SharedPool`. An urgent one does not wait for slow statements."""

    def __init__(self, pool: SharedPool, *, is_urgent: bool) -> None:
        self.dialect = dialect_of(pool.engine)
        self._pool = pool
        self._is_urgent = is_urgent

    def read(self, work: Callable[[Connection], T]) -> T:
        return self._run(work, transaction=False)

    def write(self, work: Callable[[Connection], T]) -> T:
        return self._run(work, transaction=True)

    def write_in_one_round_trip(self, work: Callable[[Connection], T]) -> T:
        """Like `write`, but without a transaction on PostgreSQL, where ``work`` must have only one statement."""
        return self._run(work, transaction=self.dialect is not POSTGRES)

    def close(self) -> None:
        """Do nothing. No connection is held between calls."""

    def _run(self, work: Callable[[Connection], T], *, transaction: bool) -> T:
        try:
            return self._pool.run(partial(_run_work, work), transaction=transaction, periodic=self._is_urgent)
        except _RejectedError as rejection:
            raise rejection.error from rejection.error.__cause__
        except DatabaseError as error:  # The callers decide by the server's error code.
            raise error.__cause__ or exc.TimeoutError(error.message) from None


class _RejectedError(Exception):
    """Carries a statement's error past the pool, which then replaces only that connection.

    After an unknown error, the pool would replace all of them, which the database broker takes for a failover. Here,
    such an error usually comes from one event that the server cannot store.
    """

    def __init__(self, error: exc.DBAPIError) -> None:
        self.error = error


def _run_work(work: Callable[[Connection], T], connection: Connection) -> T:
    try:
        return work(connection)
    except exc.DBAPIError as error:
        if classify_error(error) is ErrorKind.UNKNOWN:
            raise _RejectedError(error) from error
        raise


class OwnStatements:
    """Uses an `InboxConnection` instead, at READ COMMITTED: on SQLite, and for a worker's own questions."""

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
        except (exc.SQLAlchemyError, OSError) as error:
            kind = classify_error(error)
            if kind is not ErrorKind.LOCK_CONFLICT:
                self._inbox.require_reconnect(after_failover=kind is ErrorKind.READ_ONLY)
            raise
        finally:
            self._inbox.end()


ParkingConnection = PooledParkingConnection | OwnStatements

"""A persistent connection, on which a read costs exactly one statement: no BEGIN, no ROLLBACK and no pool reset."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, Engine, Pool, exc

from pillarbox.db.connections.pooler import transaction_setup_sql
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import dialect_of
from pillarbox.db.error_translation import translate_error
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.db")
T = TypeVar("T")

MAX_CONNECTION_AGE: Final = 60.0
"""Seconds after which the connection is replaced."""

RunStatement = Callable[[Callable[[Connection], Any]], Any]
"""Takes a function that executes one SQL statement, calls it with a connection, and commits."""


@dataclass(eq=False)
class PersistentConnection:
    """A connection in autocommit mode. `write` sends its own BEGIN (READ COMMITTED) and COMMIT. Not thread-safe.

    After a failover, the old primary may keep answering without receiving new writes. The connection is therefore
    replaced after ``MAX_CONNECTION_AGE``. It is also replaced when the engine has discarded its pool, which happens
    after an error on another connection.

    Args:
        engine: The engine to take the connection from.
        transactions: Retries failed work and translates errors.
        on_connect: Checks each new connection before it is used. The second argument is True if an error ended the
            previous connection.
        on_access_denied: Called with the old connection and the error message if the server denies a new connection.
        keep_if_refused: Keep an old connection while no new one can be opened, as at the server's connection limit.
    """

    engine: Engine
    transactions: Transactions
    on_connect: Callable[[RunStatement, bool], object] | None = None
    on_access_denied: Callable[[Connection, str], None] | None = None
    keep_if_refused: bool = False

    def __post_init__(self) -> None:
        self._begin_sql = dialect_of(self.engine).begin
        self._connection: Connection | None = None
        self._setup_sql = ""  # Behind a connection pooler, each transaction has to repeat the session settings.
        self._pool: Pool | None = None
        self._opened_at = 0.0
        self._next: tuple[Pool, Connection] | None = None

    def read(self, work: Callable[[Connection], T]) -> T:
        """Run ``work``, which must not write. Like `write_in_autocommit`, this saves the BEGIN and the COMMIT."""
        return self.transactions.run_with_retries(lambda: self._attempt(self._run_statement, work))

    def write_in_autocommit(self, work: Callable[[Connection], T]) -> T:
        """Run ``work`` and commit each of its statements at once. Behind a pooler, they share one transaction."""
        return self.transactions.run_with_retries(lambda: self._attempt(self._run_statement, work))

    def write(self, work: Callable[[Connection], T]) -> T:
        """Run ``work`` in a transaction and commit. After a lost COMMIT response, ``work`` runs a second time."""
        return self.transactions.run_with_retries(lambda: self._attempt(self._run_in_transaction, work))

    def open_next(self) -> None:
        """Open the connection that is used next. The driver's error is raised as it is, and closes nothing.

        The connection is not returned to the engine's pool, which might then open yet another one and keep both.
        """
        self._next = self.engine.pool, self.engine.connect()

    def close(self) -> None:
        """Return the connection to the pool."""
        connection = self._connection
        self._connection = None
        if connection is None:
            return

        try:
            connection.close()
        except (exc.SQLAlchemyError, OSError) as error:
            log.debug("the connection was lost before it was closed: %s", error)

    def _attempt(self, run: Callable[[Connection, Callable[[Connection], T]], T], work: Callable[[Connection], T]) -> T:
        try:
            return run(self._connect(), work)
        except BaseException as error:
            if not _is_reusable_after(error):
                self.discard()
            raise

    def _run_statement(self, connection: Connection, work: Callable[[Connection], T]) -> T:
        if self._setup_sql:
            return self._run_in_transaction(connection, work)
        return work(connection)

    def _run_in_transaction(self, connection: Connection, work: Callable[[Connection], T]) -> T:
        begin_sql = self._begin_sql
        if self._setup_sql:
            begin_sql += f"; {self._setup_sql}"
        connection.exec_driver_sql(begin_sql)

        try:
            result = work(connection)
            connection.exec_driver_sql("COMMIT")
        except BaseException:
            self._roll_back(connection)
            raise
        return result

    def _roll_back(self, connection: Connection) -> None:
        try:
            connection.exec_driver_sql("ROLLBACK")
        except (exc.SQLAlchemyError, OSError) as error:
            log.debug("discarding the connection because the rollback failed: %s", error)
            self.discard()

    def _connect(self) -> Connection:
        if self._pool is not self.engine.pool:
            self.discard()
        elif time.monotonic() - self._opened_at > MAX_CONNECTION_AGE:
            error_kind = self._probe_new_connection()
            if error_kind is ErrorKind.UNAVAILABLE and self.keep_if_refused:
                self._opened_at = time.monotonic()
            else:
                self.discard()

        if self._connection is None:
            now = time.monotonic()
            pool, connection = self._next or (self.engine.pool, self.engine.connect())
            self._next = None
            self._connection = connection.execution_options(isolation_level="AUTOCOMMIT")
            self._setup_sql = transaction_setup_sql(connection)

            if self.on_connect is not None:
                try:
                    after_error = pool is not self._pool  # The engine replaces its pool after a connection error.
                    self.on_connect(lambda work: self._run_statement(connection, work), after_error)
                except BaseException:
                    self.discard()  # Never use a connection that has not passed the check.
                    raise

            self._pool = pool
            self._opened_at = now

        return self._connection

    def _probe_new_connection(self) -> ErrorKind | None:
        """Open a new connection, and return the kind of any error. If access is denied, call ``on_access_denied``.

        This runs before the old connection is closed, because after a password change, only the old connection can
        still record the error in the database.
        """
        old_connection = self._connection
        on_access_denied = self.on_access_denied
        if old_connection is None or not (on_access_denied or self.keep_if_refused):
            return None

        try:
            self.open_next()
        except (exc.SQLAlchemyError, OSError) as error:  # If the error persists, the next attempt raises it.
            kind = classify_error(error)
            if kind is ErrorKind.ACCESS_DENIED and on_access_denied:
                reason = str(translate_error(error, self.engine.url))
                with suppress(exc.SQLAlchemyError, OSError):  # A second error must not hide the access error.
                    self._run_statement(old_connection, lambda connection: on_access_denied(connection, reason))

            return kind

        return None

    def discard(self) -> None:
        """Close the connection instead of returning it to the pool."""
        connection = self._connection
        self._connection = None
        if connection is None:
            return

        try:
            connection.invalidate()
            connection.close()
        except (exc.SQLAlchemyError, OSError) as error:
            log.debug("a lost connection could not be closed: %s", error)


TransactionRunner = Transactions | PersistentConnection
"""Runs work on a connection. On SQLite, the relay keeps no connection and uses ``Transactions``."""


def _is_reusable_after(error: BaseException) -> bool:
    """Return False if the connection is lost, is connected to a read-only replica, or is in an unknown state."""
    fatal_kinds = (ErrorKind.UNAVAILABLE, ErrorKind.READ_ONLY, ErrorKind.UNKNOWN)
    return isinstance(error, Exception) and classify_error(error) not in fatal_kinds

"""The connection on which a consumer runs handlers, and the guard that stops them from ending its transaction.

A handler's writes must commit together with the *inbox record*, the row that marks the event as handled.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, Self, TypeVar

from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import DBAPIError, OperationalError, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from pillarbox.consumer.handling.handler_timeout import (
    HandlerWatchdog,
    Interrupter,
    TaskInterrupter,
    ThreadInterrupter,
    cancel_statement,
)
from pillarbox.consumer.handling.handlers import Handler, HandlerArgument
from pillarbox.db.application.transaction_state import driver_of, ends_transaction
from pillarbox.db.connections.engines import BEGIN_OPTION
from pillarbox.db.connections.network_timeouts import (
    copy_engine_with_timeouts,
    set_client_timeouts,
    set_server_timeouts,
)
from pillarbox.db.connections.pooler import disable_prepare_behind_pooler
from pillarbox.db.dialects import dialect_of
from pillarbox.db.errors import rejects_all_writes, translate_error
from pillarbox.db.inspection import check_schema
from pillarbox.errors import HandlerEndedTransactionError, HandlerTimeoutError, InvalidConsumerError
from pillarbox.text.logs import get_logger

T = TypeVar("T")

_log = get_logger("pillarbox.consumer")

IDLE_TIMEOUT_SECONDS: Final = 600.0
"""The server ends a transaction that is idle for this long, so that a hung consumer cannot keep its locks.
A transaction is also idle while its handler calls another service, but such calls normally take far less time."""

LOCK_WAIT_SECONDS: Final = 5
"""How long a statement in `InboxConnection.write` waits for a lock. Handlers keep the application's own limit."""


class InboxConnection:
    """Keeps one connection open until it breaks, so that the isolation level does not have to be set for each event.

    The level is READ COMMITTED. With MySQL's default, REPEATABLE READ, inbox records would take gap locks and
    consumers would block each other.
    """

    reads_committed = True
    """False if handlers' transactions do not run at READ COMMITTED, which only a Django project can cause.
    Read it after `begin` or `write`."""

    @staticmethod
    def prepare_engine(engine: Engine) -> Engine:
        """Return the engine for a consumer. On a server, that is a copy with timeouts and without a pool."""
        return copy_engine_with_timeouts(engine) if dialect_of(engine).has_server else engine

    def __init__(self, engine: Engine, watchdog: HandlerWatchdog | None = None) -> None:
        self.engine = engine
        self.dialect = dialect_of(engine)
        handler_timeout = watchdog.timeout if watchdog is not None else None
        self.idle_timeout = max(IDLE_TIMEOUT_SECONDS, 2 * (handler_timeout or 0.0))
        self._write_timeouts = self.dialect.limit_transaction(lock_wait=LOCK_WAIT_SECONDS, idle=self.idle_timeout)
        self._restore_timeouts_sql: str | None = None  # Set while the session has the timeouts of write().
        self._watchdog = watchdog
        self._connection: Connection | None = None
        self._guard: TransactionGuard | None = None
        self._must_reconnect = False
        self._last_used_at = 0.0

    @property
    def guard(self) -> TransactionGuard:
        assert self._guard is not None, "call begin() first"
        return self._guard

    @property
    def lost(self) -> bool:
        """True if the current connection is broken."""
        return self._connection is not None and self._connection.invalidated

    def is_outage(self, error: BaseException) -> bool:
        """Return whether a handler's error was caused by the database, and would occur for any event."""
        return self.rejects_writes(error) or self.lost or self._is_driver_busy()

    def rejects_writes(self, error: BaseException) -> bool:
        """Return whether a handler or a commit failed because the database is read-only or its disk is full.

        Unlike a lost connection, which the handler itself may have caused, this never counts as an attempt.
        """
        return rejects_all_writes(error)

    def _is_driver_busy(self) -> bool:
        """Return True if the driver is still busy. libpq may report this if the connection broke during a send."""
        connection = self._connection
        if connection is None or connection.closed or connection.invalidated:
            return False
        return driver_of(connection).busy(connection)

    def check(self) -> None:
        """Check that the consumer can use the database.

        Raises:
            DatabaseUnavailableError: The database cannot be reached (PB-004).
            TablesMissingError: The inbox is not installed (PB-006).
            AccessDeniedError: The credentials were rejected (PB-008).
            InvalidConsumerError: The engine is in autocommit mode (PB-041).
        """
        is_sqlite = not self.dialect.has_row_locks
        try:
            connection = self._connect()
            if is_sqlite:  # do not wait for the write lock, which could time out on a busy database
                connection.execution_options(**{BEGIN_OPTION: "DEFERRED"})
            check_schema(connection, part="inbox")
            if driver_of(connection).autocommits(connection):
                raise InvalidConsumerError(
                    "The consumer's engine is in AUTOCOMMIT mode, so a handler's writes would not commit together "
                    "with the inbox record.",
                    fix="Give the consumer an engine without isolation_level='AUTOCOMMIT'.",
                )
            connection.rollback()
            if is_sqlite:
                self.close()  # discard the DEFERRED option, because later transactions must lock at BEGIN
        except DBAPIError as error:
            self.close()
            raise translate_error(error, self.engine.url) from error

    def connect(self) -> Self:
        """Connect if necessary. Raises SQLAlchemy's errors."""
        if self._connection is None or self._connection.closed:
            self._connect()
        return self

    def begin(self, session_class: type[Any] | None = None) -> Session:
        """Return a new session on the connection, connecting first if necessary. Raises SQLAlchemy's errors."""
        connection = self._connect()
        if self._restore_timeouts_sql:
            try:
                with connection.begin():
                    connection.exec_driver_sql(self._restore_timeouts_sql)
            except BaseException:
                self.close()
                raise
            self._restore_timeouts_sql = None
        return self._make_session(connection, session_class)

    def write(self, work: Callable[[Connection], T]) -> T:
        """Run ``work`` in a separate transaction and commit it. Raises SQLAlchemy's errors.

        The transaction is READ COMMITTED, has the idle timeout, and waits at most `LOCK_WAIT_SECONDS` for each lock.
        On SQLite, the engine's busy timeout limits the wait.
        """
        return self.write_in_session(lambda session: work(session.connection()))

    def write_in_session(self, work: Callable[[Session], T], session_class: type[Any] | None = None) -> T:
        """Like `write`, but pass a session that `call` accepts."""
        session = self._make_session(self._connect(), session_class)
        try:
            self._prepare_write(session.connection())
            result = work(session)
            session.commit()
            return result
        finally:
            self.end(session)

    def read(self, work: Callable[[Connection], T]) -> T:
        """Run ``work``, which must not write, in a separate transaction. Raises SQLAlchemy's errors."""
        connection = self._connect()
        if not self.dialect.has_row_locks:  # Do not take SQLite's write lock, and discard this option afterwards.
            connection.execution_options(**{BEGIN_OPTION: "DEFERRED"})
            self.require_reconnect()
        session = self._make_session(connection, None)
        try:
            result = work(session.connection())
            session.commit()  # psycopg discards its prepared statements after a rollback.
            return result
        finally:
            self.end(session)

    def _prepare_write(self, connection: Connection) -> None:
        if self._write_timeouts is not None and self._restore_timeouts_sql is None:
            connection.exec_driver_sql(self._write_timeouts.apply)
            self._restore_timeouts_sql = self._write_timeouts.restore

    def _make_session(self, connection: Connection, session_class: type[Any] | None) -> Session:
        # close_resets_only=False makes a closed session unusable. Otherwise a thread that a handler left running could
        # write into the next event's transaction.
        session: Session = (session_class or Session)(bind=connection, close_resets_only=False)
        return session

    def call(self, handler: Handler, events: Sequence[HandlerArgument], session: Session | None) -> None:
        """Run a handler in the session's transaction, or without one. It may raise HandlerTimeoutError (PB-049)."""
        if self._watchdog is None:
            self._call(handler, events, session)
        else:
            interrupter = ThreadInterrupter(self._cancel_statement)
            self._run_with_watchdog(handler, events, lambda: self._call(handler, events, session), interrupter)

    @contextmanager
    def without_transaction(self) -> Iterator[None]:
        """Surround handlers that run without a transaction. They may take hours, so do not keep a connection."""
        self.close()
        yield

    def _run_with_watchdog(
        self, handler: Handler, events: Sequence[HandlerArgument], run: Callable[[], None], interrupter: Interrupter
    ) -> None:
        assert self._watchdog is not None
        try:
            self._watchdog.run(handler.describe_call(events), run, interrupter)
        except HandlerTimeoutError:
            self.require_reconnect()  # the interrupt may have left the driver in an inconsistent state
            raise

    def _call(self, handler: Handler, events: Sequence[HandlerArgument], session: Session | None) -> None:
        result = handler.call(events, session, lambda: session and session.connection())
        if hasattr(result, "__await__"):
            raise TypeError(f"The handler {handler.name!r} returned an awaitable, which will never be awaited.")

    def _cancel_statement(self) -> None:
        if self._connection is not None and self.guard.in_statement:
            cancel_statement(self._connection)

    def end(self, session: Session) -> None:
        """Roll back uncommitted work, and close the connection if it may be in a bad state."""
        connection, self._last_used_at = self._connection, time.monotonic()
        try:
            session.close()
            if connection is not None and not connection.closed:
                if self.guard.left_open and not connection.invalidated:
                    connection.connection.rollback()
                connection.rollback()
        except SQLAlchemyError as error:
            _log.debug("rolling back failed: %s", error)
            self._must_reconnect = True
        if self._must_reconnect or self.guard.left_open or connection is None or connection.closed or self.lost:
            self.close()

    def require_reconnect(self, *, after_failover: bool = False) -> None:
        """Use a new connection for the next event. After a failover, also discard the pooled connections."""
        self._must_reconnect = True
        if after_failover:
            self.engine.dispose()

    def close(self) -> None:
        """Disconnect from the server. On SQLite, return the connection to its pool."""
        connection, may_be_broken = self._connection, self._must_reconnect
        self._connection, self._guard, self._must_reconnect, self._restore_timeouts_sql = None, None, False, None
        if connection is None or connection.closed:
            return
        try:
            if self.dialect.has_server and not connection.invalidated:
                if may_be_broken:
                    connection.invalidate()  # close() would leave the session open if its rollback failed
                else:
                    connection.detach()  # the pool must not reuse a session that has these timeouts
            connection.close()
        except SQLAlchemyError as error:
            _log.debug("closing a database connection failed: %s", error)

    def _connect(self) -> Connection:
        # Do not reuse a connection that was idle for long: the server or a load balancer may have closed it silently.
        recently_used = time.monotonic() - self._last_used_at <= IDLE_TIMEOUT_SECONDS / 2
        connection = self._connection
        if recently_used and connection is not None and not connection.closed and not connection.invalidated:
            return connection
        self.close()
        connection = self._open()
        try:
            if self.dialect.has_server:  # SQLite needs no settings, and has only one isolation level
                set_client_timeouts(connection)
                with connection.begin():
                    self._configure(connection)
                connection = connection.execution_options(isolation_level="READ COMMITTED")
        except self.engine.dialect.loaded_dbapi.Error as error:
            # The pooled connection was broken. SQLAlchemy does not wrap the driver's error when it sets the isolation
            # level, so wrap the error here.
            connection.invalidate(error)
            connection.close()
            raise OperationalError("(setting the isolation level)", None, error, connection_invalidated=True) from error
        except BaseException:
            connection.close()
            raise
        self._connection, self._guard, self._last_used_at = connection, TransactionGuard(connection), time.monotonic()
        return connection

    def _open(self) -> Connection:
        try:
            return self.engine.connect()
        except OSError as error:  # SQLAlchemy does not wrap asyncpg's timeouts and network errors
            raise OperationalError("(connecting)", None, error) from error

    def _configure(self, connection: Connection) -> None:
        """Prepare a new connection to a server. This runs inside a transaction."""
        disable_prepare_behind_pooler(connection)
        set_server_timeouts(connection, self.idle_timeout)


class AsyncInboxConnection(InboxConnection):
    """Gives async handlers an AsyncSession or AsyncConnection. Its methods must be called from a greenlet."""

    def __init__(self, engine: AsyncEngine, watchdog: HandlerWatchdog | None = None) -> None:
        super().__init__(engine.sync_engine, watchdog)
        self._async_engine = engine
        self._async_wrappers: tuple[AsyncConnection, AsyncSession] | None = None

    def _make_session(self, connection: Connection, session_class: type[Any] | None) -> Session:
        async_connection = AsyncConnection(self._async_engine, connection)
        session: AsyncSession = (session_class or AsyncSession)(bind=async_connection, close_resets_only=False)
        self._async_wrappers = (async_connection, session)
        return session.sync_session

    def call(self, handler: Handler, events: Sequence[HandlerArgument], session: Session | None) -> None:
        """Run an async handler to completion, in a separate task so that it can be cancelled."""
        connection, async_session = self._async_wrappers if session and self._async_wrappers else (None, None)
        coroutine: Any = handler.call(events, async_session, lambda: connection)
        interrupter = TaskInterrupter(asyncio.ensure_future(coroutine))
        if self._watchdog is None:
            interrupter.wait()
        else:
            self._run_with_watchdog(handler, events, interrupter.wait, interrupter)


class TransactionGuard:
    """Stops handlers from committing the consumer's transaction, and detects when they have ended it anyway.

    The guard rejects a commit before it reaches the server. It also rejects statements that would end the transaction,
    such as DDL on MySQL or the SQL text COMMIT. If a statement ends the transaction indirectly, the guard detects that
    afterwards, provided that the driver reports the transaction's state. The guard cannot reject a rollback,
    because SQLAlchemy itself rolls back after a failed flush. Instead, the guard reports the rollback after the
    handler returns. Savepoints are allowed.

    Attributes:
        left_open: The guard has rejected a commit. SQLAlchemy now considers the transaction finished, but it is still
            open on the server.
        ended_on_server: The transaction has ended on the server without SQLAlchemy noticing. Earlier writes,
            including the inbox record, may have been committed.
    """

    def __init__(self, connection: Connection) -> None:
        self._active = self._was_open = False
        self._violation: str | None = None
        self.left_open = False
        self.ended_on_server = False
        self._unfinished_statements = 0  # statements that are still running, or that raised an error
        self._connection = connection
        self._is_in_transaction = driver_of(connection).in_transaction
        self._has_failed_transaction = driver_of(connection).failed
        event.listen(connection, "commit", self._on_commit)
        event.listen(connection, "rollback", self._on_rollback)
        event.listen(connection, "before_cursor_execute", self._before_statement)
        event.listen(connection, "after_cursor_execute", self._after_statement)

    @contextmanager
    def protect(self, session: Session) -> Iterator[None]:
        """Protect the transaction until the block ends."""
        self._active, self._violation, self.ended_on_server, self._unfinished_statements = True, None, False, 0
        self._was_open = self._is_open()
        event.listen(session, "before_commit", self._on_session_commit)
        try:
            yield
        finally:
            event.remove(session, "before_commit", self._on_session_commit)
            self._active = False

    @contextmanager
    def statement(self, sql: str) -> Iterator[None]:
        """Check a statement that uses the same connection but bypasses SQLAlchemy, as Django's ORM does."""
        self._before_statement(self._connection, None, sql)
        yield
        self._after_statement(self._connection, None, sql)

    @property
    def in_statement(self) -> bool:
        """True while a statement is running. The thread that enforces the handler timeout reads this."""
        return self._unfinished_statements > 0

    @property
    def statement_failed(self) -> bool:
        """True if a statement has failed inside ``protect()``.

        The transaction's writes may then be lost even though the handler caught the error. PostgreSQL silently turns
        the COMMIT into a rollback, and MySQL continues in a new transaction after a deadlock.
        """
        return self._unfinished_statements > 0 or self._has_failed_transaction(self._connection)

    def check(self, handler_name: str) -> None:
        """Raise HandlerEndedTransactionError (PB-043) if the handler has ended the transaction."""
        if self._violation is None and self._was_open and not self._is_open():
            self.ended_on_server, self._violation = True, "ended the transaction through the driver's own connection"
        if self._violation is not None:
            raise HandlerEndedTransactionError(f"The handler {handler_name!r} {self._violation}.")

    def _is_open(self) -> bool:
        if self._connection.closed or self._connection.invalidated:
            return True  # do not blame the handler; the commit will fail with the real error
        return self._is_in_transaction(self._connection) is not False  # None means that the driver cannot tell

    def _on_session_commit(self, session: Session) -> None:
        if not session.in_nested_transaction():
            self._reject_commit()

    def _on_commit(self, _connection: Connection) -> None:
        if self._active:
            self.left_open = True
            self._reject_commit()

    def _on_rollback(self, _connection: Connection) -> None:
        if self._active and self._violation is None:
            self._violation = "rolled back or closed the session (or caught a failed flush, which also rolls back)"

    def _before_statement(self, connection: Connection, _cursor: Any, statement: str, *_args: Any) -> None:
        if self._active and ends_transaction(statement, connection.dialect.name):
            self._violation = f"tried to end the transaction with {_first_words(statement)!r}"
            raise HandlerEndedTransactionError(
                f"A handler {self._violation}.", fix="Remove that statement, or run it on a separate connection."
            )
        self._unfinished_statements += 1

    def _after_statement(self, connection: Connection, _cursor: Any, statement: str, *_args: Any) -> None:
        self._unfinished_statements -= 1
        if self._active and self._is_in_transaction(connection) is False:
            self.ended_on_server = True
            self._violation = (
                f"ended the transaction with {_first_words(statement)!r}; its earlier writes may have been committed"
            )
            raise HandlerEndedTransactionError(f"A handler {self._violation}.")

    def _reject_commit(self) -> None:
        self._violation = "called commit()"
        raise HandlerEndedTransactionError("A handler called commit() on the consumer's transaction.")


def _first_words(statement: str) -> str:
    return " ".join(statement.split()[:3])

"""A worker's own database connection, and the guard that keeps its transaction the consumer's."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, TypeVar

from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import DBAPIError, OperationalError, SQLAlchemyError
from sqlalchemy.orm import Session

from pillarbox.consumer.handler_timeout import HandlerWatchdog, ThreadInterrupt, cancel_statement
from pillarbox.consumer.handlers import Handler
from pillarbox.consumer.received import Received
from pillarbox.db.engines import BEGIN_OPTION
from pillarbox.db.errors import rejects_all_writes, translate_error
from pillarbox.db.inspection import check_schema
from pillarbox.db.pooler import disable_prepare_behind_pooler
from pillarbox.db.transaction_state import driver_of, ends_transaction
from pillarbox.errors import HandlerEndedTransactionError, HandlerTimeoutError, InvalidConsumerError
from pillarbox.logs import get_logger

T = TypeVar("T")

_log = get_logger("pillarbox.consumer")

SILENT_SECONDS: Final = 600.0
"""After them the server ends a transaction that sends nothing. Most handlers that call somebody else have an answer
long before that."""


class InboxConnection:
    """Keeps one connection of ``engine`` as long as it works, so that its isolation level is set once, not per event.

    READ COMMITTED: under MySQL's default, REPEATABLE READ, marks would lock gaps and consumers wait for one another.
    """

    pool_setting = "pool_size={size} on the engine"
    """How a user enlarges the pool, for error messages."""

    @staticmethod
    def get_pool_size(engine: Engine) -> int | None:
        """Return the maximum number of connections that the engine can open, or None if there is no limit."""
        size, overflow = getattr(engine.pool, "size", None), getattr(engine.pool, "_max_overflow", None)
        if not callable(size) or not isinstance(overflow, int) or overflow < 0 or size() == 0:
            return None
        return int(size()) + overflow

    def __init__(self, engine: Engine, watchdog: HandlerWatchdog | None = None) -> None:
        self.engine = engine
        self._watchdog = watchdog
        self._connection: Connection | None = None
        self._guard: TransactionGuard | None = None
        self._distrusted = False
        self._used = 0.0

    @property
    def guard(self) -> TransactionGuard:
        """The guard of the connection in use."""
        assert self._guard is not None, "begin() comes first"
        return self._guard

    @property
    def may_be_silent(self) -> float:
        """Seconds for which a transaction may send nothing before the server ends it, and with it the locks of a
        process that is frozen in a handler."""
        limit = self._watchdog.seconds if self._watchdog is not None else None
        return max(SILENT_SECONDS, 2 * (limit or 0.0))

    @property
    def lost(self) -> bool:
        """True when the connection in use broke."""
        return self._connection is not None and self._connection.invalidated

    def is_outage(self, error: BaseException) -> bool:
        """Whether a handler's error is the database's fault, and would be the same for any event."""
        return self.lost or rejects_all_writes(error) or self._is_stuck

    @property
    def _is_stuck(self) -> bool:
        """If a connection breaks while psycopg sends a statement, libpq can go on reporting it as busy, not closed."""
        connection = self._connection
        if connection is None or connection.closed or connection.invalidated:
            return False
        return driver_of(connection).busy(connection)

    def check(self) -> None:
        """Raise TablesMissingError (PB-006), or why the database cannot be reached (PB-004, PB-008)."""
        try:
            connection = self._connect()
            looking = self.engine.dialect.name == "sqlite"
            if looking:  # without the write lock, for which a busy database could let it wait until it gives up
                connection.execution_options(**{BEGIN_OPTION: "DEFERRED"})
            check_schema(connection, part="inbox")
            if driver_of(connection).autocommits(connection):
                raise InvalidConsumerError(
                    "The consumer's engine is in AUTOCOMMIT: mark and handler's writes would not commit together.",
                    fix="Give the consumer an engine without isolation_level='AUTOCOMMIT'.",
                )
            connection.rollback()
            if looking:
                self.close()
        except DBAPIError as error:
            self.close()
            raise translate_error(error, self.engine.url) from error

    def begin(self, kind: type[Any] | None = None) -> Session:
        """A session (of the class ``kind``) on the connection, no statement sent yet. Raises SQLAlchemy's errors when
        none can be opened."""
        return self._make_session(self._connect(), kind)

    def write(self, work: Callable[[Connection], T]) -> T:
        """Run ``work`` in a transaction of its own and commit. Raises SQLAlchemy's errors."""
        session = self.begin()
        try:
            result = work(session.connection())
            session.commit()
            return result
        finally:
            self.end(session)

    def _make_session(self, connection: Connection, kind: type[Any] | None) -> Session:
        # Closed for good at the end: what a handler left running would else write into the next event's transaction.
        session: Session = (kind or Session)(bind=connection, close_resets_only=False)
        return session

    def call(self, handler: Handler, events: Sequence[Received[Any]], session: Session) -> None:
        """Run a handler in the session's transaction; HandlerTimeoutError (PB-049) when it is under watch and too slow."""
        if self._watchdog is None:
            self._call(handler, events, session)
            return
        try:
            self._watchdog.run(
                handler.at(events), lambda: self._call(handler, events, session), ThreadInterrupt(self._cancel)
            )
        except HandlerTimeoutError:
            self.distrust()  # who knows where it was interrupted
            raise

    def _call(self, handler: Handler, events: Sequence[Received[Any]], session: Session) -> None:
        answer = handler.call(events, session, session.connection)
        if hasattr(answer, "__await__"):
            raise TypeError(f"The handler {handler.name!r} returned an awaitable, which nobody will await.")

    def _cancel(self) -> None:
        if self._connection is not None and self.guard.in_statement:
            cancel_statement(self._connection)

    def end(self, session: Session) -> None:
        """Roll back what was not committed, and forget the connection when it can no longer be trusted."""
        connection, self._used = self._connection, time.monotonic()
        try:
            session.close()
            if connection is not None and not connection.closed:
                if self.guard.left_open and not connection.invalidated:
                    connection.connection.rollback()
                connection.rollback()
        except SQLAlchemyError as error:
            _log.debug("rolling back failed: %s", error)
            self._distrusted = True
        if self._distrusted or self.guard.left_open or connection is None or connection.closed or self.lost:
            self.close()

    def distrust(self, *, elsewhere: bool = False) -> None:
        """Take a new connection for the next event; ``elsewhere``: the same address may lead to another server now."""
        self._distrusted = True
        if elsewhere:
            self.engine.dispose()

    def close(self) -> None:
        """Give the connection back to its pool; on MySQL end it, since its limit is not for others."""
        connection, self._connection, self._guard, self._distrusted = self._connection, None, None, False
        if connection is None or connection.closed:
            return
        try:
            if self._ends_silence and not connection.invalidated:
                connection.detach()
            connection.close()
        except SQLAlchemyError as error:
            _log.debug("closing a database connection failed: %s", error)

    @property
    def _ends_silence(self) -> bool:
        """MySQL and MariaDB know a limit for silent sessions only; PostgreSQL's comes with each mark."""
        return self.engine.dialect.name in ("mysql", "mariadb")

    def _connect(self) -> Connection:
        # One that nobody used for long may be gone without a word: by the limit below, or in a load balancer.
        quiet = time.monotonic() - self._used > SILENT_SECONDS / 2
        if (
            not quiet
            and self._connection is not None
            and not self._connection.closed
            and not self._connection.invalidated
        ):
            return self._connection
        self.close()
        connection = self.engine.connect()
        try:
            disable_prepare_behind_pooler(connection)
            if self._ends_silence:
                limit = f"CAST(LEAST(@@wait_timeout, {self.may_be_silent:.0f}) AS UNSIGNED)"
                connection.exec_driver_sql(f"SET SESSION wait_timeout = {limit}")
            connection.rollback()
            if self.engine.dialect.name != "sqlite":  # which has one level only
                connection = connection.execution_options(isolation_level="READ COMMITTED")
        except self.engine.dialect.loaded_dbapi.Error as error:
            # A pooled connection that broke meanwhile: SQLAlchemy sets the level below where it translates errors.
            connection.invalidate(error)
            connection.close()
            raise OperationalError("(setting the isolation level)", None, error, connection_invalidated=True) from error
        except BaseException:
            connection.close()
            raise
        self._connection, self._guard, self._used = connection, TransactionGuard(connection), time.monotonic()
        return connection


class TransactionGuard:
    """Watches one connection. While handlers run, a COMMIT is refused before it reaches the server.

    A rollback cannot be refused (a failed flush rolls back, too), so it is noted and reported when the handler returns.
    A statement that would end the transaction (DDL on MySQL, a COMMIT sent as text) is refused, too; one that hides it
    is noticed afterwards, where the driver tells. Savepoints are free to use.

    A statement that failed may have undone the whole transaction, even where the handler swallowed its error:
    PostgreSQL answers COMMIT by a silent rollback then, MySQL goes on after a deadlock in a new transaction.
    ``doubtful`` says that there was one.

    ``left_open``: SQLAlchemy believes that the transaction is over, on the server it goes on. ``ended_on_server``: the
    other way round; what was written before, the mark included, may stand committed.
    """

    def __init__(self, connection: Connection) -> None:
        self._watching = self._was_open = False
        self._ended: str | None = None
        self.left_open = False
        self.ended_on_server = False
        self._unfinished = 0  # statements that were sent and did not return
        self._connection = connection
        self._in_transaction = driver_of(connection).in_transaction
        self._failed = driver_of(connection).failed
        event.listen(connection, "commit", self._on_commit)
        event.listen(connection, "rollback", self._on_rollback)
        event.listen(connection, "before_cursor_execute", self._before_statement)
        event.listen(connection, "after_cursor_execute", self._on_statement)

    @contextmanager
    def watch(self, session: Session) -> Iterator[None]:
        """While this is open, the transaction belongs to the consumer."""
        self._watching, self._ended, self.ended_on_server, self._unfinished = True, None, False, 0
        self._was_open = self._is_open()
        event.listen(session, "before_commit", self._on_session_commit)
        try:
            yield
        finally:
            event.remove(session, "before_commit", self._on_session_commit)
            self._watching = False

    @contextmanager
    def statement(self, sql: str) -> Iterator[None]:
        """Around a statement that goes over the same connection, and not through SQLAlchemy."""
        self._before_statement(self._connection, None, sql)
        yield
        self._on_statement(self._connection, None, sql)

    @property
    def in_statement(self) -> bool:
        """True while a statement is with the server; asked from another thread."""
        return self._unfinished > 0

    @property
    def doubtful(self) -> bool:
        """True when a statement failed since the watch began."""
        return self._unfinished > 0 or self._failed(self._connection)

    def check(self, handler: str) -> None:
        """Raise HandlerEndedTransactionError (PB-043) when the transaction did not survive ``handler``."""
        if self._ended is None and self._was_open and not self._is_open():
            self.ended_on_server, self._ended = True, "ended the transaction through the driver's own connection"
        if self._ended is not None:
            raise HandlerEndedTransactionError(f"The handler {handler!r} {self._ended}.")

    def _is_open(self) -> bool:
        """A connection that is lost or closed tells so by itself, at the commit."""
        gone = self._connection.closed or self._connection.invalidated
        return gone or self._in_transaction(self._connection) is not False

    def _on_session_commit(self, session: Session) -> None:
        if not session.in_nested_transaction():
            self._refuse()

    def _on_commit(self, _connection: Connection) -> None:
        if self._watching:
            self.left_open = True
            self._refuse()

    def _on_rollback(self, _connection: Connection) -> None:
        if self._watching and self._ended is None:
            self._ended = "rolled back or closed the session (or caught a failed flush, which rolls back, too)"

    def _before_statement(self, connection: Connection, _cursor: Any, statement: str, *_rest: Any) -> None:
        if self._watching and ends_transaction(statement, connection.dialect.name):
            self._ended = f"was about to end the transaction by {' '.join(statement.split()[:3])!r}"
            raise HandlerEndedTransactionError(
                f"A handler {self._ended}.", fix="Leave that out, or run it over a connection of its own."
            )
        self._unfinished += 1

    def _on_statement(self, connection: Connection, _cursor: Any, statement: str, *_rest: Any) -> None:
        self._unfinished -= 1
        if self._watching and self._in_transaction(connection) is False:
            self.ended_on_server = True
            words = " ".join(statement.split()[:3])
            self._ended = f"ended the transaction by {words!r}; what was written before that may stand committed"
            raise HandlerEndedTransactionError(f"A handler {self._ended}.")

    def _refuse(self) -> None:
        self._ended = "called commit()"
        raise HandlerEndedTransactionError("A handler called commit() on the consumer's transaction.")

"""Opens or borrows a worker's connection to the application's database, and gives it back."""

from __future__ import annotations

import time
from typing import Final

from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import DBAPIError, OperationalError

from pillarbox.brokers.greenlets import detect_monkey_patching
from pillarbox.core.consumer.transactions.connection_pool import Borrower, OpenConnection
from pillarbox.core.consumer.transactions.isolation import Isolation, level_error
from pillarbox.core.inbox.sql.own_schema import pin_inbox_schema
from pillarbox.core.inbox.sql.records import QUALIFY_KEY
from pillarbox.db.application.transaction_state import driver_of
from pillarbox.db.connections.execution_options import BEGIN_OPTION
from pillarbox.db.connections.network_timeouts import (
    copy_engine_with_timeouts,
    reset_idle_timeout,
    set_client_timeouts,
    set_server_timeouts,
)
from pillarbox.db.connections.pooler import disable_prepare_behind_pooler
from pillarbox.db.connections.round_trips import CombinedStatements, add_commit_hook, calls_send_commit
from pillarbox.db.dialects import dialect_of
from pillarbox.db.error_translation import translate_error
from pillarbox.db.inspection import check_schema
from pillarbox.db.migrations.revision import refuse_outdated_tables
from pillarbox.errors import InvalidConsumerError, TablesMissingError
from pillarbox.guards.handling.transaction_guard import TransactionGuard

IDLE_TIMEOUT_SECONDS: Final = 600.0
"""The server ends a transaction that is idle for this long, so that a hung consumer cannot keep its locks.
A transaction is also idle while its handler calls another service, but such calls normally take far less time."""

PING_AFTER_SECONDS: Final = 2.0
"""A pooled connection that was unused for this long is tested first. A server or a proxy may have closed it."""


def copy_engine(engine: Engine) -> Engine:
    """Return a copy for handlers: with timeouts, without a pool, and with the hook that `CombinedStatements` needs."""
    copy = copy_engine_with_timeouts(engine)
    if engine.dialect.driver == "psycopg":
        copy.dialect = add_commit_hook(engine.dialect)
    return copy


def _combine_statements(connection: Connection) -> CombinedStatements | None:
    qualify = connection.info.get(QUALIFY_KEY)
    if qualify is None or not calls_send_commit(connection.dialect):
        return None
    if detect_monkey_patching():  # libpq would block all greenlets.
        return None
    return CombinedStatements(connection, qualify)


class BorrowedConnection:
    """Holds the connection of one worker, and replaces it when it is broken, stale or in an unknown state.

    With a ``borrower``, it takes a connection from that pool for each transaction. Otherwise it keeps one connection
    until `close`.
    """

    is_configurable = True  # A test's connection must keep its options and timeouts.

    @staticmethod
    def prepare_engine(engine: Engine) -> Engine:
        """Return the engine for a consumer. On a server, that is a copy with timeouts and without a pool."""
        return copy_engine(engine) if dialect_of(engine).has_server else engine

    def __init__(self, engine: Engine, borrower: Borrower | None, handler_timeout: float | None) -> None:
        self.engine = engine
        self.dialect = dialect_of(engine)
        self.idle_timeout = max(IDLE_TIMEOUT_SECONDS, 2 * (handler_timeout or 0.0))

        self._borrower = borrower
        self._opened: OpenConnection | None = None
        self._must_reconnect = self._server_failed = False

    @property
    def _connection(self) -> Connection | None:
        return self._opened.connection if self._opened else None

    @property
    def guard(self) -> TransactionGuard:
        assert self._opened is not None, "call begin() first"
        return self._opened.guard

    @property
    def lost(self) -> bool:
        """True if the current connection is broken."""
        return self._connection is not None and self._connection.invalidated

    def check(self) -> None:
        """Check that the consumer can use the database.

        Raises:
            DatabaseUnavailableError: The database cannot be reached (PB-004).
            TablesMissingError: The inbox is not installed (PB-006).
            SchemaMismatchError: The inbox is older than this release (PB-007).
            AccessDeniedError: The credentials were rejected (PB-008).
            InvalidConsumerError: The engine is in autocommit mode (PB-041).
        """
        is_sqlite = not self.dialect.has_row_locks
        try:
            connection = self.acquire().connection
            if is_sqlite:  # do not wait for the write lock, which could time out on a busy database
                connection.execution_options(**{BEGIN_OPTION: "DEFERRED"})

            check_schema(connection, part="inbox")
            refuse_outdated_tables(connection, "inbox")
            if driver_of(connection).autocommits(connection):
                raise InvalidConsumerError(
                    "The consumer's engine is in AUTOCOMMIT mode, so a handler's writes would not commit together "
                    "with the inbox record.",
                    fix="Give the consumer an engine without isolation_level='AUTOCOMMIT'.",
                )

            connection.rollback()
            if is_sqlite:
                self.close()  # discard the DEFERRED option, because later transactions must lock at BEGIN

            self.release()
        except DBAPIError as error:
            self.close()
            raise translate_error(error, self.engine.url) from error
        except TablesMissingError:
            self.close()  # Only a new connection finds the schema in which the inbox will be installed.
            raise

    def release(self) -> None:
        """Give the connection back to its pool, if it has one. Close it instead if it may be in a bad state.

        A connection on which the next transaction has already begun stays with this worker.
        """
        opened = self._opened
        if opened is None or self._must_reconnect or not self._is_reusable(opened):
            self.close()
            return

        opened.reset_tenant()
        opened.used_at = time.monotonic()
        if self._borrower is not None and not (opened.combined and opened.combined.has_begun_early):
            self._use(None)
            self._borrower.pool.give_back(self._borrower)

    def require_reconnect(self, *, after_failover: bool = False) -> None:
        """Do not use the current connection again. After a failover, also discard the pooled connections."""
        if self._opened is not None:
            self._must_reconnect = True
            if after_failover:
                self._server_failed = True

    def close(self) -> None:
        """Close the current connection. With a pool, there is none between two transactions."""
        opened = self._opened
        may_be_broken = self._must_reconnect
        server_failed = self._server_failed or self.lost
        self._must_reconnect = self._server_failed = False
        try:
            if opened is not None:
                opened.close(may_be_broken=may_be_broken)
        finally:
            self._use(None)
            if self._borrower is not None:
                self._borrower.pool.give_back(self._borrower, is_closed=opened is not None)

        if server_failed and self._borrower is not None:
            self._borrower.pool.close_free()

    def _use(self, opened: OpenConnection | None) -> None:
        self._opened = opened

    def _is_reusable(self, opened: OpenConnection) -> bool:
        guard = opened.guard
        is_lost = opened.connection.closed or opened.connection.invalidated
        return not (is_lost or guard.left_open or guard.state.is_left(guard.watched))

    def acquire(self) -> OpenConnection:
        """Return a working connection for the next transaction. Raises SQLAlchemy's errors."""
        borrower = self._borrower
        started_at = time.monotonic()
        while True:
            is_from_pool = self._opened is None and borrower is not None
            try:
                opened = self._opened
                if opened is None:
                    opened = borrower.pool.take(borrower, self._create) if borrower else self._create()
            except BaseException:
                self.close()
                raise

            self._use(opened)
            # The server or a load balancer may have silently closed a connection that was idle for long.
            idle_seconds = started_at - opened.used_at
            if idle_seconds <= 0 or (idle_seconds <= IDLE_TIMEOUT_SECONDS / 2 and self._is_reusable(opened)):
                must_ping = is_from_pool and idle_seconds > PING_AFTER_SECONDS and self.dialect.has_server
                if not must_ping or opened.is_alive():
                    return opened

                self.require_reconnect(after_failover=True)  # Each of the other pings could time out too.

            self.close()

    def _create(self) -> OpenConnection:
        connection = self._open()
        try:
            guard = TransactionGuard(connection)
            isolation = Isolation()
            if self.dialect.has_server:  # SQLite needs no settings, and has only one isolation level
                set_client_timeouts(connection)
                with connection.begin():
                    self._configure(connection)
                    isolation.observe(connection)
                    pin_inbox_schema(connection, lambda: guard.is_active)

                connection = connection.execution_options(isolation_level="READ COMMITTED")
        except self.engine.dialect.loaded_dbapi.Error as error:
            connection.invalidate(error)
            connection.close()
            raise level_error(error) from error
        except BaseException:
            connection.close()
            raise

        return OpenConnection(connection, guard, self.idle_timeout, isolation, _combine_statements(connection))

    def _open(self) -> Connection:
        try:
            return self.engine.connect()
        except OSError as error:  # SQLAlchemy does not wrap asyncpg's timeouts and network errors
            raise OperationalError("(connecting)", None, error) from error

    def _configure(self, connection: Connection) -> None:
        """Prepare a new connection to a server. This runs inside a transaction."""
        disable_prepare_behind_pooler(connection)
        set_server_timeouts(connection, self.idle_timeout)

    def _restore_timeouts(self, opened: OpenConnection, idle_timeout: float | None) -> None:
        """Replace the timeouts that the connection's previous user has set, if they are not those of this handler."""
        has_other_timeout = opened.idle_timeout != idle_timeout and self.dialect.has_server
        if not (opened.restore_timeouts_sql or has_other_timeout):
            return

        try:
            with opened.connection.begin():
                if opened.restore_timeouts_sql:
                    opened.connection.exec_driver_sql(opened.restore_timeouts_sql)
                if has_other_timeout:
                    reset_idle_timeout(opened.connection, idle_timeout)
        except BaseException:
            self.close()
            raise

        opened.restore_timeouts_sql = None
        opened.idle_timeout = idle_timeout

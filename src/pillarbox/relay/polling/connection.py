"""One connection that is kept: a read then costs exactly one statement, without BEGIN, ROLLBACK or a pool's reset."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar

from sqlalchemy import Connection, Engine, Pool, exc

from pillarbox.db.errors import ErrorKind, classify_error, translate_error
from pillarbox.db.pooler import transaction_setup_sql
from pillarbox.db.transactions import Transactions
from pillarbox.logs import get_logger

log = get_logger("pillarbox.db")
T = TypeVar("T")

FRESH: Final = 60.0
"""Seconds that a connection is kept."""

Run = Callable[[Callable[[Connection], Any]], Any]
"""Runs a function of one statement on a connection, committed."""

Check = Callable[[Run, bool], object]
"""Looks at a new connection before it is used; the flag tells whether an error ended the one before."""

LastWords = Callable[[Connection, str], None]
"""Gets the old connection, and the server's reason, when a new one is refused."""


class Database(Protocol):
    """How a store reaches its database; :class:`..transactions.Transactions` is one, too."""

    def write(self, work: Callable[[Connection], T]) -> T:
        """Run ``work`` in a transaction and commit. It may run again, even after a commit whose answer was lost."""
        ...

    def read(self, work: Callable[[Connection], T]) -> T:
        """Run ``work``, which changes nothing, or whose one statement commits by itself."""
        ...

    def close(self) -> None:
        """Let go of what is kept."""
        ...


class KeptConnection:
    """A Database for a server: autocommit, transactions begun and ended explicitly. For one thread.

    The rules for errors are those of :class:`..transactions.Transactions`. Isolation is READ COMMITTED.

    After a failover an old writer may go on answering, and no longer get what is written. So the connection is given up
    when another one of its engine met an error, which has given the engine a new pool, and after ``FRESH`` seconds.
    """

    def __init__(
        self, engine: Engine, rules: Transactions, check: Check | None = None, last_words: LastWords | None = None
    ) -> None:
        self._last_words = last_words
        self._check = check
        self._engine = engine
        self._rules = rules
        self._connection: Connection | None = None
        self._settings = ""
        self._pool: Pool | None = None
        self._opened_at = 0.0
        # Said each time: the server's default may be another one, and the engine's level is for implicit transactions.
        postgres = engine.dialect.name == "postgresql"
        self._begin = "BEGIN ISOLATION LEVEL READ COMMITTED" if postgres else "BEGIN"

    def read(self, work: Callable[[Connection], T]) -> T:
        """See Database.read."""
        return self._rules.repeat(lambda: self._attempt(self._alone(work)))

    def write(self, work: Callable[[Connection], T]) -> T:
        """See Database.write."""
        return self._rules.repeat(lambda: self._attempt(self._in_transaction(work)))

    def close(self) -> None:
        """Return the connection to its pool, which finds out if it is dead."""
        connection, self._connection = self._connection, None
        if connection is None:
            return
        try:
            connection.close()
        except (exc.SQLAlchemyError, OSError) as error:
            log.debug("the connection was lost before it was closed: %s", error)

    def _attempt(self, work: Callable[[Connection], T]) -> T:
        try:
            return work(self._open())
        except BaseException as error:
            if not _still_fit(error):
                self._drop()
            raise

    def _alone(self, work: Callable[[Connection], T]) -> Callable[[Connection], T]:
        """Without a transaction, unless only that can have our settings."""
        return lambda connection: (self._in_transaction(work) if self._settings else work)(connection)

    def _in_transaction(self, work: Callable[[Connection], T]) -> Callable[[Connection], T]:
        def run(connection: Connection) -> T:
            connection.exec_driver_sql(f"{self._begin}; {self._settings}" if self._settings else self._begin)
            try:
                result = work(connection)
                connection.exec_driver_sql("COMMIT")
            except BaseException:
                self._undo(connection)
                raise
            return result

        return run

    def _undo(self, connection: Connection) -> None:
        try:
            connection.exec_driver_sql("ROLLBACK")
        except (exc.SQLAlchemyError, OSError) as error:
            log.debug("connection dropped, it could not be rolled back: %s", error)
            self._drop()

    def _open(self) -> Connection:
        if self._pool is not self._engine.pool:
            self._drop()
        elif time.monotonic() - self._opened_at > FRESH:
            self._prepare_next()
            self._drop()
        if self._connection is None:
            pool, now = self._engine.pool, time.monotonic()
            new = self._connection = self._engine.connect().execution_options(isolation_level="AUTOCOMMIT")
            self._settings = transaction_setup_sql(new)
            if self._check is not None:
                try:
                    self._check(lambda work: self._alone(work)(new), pool is not self._pool)
                except BaseException:
                    self._drop()  # whatever the error: it is not used unchecked
                    raise
            self._pool, self._opened_at = pool, now
        return self._connection

    def _prepare_next(self) -> None:
        """Log in while the old connection stands: after a change of the password it is the last that can tell."""
        old, last_words = self._connection, self._last_words
        if old is None or last_words is None:
            return
        try:
            self._engine.connect().close()  # it waits in the pool
        except (exc.SQLAlchemyError, OSError) as error:  # no room for one more, say: the next attempt tells
            if classify_error(error) is ErrorKind.ACCESS_DENIED:
                reason = str(translate_error(error, self._engine.url))
                with suppress(exc.SQLAlchemyError, OSError):  # it is the refusal that counts
                    self._alone(lambda connection: last_words(connection, reason))(old)

    def _drop(self) -> None:
        connection, self._connection = self._connection, None
        if connection is None:
            return
        try:
            connection.invalidate()
            connection.close()
        except (exc.SQLAlchemyError, OSError) as error:
            log.debug("a lost connection could not be closed: %s", error)


def _still_fit(error: BaseException) -> bool:
    """Whether the connection may be used after this error: not when it is lost, leads to a replica, or is in a state
    that nobody knows."""
    return isinstance(error, Exception) and classify_error(error) not in (
        ErrorKind.UNAVAILABLE,
        ErrorKind.READ_ONLY,
        ErrorKind.UNKNOWN,
    )

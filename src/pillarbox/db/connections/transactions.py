"""Run short transactions on Pillarbox's own engines, and retry them after lock conflicts and lost connections."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable
from typing import Final, TypeVar

from sqlalchemy import Connection, Engine, exc

from pillarbox.db.connections.execution_options import BEGIN_OPTION
from pillarbox.db.dialects import dialect_of
from pillarbox.db.error_translation import translate_error
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.errors import UsedAfterForkError
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.db")
T = TypeVar("T")

MAX_TRIES: Final = 6
_FIRST_DELAY: Final = 0.01


class Transactions:
    """Runs functions in transactions, one transaction per call. This class is thread-safe.

    After a deadlock, lock timeout or serialization failure, the function is retried with exponential backoff.

    After a lost connection, the function is retried once on a new connection. A database restart or a stale connection
    is therefore not reported as an outage. The function must be idempotent, because its transaction may have committed
    just before the connection was lost. Unrecognized errors are also retried once, because the connection may be the
    cause (for example, a missing prepared statement or a proxy's own error code).

    When no retry is left, the methods raise a DatabaseError.

    Args:
        engine: An engine from ``create_own_engine``.
        tries: The maximum number of attempts, including the first.
        sleep: Waits for a number of seconds.
        jitter: Returns a random number between 0 and 1.
    """

    def __init__(
        self,
        engine: Engine,
        *,
        tries: int = MAX_TRIES,
        sleep: Callable[[float], None] = time.sleep,
        jitter: Callable[[], float] = random.random,
    ) -> None:
        self._engine = engine
        self._read_engine = engine.execution_options(**{BEGIN_OPTION: "DEFERRED"})  # Only affects SQLite.
        self._tries = tries
        self._sleep = sleep
        self._jitter = jitter
        self._pid = os.getpid()
        # Catch the driver's own errors too, because SQLAlchemy does not wrap them when it sets the isolation level.
        self._database_errors = (exc.DBAPIError, exc.TimeoutError, OSError, engine.dialect.loaded_dbapi.Error)

    def write(self, work: Callable[[Connection], T]) -> T:
        """Run ``work`` and commit."""
        return self.run_with_retries(lambda: _run_in_transaction(self._engine, work))

    def read(self, work: Callable[[Connection], T]) -> T:
        """Run ``work``, which must not write. On SQLite, this does not take the write lock."""
        return self.run_with_retries(lambda: _run_in_transaction(self._read_engine, work))

    def write_in_autocommit(self, work: Callable[[Connection], T]) -> T:
        """Run ``work`` and commit. Unlike `write`, this takes the write lock of SQLite only when a statement writes."""
        return self.run_with_retries(lambda: _run_in_transaction(self._read_engine, work))

    def close(self) -> None:
        """Do nothing. No connection is held between transactions."""

    def run_with_retries(self, attempt: Callable[[], T]) -> T:
        """Call ``attempt``, and retry it after the same errors as `write`. ``attempt`` must commit or roll back."""
        if os.getpid() != self._pid:
            raise UsedAfterForkError(
                "A database connection pool that was created before os.fork() is being used in the child process."
            )

        has_used_reconnect_retry = False
        for failures in range(self._tries):
            try:
                return attempt()
            except self._database_errors as error:
                kind = classify_error(error)
                may_be_disconnected = kind in (ErrorKind.UNAVAILABLE, ErrorKind.UNKNOWN)
                if (may_be_disconnected or kind is ErrorKind.READ_ONLY) and dialect_of(self._engine).has_server:
                    self._engine.dispose()  # After a failover, the pooled connections still lead to the old server.

                should_retry = kind is ErrorKind.LOCK_CONFLICT or (may_be_disconnected and not has_used_reconnect_retry)
                if may_be_disconnected:
                    has_used_reconnect_retry = True
                if not should_retry or failures + 1 == self._tries:
                    raise translate_error(error, self._engine.url) from error

                log.debug("retrying a transaction (%s): %s", kind.name, error)
            except RuntimeError as error:
                if "cryptography" not in str(error):  # PyMySQL raises this if a login needs that package.
                    raise
                raise translate_error(error, self._engine.url) from error

            self._sleep(_FIRST_DELAY * 2**failures * (0.5 + self._jitter()))

        raise AssertionError("the last attempt returns or raises")


def _run_in_transaction(engine: Engine, work: Callable[[Connection], T]) -> T:
    with engine.begin() as connection:
        return work(connection)

"""The lock that lets only one pruner (a process that deletes old events) work on an outbox at a time.

The lock only avoids wasted work. Concurrent pruners are safe, because each skips the rows that another has locked.
If the process dies, the database or the operating system releases the lock.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import Connection, Engine, exc

from pillarbox.db.connections.pooler import transaction_setup_sql
from pillarbox.db.dialects import AdvisoryLock, dialect_of
from pillarbox.db.naming import naming_of
from pillarbox.db.raw_sql import fetch, fetch_value
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.retention")

_LOCK_NUMBER: Final = 0x70696C6C617263  # The base of PostgreSQL's advisory lock key.


def create_prune_lock(engine: Engine) -> _SessionLock | _FileLock:
    """Return the lock for the engine's outbox, without acquiring it.

    Its `try_acquire` acquires the lock, or confirms that it is still held. It returns False at once if another pruner
    holds it.
    """
    naming = naming_of(engine)
    queries = dialect_of(engine).advisory_lock(naming, number=_LOCK_NUMBER, name="pillarbox.prune.")
    if queries is None:  # SQLite has no advisory locks.
        return _FileLock(f"{engine.url.database}-{naming.prefix}prune")
    return _SessionLock(engine, queries)


class _SessionLock:
    """An advisory lock on a dedicated connection."""

    def __init__(self, engine: Engine, queries: AdvisoryLock) -> None:
        self._engine = engine
        self._queries = queries
        self._connection: Connection | None = None

    def try_acquire(self) -> bool:
        if self._connection is not None:
            try:
                is_held = fetch_value(self._connection, self._queries.is_held)
                if is_held:
                    return True
            except exc.DBAPIError as error:
                if not error.connection_invalidated:
                    raise

            self.release()  # The lock is lost, for example because MySQL ended the idle session during a long pause.

        # Use autocommit, because an open transaction would delay InnoDB's purge and PostgreSQL's vacuum while pruning.
        connection = self._engine.connect().execution_options(isolation_level="AUTOCOMMIT")
        self._connection = connection
        if transaction_setup_sql(connection):
            # Behind a pooler such as PgBouncer, however, a transaction must stay open. The lock belongs to a server
            # session, and the pooler reserves that session only during a transaction. If the client disconnects during
            # the transaction, the pooler closes the session, which releases the lock.
            connection.exec_driver_sql("BEGIN; SET LOCAL idle_in_transaction_session_timeout = 0")

        is_acquired = bool(fetch_value(connection, self._queries.try_acquire))
        if not is_acquired:
            self.release()

        return is_acquired

    def release(self) -> None:
        if self._connection is None:
            return

        connection = self._connection
        self._connection = None
        try:
            # Release the lock explicitly, because the server may take a moment to notice the disconnect.
            if not connection.invalidated:
                fetch(connection, self._queries.release)
        except exc.DBAPIError as error:
            log.debug("could not release the prune lock; closing its connection instead: %s", error)
        finally:
            connection.invalidate()  # Do not return the connection to the pool, because it might still hold the lock.
            connection.close()


class _FileLock:
    """The write lock of an empty SQLite file next to the database. Unlike ``flock``, it works on every platform."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._connection: Any = None

    def try_acquire(self) -> bool:
        import sqlite3  # Python can be built without this module.

        if self._connection is None:
            self._connection = sqlite3.connect(self._path, timeout=0, check_same_thread=False)
            try:
                self._connection.executescript("PRAGMA journal_mode = MEMORY; BEGIN IMMEDIATE")
            except sqlite3.Error as error:
                self.release()
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                    raise

        return self._connection is not None

    def release(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

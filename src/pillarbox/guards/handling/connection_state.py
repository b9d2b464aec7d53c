"""Notice the state that a handler leaves on its connection, such as a tenant's ``search_path``.

No server lists all such state, so the statements' text decides. Only for an advisory lock, the server is asked whether
it is still held.
"""

from __future__ import annotations

from typing import Final

from pillarbox.guards.history import WatchedConnection
from pillarbox.guards.statement import State, Statement
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

SETS_BEHIND_POOLER: Final = (
    "tried to change a setting beyond its transaction. Behind a pooler, other clients would get it too"
)
SET_LOCALLY: Final = "Use SET LOCAL, or set_config(name, value, true)."

_COUNT_LOCKS: Final = {
    "postgresql": "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()",
    "mysql": "SELECT RELEASE_ALL_LOCKS()",
}


class ConnectionState:
    """The state that handlers have left on one connection.

    Attributes:
        is_in_transaction: The current transaction has state, so it must not run another event.
        outlasts_transaction: The state remains after the transaction, so the connection must not be reused.
        ignores_search_path: A library such as django-tenants sets the ``search_path`` again for each tenant.
    """

    def __init__(self) -> None:
        self.is_in_transaction = False
        self.outlasts_transaction = False
        self.ignores_search_path = False
        self._has_taken_lock = False

    def record(self, statement: Statement) -> bool:
        """Note a handler's statement. Return True if it changes a setting of PostgreSQL beyond the transaction."""
        self._has_taken_lock |= statement.takes_lock
        if not statement.state or (self.ignores_search_path and statement.describe(2).lower() == "set search_path"):
            return False

        self.is_in_transaction = True
        self.outlasts_transaction |= statement.state > State.TRANSACTION
        return statement.state is State.SETTING

    def is_left(self, watched: WatchedConnection) -> bool:
        """Return whether the connection must not be reused. Call this after the transaction, which has locks too."""
        has_taken_lock, self._has_taken_lock = self._has_taken_lock, False
        if has_taken_lock and not self.outlasts_transaction and watched.vendor in _COUNT_LOCKS:
            self.outlasts_transaction = True
            try:
                was_open = watched.is_open()
                ((lock_count,),) = watched.query(_COUNT_LOCKS[watched.vendor])
                if was_open is False:
                    watched.driver.commit()  # After a rollback, psycopg would discard its prepared statements.
                self.outlasts_transaction = bool(lock_count)
            except Exception as error:  # noqa: BLE001 - drivers share no base class, and closing releases the locks
                _log.debug("cannot count the advisory locks of a connection: %s", error)

        return self.outlasts_transaction

"""Run handlers inside the transaction that a test rolls back at its end. Each of their transactions is a savepoint."""

from __future__ import annotations

from sqlalchemy import Connection, Transaction

from pillarbox.core.consumer.transactions.connection_pool import OpenConnection
from pillarbox.core.consumer.transactions.inbox_connection import AsyncInboxConnection, InboxConnection
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.core.inbox.sql.own_schema import pin_inbox_schema
from pillarbox.db.application.outer_transactions import is_same_database
from pillarbox.db.connections.credentials import Database
from pillarbox.db.inspection import check_schema
from pillarbox.guards.handling.transaction_guard import TransactionGuard


class SavepointInboxConnection(InboxConnection):
    """Uses a test's connection, and never commits, configures or closes it."""

    is_configurable = False

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection.engine)
        self._test_connection = connection

    def is_connected_to(self, database: Database) -> bool:
        """Return whether a consumer of ``database`` would connect to the test's database."""
        return is_same_database(self.engine, database)

    def check(self) -> None:
        OwnStatements(self).read(lambda connection: check_schema(connection, part="inbox"))

    def release(self) -> None:
        """Keep the connection."""

    def close(self) -> None:
        """Keep the connection."""

    def acquire(self) -> OpenConnection:
        if self._opened is None:
            guard = TransactionGuard(self._test_connection)
            if self.dialect.has_server:
                pin_inbox_schema(self._test_connection, lambda: guard.is_active)
            self._opened = OpenConnection(self._test_connection, guard, self.idle_timeout)
        return self._opened

    def _set_level(self, opened: OpenConnection, level: str) -> None:
        """Keep the level of the test's transaction."""

    def _begin_transaction(self, connection: Connection) -> Transaction:
        return connection.begin_nested()

    def _commit_listeners_writes(self, connection: Connection) -> None:
        """Leave the listeners' writes in the test's transaction."""

    def _roll_back(self, connection: Connection) -> None:
        if self.guard.left_open:
            super()._roll_back(connection)
        while self._transaction is not None and self._transaction.is_active:
            savepoint = connection.get_nested_transaction()  # A handler may have left savepoints of its own open.
            assert savepoint is not None
            savepoint.rollback()


class AsyncSavepointInboxConnection(SavepointInboxConnection, AsyncInboxConnection):
    """Uses a test's async connection. Its methods must be called from a greenlet on the test's event loop."""


def use_outer_transaction(connection: Connection) -> SavepointInboxConnection:
    if connection.dialect.is_async:
        return AsyncSavepointInboxConnection(connection)
    return SavepointInboxConnection(connection)

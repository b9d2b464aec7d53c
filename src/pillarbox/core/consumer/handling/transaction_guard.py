"""Protects the transaction in which a handler's writes commit together with the inbox record."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session

from pillarbox.db.application.transaction_state import driver_of, ends_transaction
from pillarbox.errors import HandlerEndedTransactionError


class TransactionGuard:
    """Stops handlers from committing the consumer's transaction, and detects when they have ended it anyway.

    The guard rejects a commit before it reaches the server. It also rejects statements that would end the transaction,
    such as DDL on MySQL or the SQL text COMMIT. If a statement ends the transaction indirectly, the guard detects that
    afterwards, provided that the driver reports the transaction's state. The guard cannot reject a rollback,
    because SQLAlchemy itself rolls back after a failed flush. Instead, the guard reports the rollback after the
    handler returns. Savepoints are allowed.

    Attributes:
        is_active: The application's code is running, inside `protect`.
        left_open: The guard has rejected a commit. SQLAlchemy now considers the transaction finished, but it is still
            open on the server.
        ended_on_server: The transaction has ended on the server without SQLAlchemy noticing. Earlier writes,
            including the inbox record, may have been committed.
    """

    def __init__(self, connection: Connection) -> None:
        self.is_active = self._was_open = False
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
        self.is_active, self._violation, self.ended_on_server, self._unfinished_statements = True, None, False, 0
        self._was_open = self._is_open()
        event.listen(session, "before_commit", self._on_session_commit)
        try:
            yield
        except Exception:
            self._detect_end_through_driver()
            raise
        finally:
            event.remove(session, "before_commit", self._on_session_commit)
            self.is_active = False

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
        self._detect_end_through_driver(handler_returned=True)
        if self._violation is not None:
            raise HandlerEndedTransactionError(f"The handler {handler_name!r} {self._violation}.")

    def _detect_end_through_driver(self, *, handler_returned: bool = False) -> None:
        """Call this before each statement or rollback, because they overwrite the state that the driver reports."""
        if self._unfinished_statements and self._connection.dialect.name == "sqlite" and not handler_returned:
            return  # After some errors, SQLite rolls back by itself. That error must reach the consumer unchanged.
        if self._was_open and not self.ended_on_server and not self._is_open():
            self.ended_on_server, self._violation = True, "ended the transaction through the driver's own connection"

    def _is_open(self) -> bool:
        if self._connection.closed or self._connection.invalidated:
            return True  # do not blame the handler; the commit will fail with the real error
        try:
            return self._is_in_transaction(self._connection) is not False  # None means that the driver cannot tell
        except self._connection.dialect.loaded_dbapi.Error:
            return True  # as above, but the driver's connection was closed without SQLAlchemy noticing

    def _on_session_commit(self, session: Session) -> None:
        if not session.in_nested_transaction():
            self._reject_commit()

    def _on_commit(self, _connection: Connection) -> None:
        if self.is_active:
            self.left_open = True
            self._reject_commit()

    def _on_rollback(self, _connection: Connection) -> None:
        if not self.is_active:
            return
        self._detect_end_through_driver()
        self._was_open = False
        if self._violation is None:
            self._violation = "rolled back or closed the session (or caught a failed flush, which also rolls back)"

    def _before_statement(self, connection: Connection, _cursor: Any, statement: str, *_args: Any) -> None:
        if self.is_active:
            self._detect_end_through_driver()
            if self.ended_on_server:
                raise HandlerEndedTransactionError(f"A handler {self._violation}.")
            if ends_transaction(statement, connection.dialect.name):
                self._violation = f"tried to end the transaction with {_first_words(statement)!r}"
                raise HandlerEndedTransactionError(
                    f"A handler {self._violation}.", fix="Remove that statement, or run it on a separate connection."
                )
        self._unfinished_statements += 1

    def _after_statement(self, connection: Connection, _cursor: Any, statement: str, *_args: Any) -> None:
        self._unfinished_statements -= 1
        if self.is_active and self._is_in_transaction(connection) is False:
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

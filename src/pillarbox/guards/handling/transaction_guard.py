"""Stops a handler from ending the transaction in which its writes commit together with the inbox record.

The guard sees only the calls and statements that pass through SQLAlchemy or Django. A stored procedure or the driver's
own connection can still end the transaction. The two steps of the inbox record detect that (``inbox_transaction.py``).
"""

from __future__ import annotations

import time
from asyncio import CancelledError
from collections.abc import Callable
from typing import Final, NoReturn, Self, TypeVar, TypeVarTuple

from sqlalchemy import Connection, Transaction, event

from pillarbox.db.connections.pooler import leads_to_pooler
from pillarbox.errors import HandlerEndedTransactionError, InvalidHandlerError, PillarboxError, SessionClosedError
from pillarbox.guards.handling.connection_state import SET_LOCALLY, SETS_BEHIND_POOLER, ConnectionState
from pillarbox.guards.handling.scope import find_scope, prefer_refusal
from pillarbox.guards.hidden_writes import WritesSince
from pillarbox.guards.history import After, WatchedConnection
from pillarbox.guards.statement import Statement
from pillarbox.guards.watch_sqlalchemy import watch

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

ROLLED_BACK: Final = (
    "rolled back or closed its session (or caught an error from a flush or from a `with session.begin():` block, which"
    " also rolls back)"
)


class TransactionGuard:
    """Refuses each real commit on one connection while a handler runs, including statements such as DDL on MySQL.

    The guard cannot refuse a rollback, because SQLAlchemy itself rolls back after a failed flush. Instead, it fails the
    handler afterwards. Savepoints are allowed.

    Attributes:
        is_active: The application's code is running, inside `protect`.
        has_written: A statement may have written business data since this attribute was last reset.
        since_commit: The writes after the handler's latest deferred commit, which a rollback would undo in a request.
        left_open: The guard has refused a commit. SQLAlchemy now considers the transaction finished, but it is still
            open on the server.
        state: The settings and other state that handlers have left on the connection.
        is_waiting: A statement or a commit that the guard's listeners do not see is waiting for the server.
        has_cancelled_statement: A task was cancelled during a statement, so SQLAlchemy closes the connection.
    """

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.is_active = False
        self.has_written = False
        self.left_open = False
        self.since_commit: WritesSince | None = None
        self.state = ConnectionState()
        self.is_waiting = False
        self.has_cancelled_statement = False
        self._sent_at = 0.0
        self._running = list[None]()  # An item for each statement of a handler that has no result yet, in any thread.
        self._handler_name = ""
        self._transaction: Transaction | None = None
        self._refusal: PillarboxError | None = None
        self._unfinished_statements = 0

        event.listen(connection, "commit", self._on_real_commit)
        self.watched = watch(connection)
        self.watched.checks.append(self.check_statement)

    def protect(self, handler_name: str) -> Self:
        """Protect the open transaction during a ``with`` block. Meanwhile, ``connection.commit()`` commits nothing.

        Raises:
            PillarboxError: The first error that was passed to `refuse`, even if the handler has caught it.
        """
        self._handler_name = handler_name
        return self

    def __enter__(self) -> None:
        connection = self.connection
        self._transaction = connection.get_nested_transaction() or connection.get_transaction()
        self._refusal = None
        self._unfinished_statements = 0
        self.has_cancelled_statement = False
        self._restore = override_attributes(connection, commit=self.check_commit, begin=self.refuse_begin)
        self.is_active = True

    def __exit__(self, _error_class: object, error: BaseException | None, _traceback: object) -> None:
        self.is_active = False
        self.since_commit = None
        self._restore()
        del self._restore
        prefer_refusal(self._refusal, error)
        if error is not None:
            return

        self.check()
        is_closing = self.has_cancelled_statement and not self.connection.invalidated
        if self.has_running_statement or is_closing:  # On a closing connection, a commit can silently do nothing.
            self.refuse(
                "returned while one of its tasks or threads was running a statement on its connection",
                "Wait for them before the handler returns.",
                SessionClosedError,
            )

    def run_statement(self, function: Callable[[*Arguments], object], *arguments: *Arguments) -> None:
        """Call a function, and count it as a statement. It uses the same connection, but may bypass SQLAlchemy."""
        self._unfinished_statements += 1
        self.wait_for(function, *arguments)
        self._unfinished_statements -= 1

    def wait_for(self, function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Call a function, and count its time towards `seconds_waiting`."""
        self._sent_at = time.monotonic()
        self.is_waiting = True
        try:
            return function(*arguments)
        finally:
            self.is_waiting = False

    @property
    def seconds_waiting(self) -> float:
        """For how long the current statement has had no answer, or 0. Any thread may read this."""
        return time.monotonic() - self._sent_at if self.is_waiting or self._running else 0.0

    @property
    def has_running_statement(self) -> bool:
        """True if a handler's statement is running, or is waiting for its turn inside the driver."""
        return bool(self._running)

    @property
    def has_unfinished_statement(self) -> bool:
        """True if a statement is running, or if one has failed since the latest handler started."""
        return self._unfinished_statements > 0

    @property
    def is_outside_savepoints(self) -> bool:
        """True if the protected transaction is open, and has no open savepoint."""
        is_open = self._transaction is not None and self._transaction.is_active
        return is_open and self.connection.get_nested_transaction() in (None, self._transaction)

    def check(self) -> None:
        """Raise an error if anything was refused, or if the transaction has been rolled back (PB-043)."""
        if self._refusal is not None:
            raise self._refusal
        if self._transaction is None or not self._transaction.is_active:
            self.refuse(ROLLED_BACK)

    def refuse(
        self, action: str, fix: str | None = None, error_class: type[PillarboxError] = HandlerEndedTransactionError
    ) -> NoReturn:
        """Raise an error, and make the handler fail. ``action`` continues the sentence "The handler"."""
        error = error_class(f"The handler {self._handler_name!r} {action}.", fix=fix)
        if self._refusal is None:
            self._refusal = error
        raise error

    def refuse_begin(self) -> NoReturn:
        self.check()  # After a rollback, SQLAlchemy calls begin() by itself. Report the rollback in that case.
        self.refuse(
            "called begin() on its connection or inside a savepoint, but already runs in a transaction",
            "Remove the call, or use begin_nested().",
        )

    def check_commit(self) -> None:
        """Raise an error unless the handler's commit can be deferred (PB-043)."""
        self.check()
        if not self.is_outside_savepoints:
            # A rollback of that savepoint would undo writes that the handler considers committed.
            self.refuse("called commit() inside a savepoint", "Commit the savepoint first.")

    def _on_real_commit(self, _connection: Connection) -> None:
        if self.is_active:
            self.left_open = True
            self.refuse("tried to commit the consumer's transaction", "Call session.commit() or connection.commit().")

    def check_statement(self, watched: WatchedConnection, statement: Statement) -> After:
        """Check and count a statement on the guarded connection, or on the Django connection that it borrows."""
        scope = find_scope()
        if scope is not None and scope.has_ended and watched.connection in scope.get_connections():
            scope.check_usable()  # A task of an earlier call must not write into this transaction.
            self.state.record(statement)  # It comes from a listener.

        if not self.is_active:
            self._unfinished_statements += 1
            return self._count_finished

        if statement.ends_transaction:
            self.refuse(
                f"tried to end the transaction with {statement.describe()!r}",
                "Remove that statement, or run it on a separate connection.",
            )

        if self.state.record(statement) and leads_to_pooler(self.connection):
            self.refuse(SETS_BEHIND_POOLER, SET_LOCALLY, InvalidHandlerError)

        self.has_written = self.has_written or statement.effect == "data"
        if self.since_commit is not None and statement.effect == "unknown" and not self.has_written:
            self.since_commit.before_statement(watched, statement)

        self._unfinished_statements += 1
        self._sent_at = time.monotonic()
        self._running.append(None)
        return self._finish_running

    def _finish_running(self, error: BaseException | None) -> None:
        self._running.pop()
        self.has_cancelled_statement |= isinstance(error, CancelledError)
        self._count_finished(error)

    def _count_finished(self, error: BaseException | None) -> None:
        if error is None:
            self._unfinished_statements -= 1


def override_attributes(instance: object, **values: object) -> Callable[[], None]:
    """Replace public methods or options of one object, but not of its class. Return a function that undoes this."""
    attributes = vars(instance)
    previous = attributes.copy()
    attributes.update(values)

    def restore() -> None:
        for name in values:
            del attributes[name]
            if name in previous:
                attributes[name] = previous[name]

    return restore

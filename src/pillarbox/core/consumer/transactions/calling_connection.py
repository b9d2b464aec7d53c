"""Calls handlers on a worker's connection. ``inbox_connection.py`` begins and ends their transaction."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy.engine import Engine
from sqlalchemy.ext.asyncio import AsyncSession

from pillarbox.core.consumer.handlers.handler_calls import HandlerTransaction
from pillarbox.core.consumer.handlers.handler_timeout import (
    HandlerWatchdog,
    Interrupter,
    ShutdownInterrupted,
    cancel_statement,
    create_interrupter,
)
from pillarbox.core.consumer.handlers.registry import Handler, HandlerArgument
from pillarbox.core.consumer.transactions.borrowed_connection import BorrowedConnection
from pillarbox.core.consumer.transactions.connection_pool import Borrower
from pillarbox.core.consumer.transactions.handler_sessions import HandlerSessions, close_session
from pillarbox.errors import HandlerTimeoutError
from pillarbox.guards.handling.deferred_commit import DeferredCommit
from pillarbox.guards.handling.handler_connection import HandlerConnection
from pillarbox.guards.handling.scope import HandlerScope
from pillarbox.guards.handling.second_sessions import watch_call
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")


class SharedStateError(Exception):
    """A handler has left state in a batch's transaction, so the batch must fail, and its events run one by one."""


class CallingConnection(BorrowedConnection):
    """Lends the connection to handlers, limits their time, and keeps their sessions until the transaction ends."""

    def __init__(self, engine: Engine, watchdog: HandlerWatchdog | None, borrower: Borrower | None) -> None:
        super().__init__(engine, borrower, handler_timeout=watchdog.timeout if watchdog is not None else None)

        self._watchdog = watchdog
        self._deferred_commits: list[DeferredCommit] = []  # one for each call of a handler in the open transaction
        self._scopes: list[HandlerScope] = []  # the same
        self._last_event_ids: list[str] = []  # the events of the latest call

    def call(self, handler: Handler, events: Sequence[HandlerArgument], sessions: HandlerSessions) -> None:
        """Run a handler. If it is atomic, give it a new session in the open transaction.

        Raises:
            HandlerEndedTransactionError: The handler has tried to end the transaction (PB-043).
            HandlerTimeoutError: The handler has run for too long (PB-049).
            UncommittedWritesError: The handler has left uncommitted writes in another session (PB-061).
            SecondConnectionError: The handler has tried to write to its database on another connection (PB-064).
            SharedStateError: Another event has left state in this transaction.
        """
        if not handler.atomic:
            with watch_call(handler, self.engine), sessions.around_call(None):
                self._call_with_timeout(handler, events, None)
            return

        self._switch_to([event.id for event in events])
        own_connections = self._list_own_connections()
        scope = HandlerScope(handler.name, self.engine, lambda: own_connections)
        self._scopes.append(scope)

        with self._lend_connection(scope) as (bind, connection):
            session = sessions.create(handler, bind)
            sync_session = session.sync_session if isinstance(session, AsyncSession) else session
            with scope.running(), watch_call(handler, self.engine), sessions.around_call(sync_session):
                sessions.join_transaction(sync_session, self.guard, scope)
                commit = DeferredCommit(sync_session, self.guard, handler.name, sessions.around_listeners)
                self._deferred_commits.append(commit)
                with commit.protect():
                    transaction = HandlerTransaction(session, connection, commit.write_pending_changes)
                    self._call_with_timeout(handler, events, transaction)

        if self.guard.state.is_in_transaction:
            handler.habits.leaves_state = True

    def _switch_to(self, event_ids: list[str]) -> None:
        """Keep the state that one event of a batch has left on the connection from reaching these events."""
        previous_ids, self._last_event_ids = self._last_event_ids, event_ids
        if not previous_ids or previous_ids == event_ids:
            return

        assert self._opened is not None
        self._opened.reset_tenant()
        if self.guard.state.is_in_transaction:
            raise SharedStateError(
                "A handler has changed the state of its connection, for example with SET LOCAL. From now on, its events"
                " do not share a transaction with other calls."
            )

    def _list_own_connections(self) -> Container[object]:
        return (self.guard.connection,)

    @contextmanager
    def _lend_connection(self, scope: HandlerScope) -> Iterator[tuple[Any, Any]]:
        """Provide the connections for a handler's session, and for the handler itself."""
        yield self.guard.connection, HandlerConnection(self.guard.connection, scope)

    def accept_calls(self) -> None:
        """Raise SecondConnectionError if a write was refused since its handler returned. Otherwise stop refusing."""
        for scope in self._scopes:
            scope.accept()

    def _call_with_timeout(
        self, handler: Handler, events: Sequence[HandlerArgument], transaction: HandlerTransaction | None
    ) -> None:
        if self._watchdog is None:
            self._call(handler, events, transaction)
        else:
            interrupter = create_interrupter(self._cancel_statement)
            self._run_with_watchdog(handler, events, lambda: self._call(handler, events, transaction), interrupter)

    @contextmanager
    def without_transaction(self) -> Iterator[None]:
        """Surround handlers that run without a transaction. They may take hours, so do not keep a connection."""
        if self._opened is not None:
            self.close()
        yield

    def _run_with_watchdog(
        self, handler: Handler, events: Sequence[HandlerArgument], run: Callable[[], None], interrupter: Interrupter
    ) -> None:
        assert self._watchdog is not None
        try:
            self._watchdog.run(handler.describe_call(events), run, interrupter)
        except (HandlerTimeoutError, ShutdownInterrupted):
            self.require_reconnect()  # the interrupt may have left the driver in an inconsistent state
            raise

    def _call(
        self, handler: Handler, events: Sequence[HandlerArgument], transaction: HandlerTransaction | None
    ) -> None:
        result = handler.call(events, transaction)
        if hasattr(result, "__await__"):
            raise TypeError(f"The handler {handler.name!r} returned an awaitable, which will never be awaited.")

    def _cancel_statement(self) -> None:
        if self._connection is not None and self.guard.has_unfinished_statement:
            cancel_statement(self._connection)

    def _end_sessions(self, *, committed: bool) -> None:
        commits, self._deferred_commits = self._deferred_commits, []
        for commit in commits:
            commit.end(committed=committed)
            try:
                close_session(commit.session)
            except Exception as error:  # noqa: BLE001 - a task that the handler left running may be using the session
                _log.debug("closing a handler's session failed: %s", error)
                self.require_reconnect()

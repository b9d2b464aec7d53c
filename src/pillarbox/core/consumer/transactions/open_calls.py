"""What the calls of handlers leave behind until their transaction ends: their scopes and their sessions."""

from __future__ import annotations

from collections.abc import Callable

from pillarbox.core.consumer.transactions.connection_pool import OpenConnection
from pillarbox.core.consumer.transactions.handler_sessions import close_session
from pillarbox.core.outbox.after_commit import has_callbacks
from pillarbox.guards.handling.deferred_commit import DeferredCommit
from pillarbox.guards.handling.scope import HandlerScope
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")


class SharedStateError(Exception):
    """A handler has left state in a batch's transaction, so the batch must fail, and its events run one by one."""


class OpenCalls:
    """The calls in one worker's open transaction. ``commits`` has an item for each call that got a session."""

    def __init__(self) -> None:
        self.commits: list[DeferredCommit] = []
        self._scopes: list[HandlerScope] = []
        self._last_event_ids: list[str] = []  # the events of the latest call

    def add(self, scope: HandlerScope, event_ids: list[str], opened: OpenConnection) -> None:
        """Note a new call. Keep the state that another event has left on the connection from reaching its events."""
        previous_ids, self._last_event_ids = self._last_event_ids, event_ids
        if previous_ids and previous_ids != event_ids:
            opened.reset_tenant()
            if opened.guard.state.is_in_transaction:
                raise SharedStateError(
                    "A handler has changed the state of its connection, for example with SET LOCAL. From now on, its"
                    " events do not share a transaction with other calls."
                )

        self._scopes.append(scope)

    def has_work_after_commit(self) -> bool:
        return any(commit.has_later_listeners or has_callbacks(commit.session) for commit in self.commits)

    def accept(self) -> None:
        """Raise SecondConnectionError if a write was refused since its handler returned. Otherwise stop refusing."""
        for scope in self._scopes:
            scope.accept()

    def end_scopes(self, *, committed: bool) -> None:
        """Forget the calls. Without a commit, the writes of their left-over tasks stay refused."""
        scopes, self._scopes, self._last_event_ids = self._scopes, [], []
        if not committed:
            for scope in scopes:
                scope.reject()

    def end_sessions(self, require_reconnect: Callable[[], None], *, committed: bool) -> None:
        """Run the listeners that follow the commit or rollback, and close the sessions."""
        commits, self.commits = self.commits, []
        for commit in commits:
            commit.end(committed=committed)
            try:
                close_session(commit.session)
            except Exception as error:  # noqa: BLE001 - a task that the handler left running may be using the session
                _log.debug("closing a handler's session failed: %s", error)
                require_reconnect()

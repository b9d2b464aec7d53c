"""Let a handler call ``session.commit()``, although the real commit must wait until the inbox record is finished.

SQLAlchemy's commit has two halves, which this module separates:

1. The handler's call runs the ``before_commit`` listeners, flushes, and expires the objects.
2. The ``after_commit`` listeners run after the real commit.

The real commit is that of the connection. A second commit of the session would repeat the ``before_commit`` listeners,
which would then repeat their writes, or replace the changes that they have collected for ``after_commit``.

Those collected changes stay on the session until the real commit, whereas a request would clear them at each commit.
So a second commit or a savepoint is refused if it could lose or repeat them. A second commit with new changes is also
refused if ``after_commit`` listeners would miss the values of the first.

A ``with session.begin():`` block ends in the same deferred commit. A later ``rollback()`` or ``close()`` leaves the
transaction open if it would undo nothing in a request. Any other rollback is real, and fails the attempt.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final, Self

from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession, async_session
from sqlalchemy.orm import InstanceState, Session, SessionTransaction
from sqlalchemy.orm.attributes import instance_state, set_committed_value
from sqlalchemy.orm.exc import FlushError
from sqlalchemy.util import await_only

from pillarbox.db.application.sessions import not_awaited_error
from pillarbox.db.drivers.private_sqlalchemy import get_session_listeners
from pillarbox.guards.handling.scope import allow_listeners
from pillarbox.guards.handling.transaction_guard import ROLLED_BACK, TransactionGuard, override_attributes
from pillarbox.guards.hidden_writes import WritesSince
from pillarbox.guards.watch_sqlalchemy import watch
from pillarbox.support.process.exit_errors import EXIT_ERRORS
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

_MAX_FLUSHES: Final = 100  # SQLAlchemy's commit() has the same limit.

_COMMIT_ONCE: Final = (
    "Call flush() instead of each commit() but the last. Or call each function from a handler of its own: the handlers"
    " of an event get separate sessions, and still commit together."
)


class DeferredCommit:
    """The commit of one session, for one call of a handler. Surround the call inside the guard's block, and then `end`.

    Args:
        session: A session that has begun its transaction.
        guard: The guard of the connection that has the inbox record.
        around_listeners: Returns a context manager for the listeners that run after the handler has returned.
    """

    def __init__(
        self,
        session: Session,
        guard: TransactionGuard,
        handler_name: str,
        around_listeners: Callable[[Session], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        transaction = session.get_transaction()
        assert transaction is not None
        self.session = session
        self.transaction = transaction
        self._guard = guard
        self._handler_name = handler_name
        self._around_listeners = around_listeners
        self._commit_context: Context | None = None  # The context variables at the first commit, such as the tenant.
        self._block_error: BaseException | None = None  # The exception that has made a begin() block roll back.
        self._expired_values: dict[InstanceState[Any], dict[str, Any]] = {}
        self._has_commit_listeners = application_listens_for(session, "before_commit", "after_commit")
        self._collections_at_start = self._collections_at_commit = self._find_collections()

    def __enter__(self) -> None:
        """Defer the session's commits until the block ends."""
        # Every way to commit a session ends in its transaction's commit(), even if a subclass overrides the session's.
        # Without autobegin, a session that was rolled back or closed cannot continue in another transaction.
        self._restores = [
            override_attributes(self.transaction, commit=self._commit),
            override_attributes(
                self.session, begin=self._begin, rollback=self._rollback, close=self._close, autobegin=False
            ),
        ]

    def __exit__(self, _error_class: object, error: BaseException | None, _traceback: object) -> None:
        """Write the changes that are still pending, unless the handler has failed."""
        try:
            if error is None:
                self.write_pending_changes()
            elif isinstance(error, Exception):
                causes = [error, error.__cause__ or error.__context__ or error]  # A service may wrap the error.
                if InvalidRequestError in map(type, causes) and self._block_error not in causes:
                    self._check()  # The error may only say that autobegin is disabled.
        finally:
            while self._restores:
                self._restores.pop()()

    def write_pending_changes(self) -> None:
        """Run the first half of a commit, unless the handler has committed and has changed nothing since then."""
        self._check()
        error = not_awaited_error(self.session)
        if error is not None:
            raise error

        while (savepoint := self.session.get_nested_transaction()) is not None:
            savepoint.commit()

        if not self._needs_commit():
            return
        if not self._call_overridden_commit() or self._needs_commit():
            self._run_listeners_and_flush()

    @property
    def has_later_listeners(self) -> bool:
        """True if `end` would run the application's listeners after a commit."""
        return application_listens_for(self.session, "after_commit", "after_transaction_end")

    def end(self, *, committed: bool) -> None:
        """Run the listeners that follow the real commit or rollback, and end the session's transaction.

        Their errors are only logged, because they cannot change the result.
        """
        if self.session.get_transaction() is not self.transaction:
            return  # The handler has rolled back or closed the session, so SQLAlchemy has run the listeners.

        context = copy_context() if self._commit_context is None else self._commit_context
        try:
            context.run(self._end, committed)
        except (Exception, *EXIT_ERRORS):  # noqa: BLE001 - the listeners are the application's code
            result = "commit" if committed else "rollback"
            _log.exception("a session listener failed after the %s of the handler %r", result, self._handler_name)

    def _end(self, committed: bool) -> None:
        session = self.session
        allow_listeners()
        with self._around_listeners(session):
            try:
                if committed:
                    self._run_after_commit_listeners()
                else:
                    if self.transaction.is_active:  # Otherwise a failed flush has already run these listeners.
                        self._run_listeners("after_rollback")

                    self._run_listeners("after_soft_rollback", self.transaction)
            finally:
                while (savepoint := session.get_nested_transaction()) is not None:
                    savepoint.close()

                self.transaction.close()

    def _commit(self, **_options: Any) -> None:
        self._check()
        self._guard.check_commit()  # The session has released its own savepoints, but not those of its connection.
        self._run_listeners_and_flush()

        if self.session.expire_on_commit:
            if application_listens_for(self.session, "after_commit"):
                states = map(instance_state, self.session)
                self._expired_values = {state: _get_loaded_columns(state) for state in states}
            self.session.expire_all()

    def _needs_commit(self) -> bool:
        if self._commit_context is None or self._guard.has_written or self._has_pending_objects():
            return True
        return not self._find_collections().issubset(self._collections_at_commit)

    def _call_overridden_commit(self) -> bool:
        """Call a subclass's own ``commit()``, or return False. It may do the work of a ``before_commit`` listener."""
        proxy = async_session(self.session)
        if proxy is not None and type(proxy).commit is not AsyncSession.commit:
            await_only(proxy.commit())
        elif type(self.session).commit is not Session.commit:
            self.session.commit()
        else:
            return False

        self._check()  # The subclass may have caught an error and rolled back.
        return True

    def _run_after_commit_listeners(self) -> None:
        """Run the ``after_commit`` listeners, and give them the values that `_commit` has expired.

        SQLAlchemy itself expires objects only after these listeners. A query for those values would run in a new
        transaction, which may belong to another tenant.
        """
        restored = []
        for state, values in self._expired_values.items():
            instance = state.object
            names = state.expired_attributes.intersection(values)
            if instance is not None and names:
                restored.append((instance, names))
                for name in names:
                    set_committed_value(instance, name, values[name])

        self._run_listeners("after_commit")
        for instance, names in restored:
            if instance in self.session:
                self.session.expire(instance, names)

    def _rollback(self) -> None:
        writes = self._guard.since_commit
        has_read = writes is not None and writes.history.count > writes.start
        if not self._has_nothing_to_undo():
            type(self.session).rollback(self.session)
        elif has_read:  # Otherwise a request's session would have no transaction, and would keep its values.
            self.session.expire_all()

    def _close(self) -> None:
        if self._has_nothing_to_undo():
            self.session.expunge_all()
        else:
            type(self.session).close(self.session)

    def _has_nothing_to_undo(self) -> bool:
        """Return True if the handler has committed, and has only read since then. If so, forget those reads."""
        writes = self._guard.since_commit
        if writes is None or not self.transaction.is_active or not self._guard.is_outside_savepoints:
            return False
        if self.session.in_nested_transaction() or self._needs_commit():
            return False
        has_failed = writes.history.last_error > writes.start or self._guard.has_running_statement
        if has_failed or writes.looks_written or writes.exist():
            return False

        self._guard.since_commit = WritesSince(watch(self._guard.connection))
        return True

    def _end_block(self, error: BaseException | None, writes_at_begin: WritesSince | None) -> None:
        """End a ``with session.begin():`` block. As in SQLAlchemy, a subclass's own ``commit()`` does not run."""
        if not self.transaction.is_active:
            if error is None:
                self._check()
        elif error is not None:
            self._block_error = error
            Session.rollback(self.session)
        elif self._guard.since_commit is writes_at_begin or self._needs_commit():  # The block may have committed.
            try:
                Session.commit(self.session)
            except BaseException as commit_error:
                self._end_block(commit_error, writes_at_begin)
                raise

    def _begin(self, nested: bool = False) -> SessionTransaction | _BeginBlock:
        self._check()
        if not nested:
            if self.session.in_nested_transaction():
                self._guard.refuse_begin()

            return _BeginBlock(self.transaction, partial(self._end_block, writes_at_begin=self._guard.since_commit))

        if self._commit_context is not None:
            # SQLAlchemy also runs the after_commit or after_rollback listeners at the end of a savepoint.
            self._check_later_step("begins a savepoint after its commit()", may_change_collection=True)

        return type(self.session).begin(self.session, nested=True)

    def _check(self) -> None:
        self._guard.check()
        if not self.transaction.is_active:
            self._guard.refuse(ROLLED_BACK)

    def _run_listeners_and_flush(self) -> None:
        if self._commit_context is None:
            self._commit_context = copy_context()
        else:
            self._check_later_step(
                "commits more than once, or writes after its commit()",
                may_change_collection=application_listens_for(self.session, "before_commit"),
            )
            if application_listens_for(self.session, "after_commit") and self._needs_commit():
                self._guard.refuse(
                    "commits more than once, or writes after its commit(), so its session's after_commit listeners"
                    " would see only the final values",
                    _COMMIT_ONCE,
                )

        self._expired_values = {}  # Later writes may have changed these rows.
        self._run_listeners("before_commit")
        for _ in range(_MAX_FLUSHES):  # A flush listener can make new changes.
            if not self._has_pending_objects():
                # Assign both together, because a timeout can interrupt the handler's thread during any call.
                self._guard.has_written, self._guard.since_commit = False, WritesSince(watch(self._guard.connection))
                self._collections_at_commit = self._find_collections()
                return

            self.session.flush()

        raise FlushError(f"The session still has changes after {_MAX_FLUSHES} flushes. Check its flush listeners.")

    def _check_later_step(self, action: str, *, may_change_collection: bool) -> None:
        """Refuse a step that endangers the changes that listeners have collected on the session."""
        if not self.has_later_listeners:
            return  # No listener would have cleared the collected changes between two commits of a request.

        has_collected_changes = not self._collections_at_commit.issubset(self._collections_at_start)
        if has_collected_changes and may_change_collection:
            self._guard.refuse(
                f"{action}, which could lose or repeat the changes that its session keeps for its listeners",
                _COMMIT_ONCE,
            )

    def _find_collections(self) -> set[object]:
        """Return the session's attributes and ``info`` keys that may hold changes for the application's listeners."""
        if not self._has_commit_listeners:
            return set()

        names: set[object] = set()
        attributes = vars(self.session) | self.session.info
        for name, value in attributes.items():
            is_collection = isinstance(value, list | set | dict | deque)
            if is_collection and value and value is not self.session.info:
                names.add(name)

        return names

    def _has_pending_objects(self) -> bool:
        return bool(self.session.identity_map.check_modified() or self.session.new or self.session.deleted)

    def _run_listeners(self, name: str, *arguments: object) -> None:
        for listener in get_session_listeners(self.session, name):
            listener(self.session, *arguments)


def application_listens_for(session: Session, *names: str) -> bool:
    """Return whether one of these events of the session has a listener that is not Pillarbox's own."""
    for listener in get_session_listeners(session, *names):
        if not str(getattr(listener, "__module__", None)).startswith("pillarbox."):
            return True
    return False


class _BeginBlock:
    """The result of ``session.begin()``. It stands for the session's transaction, which the block does not end."""

    def __init__(self, transaction: SessionTransaction, end: Callable[[BaseException | None], None]) -> None:
        self._transaction = transaction
        self._end = end

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transaction, name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _error_class: object, error: BaseException | None, _traceback: object) -> None:
        self._end(error)

    def commit(self) -> None:
        self._end(None)


def _get_loaded_columns(state: InstanceState[Any]) -> dict[str, Any]:
    return {name: value for name, value in state.dict.items() if name in state.mapper.column_attrs}

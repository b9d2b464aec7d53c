"""Notice the sessions that a handler uses besides its own, such as a global ``scoped_session``.

Such a *second session* is outside the transaction of the inbox record. ``other_connections.py`` decides whether it may
write. No request's teardown ends its transaction, so the attempt fails if the handler leaves writes in it, and a
transaction that has only read is closed. Otherwise the worker would keep its snapshot, its locks and its connection.

The listener on the ``Session`` class only looks up a context variable, unless a handler's thread or task has begun a
transaction in the session. From then on, a `_SessionLog` records who uses the session. Context variables cannot tell
that, because the threads and tasks that a handler starts inherit them.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Awaitable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Protocol

from sqlalchemy import Connection, Engine, SingletonThreadPool, StaticPool, Transaction, event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, SessionTransaction

from pillarbox.db.application.transaction_state import is_autocommit
from pillarbox.db.drivers.private_sqlalchemy import get_session_binds, observe_changes, session_has_opened
from pillarbox.errors import UncommittedWritesError
from pillarbox.guards.hidden_writes import NO_MARKS, WritesSince
from pillarbox.guards.history import After, WatchedConnection
from pillarbox.guards.statement import WRITES, Statement
from pillarbox.guards.watch_sqlalchemy import watch
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

_LOG_KEY: Final = "_pillarbox_log"  # An attribute of the session, because applications copy Session.info.


class Handler(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def atomic(self) -> bool: ...


class WatchedCall:
    """Surrounds one call of a handler. Without a handler, it stands for the time that a worker spends between calls.

    Attributes:
        handler: The handler, until the call has ended.
        changed_sessions: The second sessions in which this call has changed an object, or has run a write.
        connected_sessions: The second sessions whose connections this call has used.
    """

    __slots__ = ("_token", "changed_sessions", "connected_sessions", "engine", "handler", "tasks", "thread")

    def __init__(self, handler: Handler | None, engine: Engine) -> None:
        self.handler = handler
        self.engine = engine
        self.thread = threading.current_thread()
        self.tasks = [_current_task()] if engine.dialect.is_async else []
        self.changed_sessions: set[Session] = set()
        self.connected_sessions: Any = ()  # Few calls need the WeakSet, which is slow to create.

    def __enter__(self) -> None:
        self._token = _call.set(self)

    def __exit__(self, _error_class: object, error: BaseException | None, _traceback: object) -> None:
        """End the transactions that the call has left open in second sessions.

        Raises:
            UncommittedWritesError: They had writes, and the handler has raised no error of its own (PB-061).
        """
        handler, self.handler = self.handler, None
        _call.reset(self._token)
        del self._token  # A session's log keeps this object, and must not keep the handler's context.
        if self.changed_sessions or self.connected_sessions:
            has_lost_writes = _roll_back_uncommitted_writes(self)
            has_lost_writes |= _close_read_transactions(self)
            if has_lost_writes and handler is not None and error is None:
                raise _create_error(handler)

    def is_current(self) -> bool:
        """Return False in a thread or task that has only inherited the context variables."""
        if threading.current_thread() is self.thread and not self.engine.dialect.is_async:
            return True
        task = _current_task()
        return task is not None and task in self.tasks

    def can_close(self, connection: Connection) -> bool:
        """Return False if the connection needs the handler's own event loop, or is shared with other sessions."""
        if connection.dialect.is_async and not self.engine.dialect.is_async:
            return False
        return not isinstance(connection.engine.pool, StaticPool | SingletonThreadPool)


_User = WatchedCall | threading.Thread | asyncio.Task[Any]

_call: Final = ContextVar[WatchedCall | None]("pillarbox_handler_call", default=None)


def watch_worker(engine: Engine) -> None:
    """Also record the transactions that this worker begins between calls, for example in a payload's validator."""
    _call.set(WatchedCall(None, engine))


async def watch_task(coroutine: Awaitable[object]) -> object:
    """Await an async handler, and count the task that runs it as the handler's own."""
    call = _call.get()
    if call is not None:
        call.tasks.append(_current_task())
    return await coroutine


def _create_error(handler: Handler) -> UncommittedWritesError:
    if handler.atomic:
        return UncommittedWritesError(f"The handler {handler.name!r} left uncommitted writes in a second session.")

    return UncommittedWritesError(
        f"The handler {handler.name!r} has finished, but left uncommitted writes in a session. They were rolled back."
        " The event is not retried, and a replay repeats the whole handler.",
        fix="Commit the session in the handler or in a middleware. Then replay the event, or make the missing writes"
        " yourself and discard it.",
    )


def _roll_back_uncommitted_writes(call: WatchedCall) -> bool:
    """Roll back the writes that the call has left in second sessions, and return whether there were any.

    A session that someone else is still using stays untouched.
    """
    sessions, call.changed_sessions = call.changed_sessions, set()
    has_lost_writes = False
    for session in sessions:
        log: _SessionLog | None = vars(session).get(_LOG_KEY)
        if log is None or log.has_outer_connection:
            continue

        others = log.find_running_users()
        calls = [user for user in others if isinstance(user, WatchedCall)]
        is_used_outside_handlers = len(calls) < len(others)
        may_ask = not others and session in call.connected_sessions  # Nobody else is using its connections.
        if is_used_outside_handlers or not log.has_uncommitted_writes(session, may_ask=may_ask):
            continue

        has_lost_writes = True
        # If concurrent handlers write to one session, each of them must fail. So the last one rolls back.
        if not any(session in other.changed_sessions for other in calls):
            try:
                session.rollback()
            except Exception:  # noqa: BLE001 - the attempt fails anyway, and the other sessions must follow
                _log.exception("could not roll back a handler's second session")

    return has_lost_writes


def _close_read_transactions(call: WatchedCall) -> bool:
    """Close the transactions that have run only queries, and return whether one of those has written after all.

    A transaction that someone else is still using stays open.

    The application may have cached a session's objects. ``Session.rollback()`` would expire them, and
    ``Session.close()`` would detach them.
    """
    has_lost_writes = False
    for session in list(call.connected_sessions):
        log: _SessionLog = vars(session)[_LOG_KEY]
        if log.has_outer_connection or log.find_running_users() or log.has_uncommitted_writes(session, may_ask=True):
            continue

        has_lost_writes = has_lost_writes or log.has_hidden_write()
        transaction = session.get_nested_transaction() or session.get_transaction()
        while transaction is not None:
            try:
                transaction.close()
            except Exception:  # noqa: BLE001 - nothing is lost, so the handler must not run again
                _log.exception("could not end the transaction of a handler's second session")

            transaction = transaction.parent

    return has_lost_writes


class _SessionLog:
    """Records who uses the current transaction of a second session, and whether a statement has written in it.

    Attributes:
        has_outer_connection: The session has joined a connection that someone else commits, such as a test's.
    """

    def __init__(self, session: Session) -> None:
        self._session = weakref.ref(session)
        self._users: set[_User] = set()
        self._transactions: dict[WritesSince, Transaction] = {}
        self._written: set[WritesSince] = set()  # Those in which a statement that looks like a write has succeeded.
        self.has_outer_connection = False

    def begin(self, session: Session) -> None:
        # Assign these together, because another thread may share the session.
        self._users, self._written, self._transactions, self.has_outer_connection = set(), set(), {}, False
        observe_changes(session, self._record_change)
        self._record_use()
        if session.dirty:  # A modification has begun this transaction, possibly before the session was observed.
            self._record_change()

    def add_connection(self, connection: Connection) -> None:
        watched, transaction = watch(connection), connection.get_transaction()
        assert transaction is not None
        writes = WritesSince(watched, NO_MARKS if watched.vendor == "postgresql" else None)
        self._transactions[writes] = transaction
        watched.history.checks.append(partial(self._before_statement, writes))
        self._record_connection_use(connection)

    def find_running_users(self) -> list[_User]:
        return [user for user in tuple(self._users) if _is_running(user)]

    def has_uncommitted_writes(self, session: Session, *, may_ask: bool) -> bool:
        """With ``may_ask``, the server decides about the statements that look like writes."""
        if session.new or session.deleted or any(map(session.is_modified, session.dirty)):
            return True
        return any(self._is_open(writes) and (not may_ask or _ask(writes)) for writes in tuple(self._written))

    def has_hidden_write(self) -> bool:
        """Ask the server whether a query such as ``SELECT place_order()`` has written in an open transaction."""
        candidates = [writes for writes in self._transactions if writes.may_be_written and not writes.looks_written]
        return any(self._is_open(writes) and _ask(writes) for writes in candidates)

    def _is_open(self, writes: WritesSince) -> bool:
        transaction = self._transactions.get(writes)
        if transaction is None or not transaction.is_active:
            return False
        return transaction.connection.invalidated or not is_autocommit(transaction.connection)

    def _record_use(self) -> _User:
        call = _call.get()
        if call is not None and call.is_current():
            user: _User = call
        else:
            user = _current_task() or threading.current_thread()

        if user not in self._users:  # A transaction that only reads can outlast any number of users.
            self._users.difference_update([other for other in tuple(self._users) if not _is_running(other)])
            self._users.add(user)
        return user

    def _record_change(self) -> None:
        user = self._record_use()
        session = self._session()
        if not isinstance(user, WatchedCall) or user.handler is None:
            return
        if session is not None and session not in user.changed_sessions:
            # One call can use any number of sessions in a row, so forget those that have ended their transaction.
            still_open = [other for other in user.changed_sessions if other.in_transaction()]
            user.changed_sessions = {session, *still_open}

    def _record_connection_use(self, connection: Connection) -> None:
        user = self._record_use()
        session = self._session()
        if session is not None and isinstance(user, WatchedCall) and user.can_close(connection):
            user.connected_sessions = user.connected_sessions or weakref.WeakSet()
            user.connected_sessions.add(session)

    def _before_statement(self, writes: WritesSince, watched: WatchedConnection, statement: Statement) -> After | None:
        self._record_connection_use(watched.connection)
        session = self._session()
        if session is not None:
            observe_changes(session, self._record_change)  # The statement may load objects after an expunge_all().

        writes.before_statement(watched, statement)
        return partial(self._after_write, writes) if statement.effect in WRITES else None

    def _after_write(self, writes: WritesSince, error: BaseException | None) -> None:
        if error is None and self._is_open(writes):
            self._written.add(writes)
            self._record_change()


def _ask(writes: WritesSince) -> bool:
    try:
        return writes.exist()
    except SQLAlchemyError as error:
        _log.debug("cannot check a handler's second session for writes: %s", error)
        return writes.looks_written


@event.listens_for(Session, "after_transaction_create")
def _after_transaction_create(session: Session, transaction: SessionTransaction) -> None:
    """Start to record a new transaction of a second session.

    This is registered at import, because a new listener fails the threads that are calling the existing ones.
    """
    call = _call.get()
    log: _SessionLog | None = vars(session).get(_LOG_KEY)
    if not (log or call) or isinstance(session.bind, Connection) or transaction.parent is not None:
        return

    if log is None:
        assert call is not None
        # This listener runs after those of the session's class, so their statements do not count as the handler's.
        event.listen(session, "after_begin", _after_begin)
        if not call.is_current() or any(isinstance(bind, Connection) for bind in get_session_binds(session)):
            return

        log = _SessionLog(session)
        vars(session)[_LOG_KEY] = log

    log.begin(session)


def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.parent is not None or isinstance(session.bind, Connection):
        return

    log: _SessionLog | None = vars(session).get(_LOG_KEY)
    if session_has_opened(transaction, connection):
        if log is not None:
            log.add_connection(connection)
    elif log is not None:
        log.has_outer_connection = True


def _is_running(user: _User) -> bool:
    if isinstance(user, WatchedCall):
        return user.handler is not None
    if isinstance(user, threading.Thread):
        return user in threading.enumerate()  # is_alive() can raise for gevent's greenlets.
    return not user.done()


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # This thread runs no event loop.
        return None

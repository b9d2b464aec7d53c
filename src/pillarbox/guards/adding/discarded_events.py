"""Report the events that are discarded without any data. Usually they were added after the last commit.

The rule: the transaction of a session or a Core connection has events, has no other writes, and is closed or garbage
collected without a call of ``commit()`` or ``rollback()``. If the application's own writes are discarded too, the
outbox has worked as intended. Each loss is logged. After an earlier commit, ``close()`` also raises the error.

The listeners apply to every session from the import on, because a process's first transaction can begin before its
first ``add``.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from pillarbox.db.drivers.private_sqlalchemy import (
    session_ends_transaction,
    session_has_opened,
    watch_unflushed_changes,
)
from pillarbox.errors import EventsDiscardedError
from pillarbox.events.message import Message
from pillarbox.guards.adding.closing import check_on_close
from pillarbox.guards.history import History, WatchedConnection
from pillarbox.guards.watch_sqlalchemy import watch
from pillarbox.support import lost_events

_WORK_KEY: Final = "_pillarbox_work"  # An attribute of the session, because applications clear `info`.
_COMMITTED_KEY: Final = "_pillarbox_has_committed"  # An attribute of the session, until its next transaction begins.
_SESSION_KEY: Final = "_pillarbox_session"  # An attribute of a connection: a weak reference to its latest session.
_FINALIZER_KEY: Final = "_pillarbox_finalizer"  # An attribute of a connection.

_MAX_LISTED_EVENTS: Final = 10

add_listeners: Final[list[Callable[[Sequence[Message]], None]]] = []
"""These are called with the events of each ``add``, so that a test can name those that were never committed."""


@dataclass(frozen=True, slots=True)
class _AddedEvent:
    """An event in a session's transaction.

    Attributes:
        history: That of the connection's transaction, which the application can also commit directly.
        shared_connection: The connection, if the session did not open it. Its transaction can outlast the session's.
    """

    id: str
    type: str
    history: History
    shared_connection: weakref.ref[Connection] | None

    def is_in_outer_transaction(self) -> bool:
        """Return whether the open transaction of a shared connection still contains this event."""
        connection = self.shared_connection() if self.shared_connection else None
        if connection is None or watch(connection).history is not self.history:
            return False
        return any(self.id in call.types_by_id for call in self.history.calls)

    def is_discarded_by_closing(self, transaction: SessionTransaction) -> bool:
        """Return whether closing the session rolls this event back, which a shared connection's owner may have done."""
        if self.shared_connection is None:
            return True

        connection = self.shared_connection()
        if connection is None or watch(connection).history is not self.history:
            return False
        return session_ends_transaction(transaction, connection)


@dataclass(eq=False)
class _SessionWork:
    """The events and other writes of one session's transaction. Only that session keeps this object alive.

    Attributes:
        follows_commit: The session's previous transaction has committed.
        savepoints: The number of events at each open savepoint, starting with the oldest.
        starts: For the transaction of each of its connections, the number of statements before the session joined it.
        has_unflushed_changes: Returns whether the session has new, modified or deleted objects, or had when it closed.
        was_ended_explicitly: The application has called ``commit()`` or ``rollback()``. If that fails, it raises.
        process_id: The process that has added the events, or None if there are none yet.
    """

    follows_commit: bool
    events: list[_AddedEvent] = field(default_factory=list)
    savepoints: list[int] = field(default_factory=list)
    starts: dict[History, int] = field(default_factory=dict)
    has_unflushed_changes: Callable[[], bool] = bool
    was_ended_explicitly: bool = False
    process_id: int | None = None
    observer: lost_events.LossObserver | None = None

    def __del__(self) -> None:
        if self.events:
            self.report_after_collection()

    @property
    def has_written(self) -> bool:
        return any(_has_written(history, start) for history, start in self.starts.items())

    def report_after_close(self) -> None:
        """Report the events that ``close()`` has discarded."""
        events = self._take_events_without_data()
        self._report([added for added in events if not added.is_in_outer_transaction()], "was closed")
        kept = [added for added in events if added.is_in_outer_transaction()]

        # The owner of an outer transaction may still commit these. But a transaction that outlasts a test belongs to
        # a fixture, and the same code would lose them in production.
        if kept and self.observer is not None:
            self.observer.call_after_test(partial(self._report_if_still_uncommitted, kept))

    def report_after_collection(self) -> None:
        """Report the events of a session that was never closed. The owner of a shared connection may commit them."""
        events = self._take_events_without_data()
        self._report([added for added in events if added.shared_connection is None], "was abandoned")

    def find_events_without_data(self) -> list[_AddedEvent]:
        """Return the events to which the rule of this module applies, if the transaction ends now."""
        if not self.events or self.process_id != os.getpid():  # After a fork, the parent process can still commit.
            return []
        if self.was_ended_explicitly or self.has_written or self.has_unflushed_changes():
            return []
        return [added for added in self.events if added.history.ending != "commit"]

    def _take_events_without_data(self) -> list[_AddedEvent]:
        """Return those events, and forget all, so that none is reported twice."""
        events = self.find_events_without_data()
        self.events = []
        return events

    def _report_if_still_uncommitted(self, events: Sequence[_AddedEvent]) -> None:
        self._report([added for added in events if added.is_in_outer_transaction()], "was closed")

    def _report(self, events: Sequence[_AddedEvent], ending: str) -> None:
        if events:
            types_by_id = {added.id: added.type for added in events}
            lost_events.report_loss(_describe_loss(f"A session {ending}", types_by_id), self.observer)


def _has_written(history: History, start: int = 0) -> bool:
    """Return whether a statement other than those of the outbox may have changed data."""
    return history.has_seen("data", "record", after=start)


def _describe_loss(cause: str, types_by_id: Mapping[str, str]) -> EventsDiscardedError:
    names = [f"{name} ({event_id})" for event_id, name in islice(types_by_id.items(), _MAX_LISTED_EVENTS)]
    if len(types_by_id) > len(names):
        names.append("…")

    return EventsDiscardedError(
        f"{cause} without a commit, so {len(types_by_id)} event(s) or task(s) will never be sent: {', '.join(names)}."
    )


def record_events(target: object, watched: WatchedConnection, messages: Sequence[Message]) -> None:
    """Remember the events that were just stored through ``target``."""
    for listener in add_listeners:
        listener(messages)

    connection = watched.connection
    session = target() if isinstance(target, scoped_session) else target
    if isinstance(session, Session):
        _record_in_session(session, connection, watched.history, messages)
        return

    session = vars(connection).get(_SESSION_KEY, lambda: None)()  # The target may come from `session.connection()`.
    transaction = None if session is None else session.get_transaction()
    if session is None or transaction is None:
        _record_in_connection(connection, watched)
    elif session_has_opened(transaction, connection):
        _record_in_session(session, connection, watched.history, messages)


def _record_in_session(session: Session, connection: Connection, history: History, messages: Sequence[Message]) -> None:
    work: _SessionWork | None = vars(session).get(_WORK_KEY)
    if work is None:  # The transaction began before this module was imported, so it may have written anything.
        return

    transaction = session.get_transaction()
    assert transaction is not None

    shared_connection = None if session_has_opened(transaction, connection) else weakref.ref(connection)
    work.events += [_AddedEvent(each.event_id, each.event_type, history, shared_connection) for each in messages]
    work.has_unflushed_changes = watch_unflushed_changes(session)

    if work.process_id is None:
        work.process_id = os.getpid()
        weakref.finalize(work, _report_at_exit, weakref.ref(work))
        work.observer = lost_events.current_observer

    if work.follows_commit and not work.has_written:
        check_on_close(session, _check_session)


def _record_in_connection(connection: Connection, watched: WatchedConnection) -> None:
    if watched.checks or _has_written(watched.history):  # Only a handler's connection has checks. Its consumer commits.
        return

    check_on_close(connection, _check_connection)
    if _FINALIZER_KEY not in vars(connection):
        report = partial(_report_abandoned, watched, os.getpid(), lost_events.current_observer)
        vars(connection)[_FINALIZER_KEY] = weakref.finalize(connection, report)


def _check_session(session: Session) -> EventsDiscardedError | None:
    """Return the error for the events that closing the session will leave behind. A listener logs them."""
    work: _SessionWork | None = vars(session).get(_WORK_KEY)
    transaction = session.get_transaction()
    if work is None or transaction is None or not work.follows_commit:
        return None

    types_by_id = {}
    for added in work.find_events_without_data():
        if added.is_discarded_by_closing(transaction):
            types_by_id[added.id] = added.type

    return _describe_loss("A session was closed", types_by_id) if types_by_id else None


def _check_connection(connection: Connection) -> EventsDiscardedError | None:
    """Log the events that closing the connection will leave behind. After an earlier commit, also return the error."""
    if connection.invalidated:
        return None

    history = watch(connection).history
    error = _report_connection(history, "was closed", lost_events.current_observer)
    return error if history.follows_commit else None


def _report_abandoned(watched: WatchedConnection, process_id: int, observer: lost_events.LossObserver | None) -> None:
    if process_id == os.getpid():  # After a fork, the parent process can still commit.
        _report_connection(watched.history, "was abandoned", observer)


def _report_connection(
    history: History, ending: str, observer: lost_events.LossObserver | None
) -> EventsDiscardedError | None:
    types_by_id = {event_id: name for call in history.calls for event_id, name in call.types_by_id.items()}
    if not types_by_id or _has_written(history):
        return None

    error = _describe_loss(f"A connection {ending}", types_by_id)
    lost_events.report_loss(error, observer)
    return error


def _report_at_exit(reference: weakref.ref[_SessionWork]) -> None:
    """Report a session that is still open when the process exits. Python would collect it too late for logging."""
    work = reference()
    if work is not None:
        work.report_after_collection()


# The listeners


@event.listens_for(Session, "after_transaction_create")
def _after_transaction_create(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        follows_commit = vars(session).pop(_COMMITTED_KEY, False)
        vars(session)[_WORK_KEY] = _SessionWork(follows_commit)
        return

    work: _SessionWork | None = vars(session).get(_WORK_KEY)
    if work is not None and transaction.nested:
        work.savepoints.append(len(work.events))


@event.listens_for(Session, "after_begin")
def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    work: _SessionWork | None = vars(session).get(_WORK_KEY)
    if work is None or transaction.parent is not None or not issubclass(type(connection), Connection):  # a mock
        return

    vars(connection)[_SESSION_KEY] = weakref.ref(session)
    history = watch(connection).history
    work.starts[history] = history.count


# These run before the application's listeners, which can raise an exception or begin the next transaction.
@event.listens_for(Session, "before_commit", insert=True)
def _before_commit(session: Session) -> None:
    work: _SessionWork | None = vars(session).get(_WORK_KEY)
    if work is not None and not (work.savepoints and _is_ending_savepoint(session)):
        work.was_ended_explicitly = True


@event.listens_for(Session, "after_commit", insert=True)
def _after_commit(session: Session) -> None:
    work: _SessionWork | None = vars(session).get(_WORK_KEY)
    if work is not None and not (work.savepoints and _is_ending_savepoint(session)):
        work.was_ended_explicitly = True  # At "before_commit", a savepoint may still have been open.
        vars(session)[_COMMITTED_KEY] = True


@event.listens_for(Session, "after_rollback", insert=True)
def _after_rollback(session: Session) -> None:
    work: _SessionWork | None = vars(session).get(_WORK_KEY)
    if work is None:
        return

    if work.savepoints and _is_ending_savepoint(session):
        del work.events[work.savepoints[-1] :]
    else:
        work.was_ended_explicitly = True


@event.listens_for(Session, "after_transaction_end", insert=True)
def _after_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    work: _SessionWork | None = vars(session).get(_WORK_KEY)
    if work is None:
        return

    if transaction.nested:
        del work.savepoints[-1:]
    elif transaction.parent is None:
        del vars(session)[_WORK_KEY]
        if work.was_ended_explicitly:
            work.events.clear()
        elif work.events:
            work.report_after_close()


def _is_ending_savepoint(session: Session) -> bool:
    """Return whether the current commit or rollback of a session with an open savepoint ends only that.

    ``in_nested_transaction()`` cannot tell. Many test suites begin a new savepoint whenever one ends, even while the
    whole transaction is ending. SQLAlchemy then reports that savepoint as open in all later transactions.
    """
    transaction = session.get_transaction()
    return transaction is not None and transaction.is_active

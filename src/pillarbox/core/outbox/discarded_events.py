"""Report the events that a session discards without any data. Usually they were added after the last commit.

The rule: a session's transaction has events, has no other writes, and is closed or garbage collected without a call of
``commit()`` or ``rollback()``. If the application's own writes are discarded too, the outbox has worked as intended.

The listeners apply to every session from the import on, because the writes of a process's first transaction can come
before its first ``add``.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Engine, event
from sqlalchemy.engine import ExecutionContext
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from pillarbox.core.outbox.guards import TransactionState, find_transaction_state
from pillarbox.db.application.multi_engine import looks_like_read, writes_business_data
from pillarbox.db.drivers.private_sqlalchemy import session_has_opened, watch_unflushed_changes
from pillarbox.db.schema import inbox_event
from pillarbox.errors import EventsDiscardedError
from pillarbox.events.message import Message
from pillarbox.support import lost_events, test_mode

_WORK_KEY: Final = "_pillarbox_work"  # An attribute of the session, because applications copy and clear Session.info.
_CONNECTION_KEY: Final = "pillarbox.sessions"  # In Connection.info: weak references to the sessions' work.

_MAX_LISTED_EVENTS: Final = 10


@dataclass(frozen=True, slots=True)
class _AddedEvent:
    """An event in a session's transaction.

    Attributes:
        state: The state of the connection's transaction, which the application can also commit directly.
        shared_connection: The connection, if the session did not open it. Its transaction can outlast the session's.
    """

    id: str
    type: str
    state: TransactionState
    shared_connection: weakref.ref[Connection] | None

    def find_outer_connection(self) -> Connection | None:
        """Return the shared connection, if its open transaction still contains this event."""
        connection = self.shared_connection() if self.shared_connection else None
        if connection is None or find_transaction_state(connection) is not self.state:
            return None
        return connection if self.id in self.state.event_ids else None


@dataclass(eq=False)
class _SessionWork:
    """The events and other writes of one session's transaction. It has no reference to the session.

    Attributes:
        savepoints: The number of events at each open savepoint, starting with the oldest.
        has_written: A statement other than those of the outbox may have changed data.
        has_unflushed_changes: Returns whether the session has new, modified or deleted objects, or had when it closed.
        was_ended_explicitly: The application has called ``commit()`` or ``rollback()``. If that fails, it raises.
        finalizer: Reports the events if the transaction is garbage collected, or is still open when the process exits.
    """

    events: list[_AddedEvent] = field(default_factory=list)
    savepoints: list[int] = field(default_factory=list)
    has_written: bool = False
    has_unflushed_changes: Callable[[], bool] = bool
    was_ended_explicitly: bool = False
    finalizer: weakref.finalize[[], SessionTransaction] | None = None
    observer: lost_events.LossObserver | None = None

    def discards_only_events(self) -> bool:
        return not (self.was_ended_explicitly or self.has_written or self.has_unflushed_changes())

    def report(self, events: Sequence[_AddedEvent], ending: str) -> None:
        lost = [added for added in events if not added.state.commit_was_called]
        if not lost:
            return

        names = [f"{added.type} ({added.id})" for added in lost[:_MAX_LISTED_EVENTS]]
        if len(lost) > len(names):
            names.append("…")

        error = EventsDiscardedError(
            f"A session {ending} without a commit, so {len(lost)} event(s) or task(s) will never be sent: "
            f"{', '.join(names)}."
        )
        lost_events.report_loss(error, self.observer)


def record_events(target: object, connection: Connection, messages: Sequence[Message]) -> None:
    """Remember the events that were just stored through ``target``. Do nothing unless that is a session."""
    session = target() if isinstance(target, scoped_session) else target
    if not isinstance(session, Session):
        return

    transaction = session.get_transaction()
    state = find_transaction_state(connection)
    assert transaction is not None
    assert state is not None

    work = _find_work(session)
    if work is None:  # The transaction began before this module was imported, so it may have written anything.
        return

    shared_connection = None if session_has_opened(transaction, connection) else weakref.ref(connection)
    work.events += [_AddedEvent(message.event_id, message.event_type, state, shared_connection) for message in messages]
    work.has_unflushed_changes = watch_unflushed_changes(session)

    if work.finalizer is None:
        work.finalizer = weakref.finalize(transaction, partial(_report_after_collection, work))
        work.observer = lost_events.current_observer
        if work.observer is not None:
            work.observer.open_transactions.add(transaction)


def _find_work(session: Session) -> _SessionWork | None:
    return vars(session).get(_WORK_KEY)


# Reporting


def _report_after_close(work: _SessionWork) -> None:
    if not work.discards_only_events():
        return

    discarded = []
    kept_by_connection: dict[Connection, list[_AddedEvent]] = {}
    for added in work.events:
        outer_connection = added.find_outer_connection()
        if outer_connection is None:
            discarded.append(added)
        else:
            kept_by_connection.setdefault(outer_connection, []).append(added)

    work.report(discarded, "was closed")

    # An outer transaction keeps the events, and its owner may still commit them. A test's fixture never does, and the
    # same code would lose the events in production.
    if test_mode.is_enabled():
        for connection, kept in kept_by_connection.items():
            event.listen(connection, "rollback", partial(_report_after_outer_rollback, work, kept), once=True)


def _report_after_outer_rollback(work: _SessionWork, events: Sequence[_AddedEvent], _connection: Connection) -> None:
    work.report(events, "was closed")


def _report_after_collection(work: _SessionWork) -> None:
    if work.discards_only_events():
        discarded = [added for added in work.events if added.shared_connection is None]
        work.report(discarded, "was abandoned")


# The listeners


@event.listens_for(Session, "after_transaction_create")
def _after_transaction_create(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        vars(session)[_WORK_KEY] = _SessionWork()
        return

    work = _find_work(session)
    if work is not None and transaction.nested:
        work.savepoints.append(len(work.events))


@event.listens_for(Session, "after_begin")
def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    work = _find_work(session)
    if work is None or transaction.parent is not None:
        return

    # A test's sessions can share one connection, and the older ones continue when this one has ended.
    older = [reference for reference in connection.info.get(_CONNECTION_KEY, ()) if reference() is not None]
    connection.info[_CONNECTION_KEY] = [*older, weakref.ref(work)]


# Unlike "before_cursor_execute", these events do not make a connection dispatch all of its other events too.
@event.listens_for(Engine, "do_execute")
@event.listens_for(Engine, "do_executemany")
@event.listens_for(Engine, "do_execute_no_params")
def _before_statement(_cursor: Any, statement: str, *parameters_and_context: Any) -> None:
    context: ExecutionContext | None = parameters_and_context[-1]
    work = None if context is None else _find_newest_work(context.root_connection)
    if work is None or work.has_written or looks_like_read(statement):
        return

    work.has_written = writes_business_data(statement) or inbox_event.name in statement


def _find_newest_work(connection: Connection) -> _SessionWork | None:
    try:
        references = connection.info.get(_CONNECTION_KEY, ())
    except NotImplementedError:  # SQLAlchemy examines a new engine's server through a connection without `info`.
        return None

    for reference in reversed(references):
        work: _SessionWork | None = reference()
        if work is not None:
            return work
    return None


# These run before the application's listeners, which can raise an exception or begin the next transaction.
@event.listens_for(Session, "before_commit", insert=True)
@event.listens_for(Session, "after_commit", insert=True)  # At "before_commit", a savepoint may still be open.
def _on_commit(session: Session) -> None:
    work = _find_work(session)
    if work is not None and not session.in_nested_transaction():
        work.was_ended_explicitly = True


@event.listens_for(Session, "after_rollback", insert=True)
def _after_rollback(session: Session) -> None:
    work = _find_work(session)
    if work is None:
        return

    if session.in_nested_transaction():
        del work.events[work.savepoints[-1] :]
    else:
        work.was_ended_explicitly = True


@event.listens_for(Session, "after_transaction_end", insert=True)
def _after_transaction_end(session: Session, transaction: SessionTransaction) -> None:
    work = _find_work(session)
    if work is None:
        return

    if transaction.nested:
        work.savepoints.pop()
    elif transaction.parent is None:
        del vars(session)[_WORK_KEY]
        if work.finalizer is not None:
            work.finalizer.detach()
            _report_after_close(work)

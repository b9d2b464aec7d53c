"""The inbox transaction: marks, handlers and writes of one event or of many commit together, or not at all."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple, TypeVar

from sqlalchemy.exc import DBAPIError, InterfaceError, OperationalError, SQLAlchemyError
from sqlalchemy.orm import Session

from pillarbox import faultpoints
from pillarbox.consumer.handlers import Handler, Prepared
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.received import Received
from pillarbox.db.dialects import dialect_of
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.errors import HandlerEndedTransactionError, HandlerTimeoutError
from pillarbox.inbox.sql.at_once import mark_at_once
from pillarbox.inbox.sql.inbox import is_marked, unmark

T = TypeVar("T")


class Applied(NamedTuple):
    """Handlers ran; their writes and the mark are committed."""


class Duplicate(NamedTuple):
    """The inbox had this event already; nothing ran."""


class Failed(NamedTuple):
    """The event (or its handler) is at fault; everything was rolled back.

    ``final``: trying again could do something twice, because the handler's transaction ended too early on the server.
    """

    error: Exception
    final: bool = False


class DatabaseAway(NamedTuple):
    """The database is at fault, whatever the event. A commit whose answer was lost may stand: the mark will tell.

    ``in_handler``: the mark was written, so the database was there, and a handler lost it or was refused because no
    writes are taken. ``locked_by``: it is there, but another transaction has locked the mark; in words.
    """

    error: Exception
    in_handler: bool = False
    locked_by: str = ""


Result = Applied | Duplicate | Failed | DatabaseAway

Results = dict[int, Result]
"""By place in the batch. An event that is missing was not tried: it has to be tried alone."""


def apply_event(inbox: InboxConnection, consumer: str, event: Prepared) -> Result:
    """Apply one event, once. A failing handler is a result; interrupts (KeyboardInterrupt, …) roll back and pass."""
    found = apply_events(inbox, consumer, (event,))
    return found[0] if isinstance(found, dict) else found


def apply_events(inbox: InboxConnection, consumer: str, events: Sequence[Prepared]) -> Results | Failed | DatabaseAway:
    """Apply many events in one transaction, each once; all of them or none.

    Failed: something in there is at fault, and everything was rolled back. An event that is there twice counts as a
    duplicate the second time. Interrupts roll back and pass.
    """
    try:
        session = inbox.begin(_session_class(events))
    except SQLAlchemyError as error:
        return _away(inbox, error)
    try:
        return _in_transaction(inbox, session, consumer, events)
    finally:
        inbox.end(session)


def _session_class(events: Sequence[Prepared]) -> type[Any] | None:
    """The one that does for all handlers: a consumer's handlers agree on one line of classes."""
    wanted = {handler.signature.session for event in events for handler, _ in event.calls} - {None}
    return max(wanted, key=lambda one: len(one.__mro__)) if wanted else None  # type: ignore[union-attr]


def _in_transaction(
    inbox: InboxConnection, session: Session, consumer: str, events: Sequence[Prepared]
) -> Results | Failed | DatabaseAway:
    try:
        # Executed at once and not left to a flush: a second copy of the event ends here, before its handlers run.
        new = mark_at_once(session.connection(), consumer, [event.event_id for event in events], inbox.may_be_silent)
    except SQLAlchemyError as error:
        # Before any handler ran nothing is the event's fault: a lost connection, a lock held by another copy, no table.
        return _away(inbox, error)._replace(locked_by=_holder(session, error))
    results: Results = {}
    fresh: list[int] = []
    for place, event in enumerate(events):
        if event.event_id in new:
            new.discard(event.event_id)
            fresh.append(place)
        else:
            results[place] = Duplicate()
    if not fresh:
        return results
    steps, done = _steps(events, fresh), 0
    try:
        with inbox.guard.watch(session):
            for step in steps:
                _run(inbox, session, [events[place] for place in step])
                done += 1
            if inbox.guard.doubtful:
                check_mark(session, consumer, events[fresh[0]].event_id)
    except Exception as error:  # noqa: BLE001 - whatever the user's code raises is the events' failure
        if inbox.guard.ended_on_server:
            return _half_done(inbox, session, consumer, events, results, steps, done, error)
        if inbox.is_outage(error) and not isinstance(error, HandlerTimeoutError):
            return _away(inbox, error)._replace(in_handler=True)
        return Failed(error)
    faultpoints.reach("consumer.after-handler")
    committed = _commit(inbox, session)
    return results | dict.fromkeys(fresh, committed) if isinstance(committed, Applied) else committed


def _commit(inbox: InboxConnection, session: Session) -> Applied | Failed | DatabaseAway:
    lost_before = inbox.lost  # by a handler that swallowed the error
    try:
        session.commit()
    except (OperationalError, InterfaceError) as error:
        return Failed(error) if classify_error(error) is ErrorKind.LOCK_CONFLICT else _away(inbox, error)
    except Exception as error:  # noqa: BLE001 - deferred constraints, and the user's own before_commit hooks
        return _away(inbox, error)._replace(in_handler=lost_before) if inbox.lost else Failed(error)
    return Applied()


# The handlers ---------------------------------------------------------------------------------------------------------


def _steps(events: Sequence[Prepared], places: Sequence[int]) -> list[list[int]]:
    """What is done one after the other: event by event, or in runs where a handler takes many."""
    if not any(handler.many for place in places for handler, _ in events[place].calls):
        return [[place] for place in places]
    return runs_of(places, kind=lambda place: events[place].event_type, key=lambda place: events[place].ordering_key)


def runs_of(items: Sequence[T], kind: Callable[[T], str], key: Callable[[T], Hashable | None]) -> list[list[T]]:
    """Groups of one kind each, to be handled one after the other; items of one key keep their order, None has no key.

    >>> items = ["created 1", "paid 1", "created 2", "paid 2", "created 1 again"]
    >>> runs_of(items, kind=lambda item: item.split()[0], key=lambda item: item.split()[1])
    [['created 1', 'created 2'], ['paid 1', 'paid 2'], ['created 1 again']]
    """
    runs: list[list[T]] = []
    places: dict[str, list[int]] = {}  # of a kind, in order
    last: dict[Hashable, int] = {}
    for item in items:
        own, its_key = kind(item), key(item)
        after = last.get(its_key, 0) if its_key is not None else 0
        place = next((place for place in reversed(places.get(own, ())) if place >= after), None)
        if place is None:
            place = len(runs)
            runs.append([])
            places.setdefault(own, []).append(place)
        runs[place].append(item)
        if its_key is not None:
            last[its_key] = place
    return runs


def _run(inbox: InboxConnection, session: Session, events: Sequence[Prepared]) -> None:
    """All handlers of events of one type: each event with its handlers, or each handler with its events."""
    if not any(handler.many for handler, _ in events[0].calls):
        for event in events:
            for handler, received in event.calls:
                _call(inbox, session, handler, (received,))
        return
    for number, (handler, _) in enumerate(events[0].calls):
        all_of_them = [event.calls[number][1] for event in events]
        for given in [all_of_them] if handler.many else [[one] for one in all_of_them]:
            _call(inbox, session, handler, given)


def _call(inbox: InboxConnection, session: Session, handler: Handler, events: Sequence[Received[Any]]) -> None:
    """Run one handler, and see to it that the transaction is still open afterwards."""
    inbox.call(handler, events, session)
    inbox.guard.check(handler.name)
    session.flush()  # a constraint that fails here fails this handler, and the next handler sees the rows


# When something went wrong --------------------------------------------------------------------------------------------


def check_mark(session: Session, consumer: str, event_id: str) -> None:
    """A handler swallowed the error of a statement: does the transaction still stand? Else raise (PB-043)."""
    undone = HandlerEndedTransactionError(
        "A statement of a handler failed, and the database undid the whole transaction.",
        fix="Let the error pass, or run what may fail in a savepoint (session.begin_nested(), Django's atomic()).",
    )
    try:
        stands = is_marked(session.connection(), consumer, event_id)
    except DBAPIError as error:
        raise undone from error
    if not stands:
        raise undone


def _away(inbox: InboxConnection, error: Exception) -> DatabaseAway:
    """The connection is not trusted any more."""
    fault = classify_error(error)
    inbox.distrust(elsewhere=fault is ErrorKind.READ_ONLY)
    return DatabaseAway(error)


def _holder(session: Session, error: SQLAlchemyError) -> str:
    """Who has locked the mark, if that was the error. SQLite has one lock, for which everybody waits."""
    if classify_error(error) is not ErrorKind.LOCK_CONFLICT or session.get_bind().dialect.name == "sqlite":
        return ""
    try:
        session.rollback()
        return dialect_of(session.connection()).describe_lock_holder(session.connection(), "inbox_event")
    except SQLAlchemyError as failure:
        return f"another session (which one is not to be had: {failure})"


def _half_done(
    inbox: InboxConnection,
    session: Session,
    consumer: str,
    events: Sequence[Prepared],
    results: Results,
    steps: Sequence[Sequence[int]],
    done: int,
    error: Exception,
) -> Results | Failed | DatabaseAway:
    """A handler ended the transaction on the server. By a commit: what was done before it stands, mark and effect.

    Its own events may be half done, and are not tried again; those behind it were not tried. Their marks are taken
    back, or they would count as applied.
    """
    try:
        session.close()
        with inbox.engine.begin() as connection:
            if not all(is_marked(connection, consumer, events[place].event_id) for step in steps for place in step):
                return Failed(error)  # it was a rollback, as after a deadlock: nothing stands
            for step in steps[done:]:
                for place in step:
                    unmark(connection, consumer, events[place].event_id)
    except SQLAlchemyError as failure:
        return _away(inbox, failure)
    before = {place: Applied() for step in steps[:done] for place in step}
    return results | before | {place: Failed(error, final=True) for place in steps[done]}

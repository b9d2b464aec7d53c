"""The transaction that applies events exactly once: inbox records and handlers' writes commit together.

``inbox.guard`` detects when a handler commits or rolls back this transaction, and when a handler catches an error that
may have aborted the transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from enum import Enum
from functools import partial
from typing import Any, NamedTuple, TypeVar

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, SQLAlchemyError
from sqlalchemy.orm import Session

from pillarbox.core.consumer.handling.handler_calls import run_isolated
from pillarbox.core.consumer.handling.handlers import DecodedEvent
from pillarbox.core.consumer.handling.inbox_connection import InboxConnection
from pillarbox.core.consumer.jobs import Succeeded
from pillarbox.core.inbox.deduplication_sql import (
    delete_record,
    insert_records,
    insert_records_with_lock_timeout,
    record_exists,
)
from pillarbox.core.inbox.parking import find_holds
from pillarbox.db.dialects import MYSQL
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.errors import HandlerEndedTransactionError, HandlerTimeoutError
from pillarbox.support import faultpoints

T = TypeVar("T")


class Applied(NamedTuple):
    """The handlers ran, and their writes were committed with the inbox record."""


class Duplicate(NamedTuple):
    """The event was already in the inbox or already parked, so no handler ran."""


class Failed(NamedTuple):
    """The event or its handler caused an error, and the transaction was rolled back.

    ``final`` means that the handler committed part of its work, so a retry could apply that part twice.
    """

    error: Exception
    final: bool = False


class Held(NamedTuple):
    """The event's key has a hold, so no handler ran. The event must be parked behind the earlier ones."""


class FailureCause(Enum):
    """How the database made a transaction fail. Each value is only a description."""

    OUTAGE = "the database failed before any handler ran"
    RECORD_LOCKED = "another transaction has locked the inbox record"
    CONNECTION_LOST = "the connection ended after a handler had started"
    WRITES_REJECTED = "a handler's statement or the commit found the database read-only or its disk full"


class DatabaseFailure(NamedTuple):
    """The database caused an error.

    If the response to a commit was lost, the commit may have succeeded. Parking the event then finds the inbox record.

    Attributes:
        lock_holder: With ``RECORD_LOCKED``, a description of the other transaction.
    """

    error: Exception
    cause: FailureCause = FailureCause.OUTAGE
    lock_holder: str = ""


Result = Applied | Succeeded | Duplicate | Held | Failed | DatabaseFailure

BatchResult = dict[int, Result] | Failed | DatabaseFailure
"""One failure for the whole batch, or the results by index. An event whose index is missing was not attempted."""


def apply_events(inbox: InboxConnection, consumer: str, events: Sequence[DecodedEvent]) -> BatchResult:
    """Apply all events that are neither duplicates nor held, in one transaction.

    If an event occurs twice in the batch, the second occurrence is a duplicate. A handler's exception is returned as
    ``Failed``. Interrupts such as KeyboardInterrupt roll back and propagate.
    """
    if not events[0].atomic:
        return _run_without_transaction(inbox, events)
    hashes = [key_hash for event in events for key_hash in event.hold_hashes]
    holds: set[int] | None = None if hashes else set()
    try:
        # Above READ COMMITTED, a check inside the transaction would lock gaps on MySQL and block other keys' parking.
        if hashes and not inbox.connect().reads_committed:
            holds = inbox.read(partial(find_holds, consumer=consumer, hashes=hashes))
        session = inbox.begin(_session_class(events))
    except SQLAlchemyError as error:
        return _handle_database_error(inbox, error)
    try:
        return _apply_in_session(inbox, session, consumer, events, holds)
    finally:
        inbox.end(session)


def _apply_in_session(
    inbox: InboxConnection, session: Session, consumer: str, events: Sequence[DecodedEvent], holds: set[int] | None
) -> BatchResult:
    """Insert the records, run the handlers of the new events, and commit both together."""
    # 1. Insert the inbox records first, so that a duplicate is detected before its handlers run.
    try:
        new_ids, holds = _insert_records(inbox, session, consumer, events, holds)
    except SQLAlchemyError as error:
        return _handle_insert_error(inbox, session, error)
    new_indexes, skipped = _separate_new_events(events, new_ids, holds)
    if not new_indexes:
        return skipped

    # 2. Run the handlers. After an error, the caller rolls back their writes and the records.
    groups, completed_count = _plan_groups(events, new_indexes), 0
    try:
        with inbox.guard.protect(session):
            for group in groups:
                _run_handlers(inbox, session, [events[index] for index in group])
                completed_count += 1
        if inbox.guard.statement_failed:
            check_transaction_survived(session, consumer, events[new_indexes[0]].event_id)
    except Exception as error:  # noqa: BLE001 - any exception from the user's code fails the events
        if inbox.guard.ended_on_server:
            return _recover_from_early_commit(inbox, session, consumer, events, skipped, groups, completed_count, error)
        return _handle_handler_error(inbox, error)
    faultpoints.reach("consumer.after-handler")

    # 3. Commit.
    result = _commit(inbox, session)
    return skipped | dict.fromkeys(new_indexes, result) if isinstance(result, Applied) else result


def _insert_records(
    inbox: InboxConnection, session: Session, consumer: str, events: Sequence[DecodedEvent], holds: set[int] | None
) -> tuple[set[str], set[int]]:
    """Insert the records of the events that have no hold. Return the new IDs, and the hashes that have a hold.

    If ``holds`` is None, the INSERT itself checks for holds, so that the usual case needs only one statement.
    """
    insert = partial(insert_records_with_lock_timeout, session.connection(), consumer, idle_timeout=inbox.idle_timeout)
    if holds is None:
        hashes = [key_hash for event in events for key_hash in event.hold_hashes]
        if new_ids := insert([event.event_id for event in events], unless_held=hashes):
            return new_ids, set()
        holds = find_holds(session.connection(), consumer, hashes)
    event_ids = [event.event_id for event in events if holds.isdisjoint(event.hold_hashes)]
    if inbox.dialect is MYSQL and not inbox.reads_committed:
        # The subqueries of the NOWAIT statement would lock gaps, and block all other keys until the handler ends.
        return insert_records(session.connection(), consumer, event_ids), holds
    return insert(event_ids) if event_ids else set(), holds


def _separate_new_events(
    events: Sequence[DecodedEvent], new_ids: set[str], holds: set[int]
) -> tuple[list[int], dict[int, Result]]:
    """Return the indexes of the events to run, and the results of the others."""
    new_indexes: list[int] = []
    skipped: dict[int, Result] = {}
    for index, event in enumerate(events):
        if holds and not holds.isdisjoint(event.hold_hashes):
            # The first hash is that of the event ID. A hold on it means that a copy of this event is already parked.
            skipped[index] = Duplicate() if event.hold_hashes[0] in holds else Held()
        elif event.event_id in new_ids:
            new_ids.discard(event.event_id)
            new_indexes.append(index)
        else:
            skipped[index] = Duplicate()
    return new_indexes, skipped


def _commit(inbox: InboxConnection, session: Session) -> Applied | Failed | DatabaseFailure:
    try:
        session.commit()
    except Exception as error:  # noqa: BLE001 - deferred constraints and the user's before_commit hooks
        if inbox.rejects_writes(error):
            return _handle_database_error(inbox, error, FailureCause.WRITES_REJECTED)
        if inbox.lost or (isinstance(error, DBAPIError) and classify_error(error) is ErrorKind.UNAVAILABLE):
            return _handle_database_error(inbox, error, FailureCause.CONNECTION_LOST)
        return Failed(error)
    return Applied()


# Running the handlers


def _run_without_transaction(inbox: InboxConnection, events: Sequence[DecodedEvent]) -> BatchResult:
    """Run the handlers of events that the caller has claimed. The caller also writes their inbox records."""
    try:
        with inbox.without_transaction():
            for group in _plan_groups(events, range(len(events))):
                _run_handlers(inbox, None, [events[index] for index in group])
    except Exception as error:  # noqa: BLE001 - any exception from the user's code fails the events
        return Failed(error)
    faultpoints.reach("consumer.after-handler")
    return dict.fromkeys(range(len(events)), Succeeded())


def _session_class(events: Sequence[DecodedEvent]) -> type[Any] | None:
    """Return the most specific session class that any handler requires.

    Registration has checked that this class is compatible with all handlers.
    """
    classes = {handler.signature.session_class for event in events for handler, _ in event.calls} - {None}
    return max(classes, key=lambda cls: len(cls.__mro__)) if classes else None  # type: ignore[union-attr]


def _plan_groups(events: Sequence[DecodedEvent], indexes: Sequence[int]) -> list[list[int]]:
    """Split the events into groups that run in sequence. Groups have one event, unless a handler takes batches."""
    if not any(handler.batched for index in indexes for handler, _ in events[index].calls):
        return [[index] for index in indexes]
    if len({event.event_type for event in events}) == 1:
        return [list(indexes)]
    return group_by_type(
        indexes, type_of=lambda index: events[index].event_type, key_of=lambda index: events[index].ordering_key
    )


def group_by_type(
    items: Sequence[T], type_of: Callable[[T], str], key_of: Callable[[T], Hashable | None]
) -> list[list[T]]:
    """Split items into groups of one type each, without reordering items that have the same key (other than None).

    >>> items = ["created 1", "paid 1", "created 2", "paid 2", "created 1 again"]
    >>> group_by_type(items, type_of=lambda item: item.split()[0], key_of=lambda item: item.split()[1])
    [['created 1', 'created 2'], ['paid 1', 'paid 2'], ['created 1 again']]
    """
    groups: list[list[T]] = []
    last_group_of_type: dict[str, int] = {}
    last_group_of_key: dict[Hashable, int] = {}
    for item in items:
        item_type, key = type_of(item), key_of(item)
        index = last_group_of_type.get(item_type)
        if index is None or index < last_group_of_key.get(key, 0):
            index = last_group_of_type[item_type] = len(groups)
            groups.append([])
        groups[index].append(item)
        if key is not None:
            last_group_of_key[key] = index
    return groups


def _run_handlers(inbox: InboxConnection, session: Session | None, events: Sequence[DecodedEvent]) -> None:
    """Run all handlers for events of one type: event by event, or handler by handler if any handler is batched."""
    if not any(handler.batched for handler, _ in events[0].calls):
        for event in events:
            for position, (handler, _) in enumerate(event.calls):
                if handler.id not in event.succeeded_handlers:
                    run_isolated(_run_handler, inbox, session, position, (event,))
        return
    for position, (handler, _) in enumerate(events[0].calls):
        if pending := [event for event in events if handler.id not in event.succeeded_handlers]:
            for batch in [pending] if handler.batched else [[event] for event in pending]:
                run_isolated(_run_handler, inbox, session, position, batch)


def _run_handler(
    inbox: InboxConnection, session: Session | None, position: int, events: Sequence[DecodedEvent]
) -> None:
    """Make one call of the handler at this position in the events' ``calls``."""
    handler, arguments = events[0].calls[position][0], [event.calls[position][1] for event in events]
    if handler.atomic and session is not None:
        inbox.call(handler, arguments, session)
        inbox.guard.check(handler.name)
        session.flush()  # a constraint violation then fails this handler, and the next one sees the new rows
        return
    # Not even middleware gets the session. A rollback would undo its writes, and this call is not repeated.
    inbox.call(handler, arguments, None)
    for event in events:
        event.succeeded_handlers.add(handler.id)


# Errors


def check_transaction_survived(session: Session, consumer: str, event_id: str) -> None:
    """Raise HandlerEndedTransactionError (PB-043) if an error that a handler caught has aborted the transaction."""
    aborted = HandlerEndedTransactionError(
        "A statement in a handler failed, and the database rolled back the whole transaction.",
        fix="Do not catch the error, or run the statement in a savepoint (session.begin_nested(), Django's atomic()).",
    )
    try:
        survived = record_exists(session.connection(), consumer, event_id)
    except DBAPIError as error:
        raise aborted from error
    if not survived:
        raise aborted


def _handle_database_error(
    inbox: InboxConnection, error: Exception, cause: FailureCause = FailureCause.OUTAGE
) -> DatabaseFailure:
    """Make the inbox use a new connection for the next event, and return the error as a result."""
    inbox.require_reconnect(after_failover=classify_error(error) is ErrorKind.READ_ONLY)
    return DatabaseFailure(error, cause)


def _handle_insert_error(inbox: InboxConnection, session: Session, error: SQLAlchemyError) -> DatabaseFailure:
    """No handler has run yet. The connection was lost, a table is missing, or another worker has locked the record."""
    if classify_error(error) is not ErrorKind.LOCK_CONFLICT or not inbox.dialect.has_row_locks:
        return _handle_database_error(inbox, error)
    try:
        session.rollback()
        lock_holder = inbox.dialect.describe_lock_holder(session.connection(), "pillarbox_inbox_event")
    except SQLAlchemyError as lookup_error:
        lock_holder = f"another session, which could not be identified ({lookup_error})"
    return DatabaseFailure(error, FailureCause.RECORD_LOCKED, lock_holder)


def _handle_handler_error(inbox: InboxConnection, error: Exception) -> Failed | DatabaseFailure:
    if isinstance(error, HandlerTimeoutError):
        return Failed(error)
    if inbox.rejects_writes(error):  # The error may also come from another database that the handler uses.
        is_own = inbox.guard.statement_failed
        return _handle_database_error(inbox, error, FailureCause.WRITES_REJECTED) if is_own else Failed(error)
    if inbox.is_outage(error):
        return _handle_database_error(inbox, error, FailureCause.CONNECTION_LOST)
    return Failed(error)


def _recover_from_early_commit(
    inbox: InboxConnection,
    session: Session,
    consumer: str,
    events: Sequence[DecodedEvent],
    duplicates: dict[int, Result],
    groups: Sequence[Sequence[int]],
    completed_count: int,
    error: Exception,
) -> BatchResult:
    """Correct the inbox after a handler has ended the transaction on the server.

    ``groups`` are lists of indexes into ``events``, in the order of processing. If the handler committed, the first
    ``completed_count`` groups are fully applied. The current group may be partly applied and must not be retried.
    Later groups were not attempted. However, the commit included the inbox records of all groups. Delete the records of
    the current and later groups, so that their events do not count as applied.
    """

    def delete_unfinished_records(connection: Connection) -> bool:
        if not all(record_exists(connection, consumer, events[index].event_id) for group in groups for index in group):
            return False
        for group in groups[completed_count:]:
            for index in group:
                delete_record(connection, consumer, events[index].event_id)
        return True

    inbox.require_reconnect()
    inbox.end(session)
    try:
        if not inbox.write(delete_unfinished_records):
            return Failed(error)  # the transaction was rolled back, for example after a deadlock
    except SQLAlchemyError as database_error:
        return _handle_database_error(inbox, database_error)
    if not isinstance(error, HandlerEndedTransactionError):  # The dead letter must say why it was not retried.
        cause = error
        error = HandlerEndedTransactionError(
            f"A handler committed part of its work, then raised {type(cause).__name__}."
        )
        error.__cause__ = cause
    applied = {index: Applied() for group in groups[:completed_count] for index in group}
    return duplicates | applied | {index: Failed(error, final=True) for index in groups[completed_count]}

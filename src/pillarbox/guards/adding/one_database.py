"""Check that a session with several engines commits its events together with its business data.

Such a session, for example with a primary and a replica, commits one transaction for each engine. An event or inbox
record must be in the same transaction as the business data. The engine that writes the business data is known only
after the session has flushed. So this module asks the other servers just before the first commit.

The transaction on one engine is called a *branch*. Sessions with a single engine are not watched.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from typing import Final

from sqlalchemy import Connection, Engine, TwoPhaseTransaction, event
from sqlalchemy.orm import Session, SessionTransaction

from pillarbox.db.drivers.private_sqlalchemy import get_session_binds, get_session_connections
from pillarbox.db.urls import mask_database_url
from pillarbox.errors import EngineMismatchError
from pillarbox.guards.hidden_writes import NO_MARKS, WritesSince
from pillarbox.guards.history import WatchedConnection
from pillarbox.guards.watch_sqlalchemy import watch

_SESSION_KEY: Final = "pillarbox.branches"  # In Session.info: (current transaction, list of its branches).


class _Branch:
    """The part of a session's transaction that runs on one connection.

    Args:
        is_new: False if the branch may have run statements before this module was imported. Then each write that the
            server has counted on its connection belongs to the branch.
        is_alone: No second branch is expected, so no query reads the server's counts in advance. If the event is in
            another branch after all, the connection's earlier writes count too.
    """

    def __init__(self, watched: WatchedConnection, *, is_new: bool, is_alone: bool) -> None:
        self.watched = watched
        self.engine: Engine = watched.connection.engine
        reads_counts = is_new and not is_alone and watched.vendor != "postgresql"
        self.writes = WritesSince(watched, None if reads_counts else NO_MARKS)
        if not is_new:
            self.writes.start = 0

    @property
    def has_business_data(self) -> bool:
        return self.writes.history.has_seen("data", after=self.writes.start)

    @property
    def has_pillarbox_rows(self) -> bool:
        return self.writes.history.has_seen("event", "record", after=self.writes.start)

    def has_written(self) -> bool:
        connection = self.watched.connection
        is_open = connection is not None and connection.in_transaction()
        return self.writes.exist() if is_open else self.writes.looks_written


def overrides_get_bind(session: Session) -> bool:
    """Return True if the session's class has its own logic for choosing an engine."""
    return type(session).get_bind is not Session.get_bind


def engines_written_to(session: Session) -> Sequence[Engine]:
    """Return the engines to which the session's current transaction has written business data."""
    transaction, branches = session.info.get(_SESSION_KEY, (None, ()))
    if not branches or transaction is not session.get_transaction():
        return ()
    return [branch.engine for branch in branches if branch.has_business_data]


@event.listens_for(Session, "after_transaction_create")
def _after_transaction_create(session: Session, transaction: SessionTransaction) -> None:
    """Watch each new outermost transaction.

    This is registered at import, because adding a listener later would fail the threads that are calling the others.
    """
    if transaction.parent is None:
        track_session(session)


def _after_session_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if not transaction.nested:
        track_session(session, just_begun=connection)


def track_session(session: Session, just_begun: Connection | None = None) -> bool:
    """Watch all connections of the session's transaction, which may have begun before this module was imported.

    Return False if that is unnecessary, because the session always chooses the same engine.
    """
    if not (overrides_get_bind(session) or get_session_binds(session)):
        return False
    if (transaction := session.get_transaction()) is None:
        return True

    tracked_transaction, _ = session.info.get(_SESSION_KEY, (None, ()))
    if tracked_transaction is not transaction:
        session.info[_SESSION_KEY] = (transaction, [])
        # A session's own listeners run after those of its class. So the statements with which the application prepares
        # each connection, such as `CALL set_tenant()`, do not count as writes.
        event.listen(session, "after_begin", _after_session_begin)

    _, branches = session.info[_SESSION_KEY]
    for connection in get_session_connections(transaction):
        watched = watch(connection)
        if not connection.invalidated and all(branch.watched is not watched for branch in branches):
            branch = _Branch(watched, is_new=connection is just_begun, is_alone=_is_only_engine(session, connection))
            branches.append(branch)
            watched.history.checks.append(branch.writes.before_statement)
            watched.history.commit_steps.append(partial(_check_before_first_commit, branches))
            watched.watch_results()
    return True


def _is_only_engine(session: Session, connection: Connection) -> bool:
    """Return True if Flask-SQLAlchemy chooses the session's engines, and has only that of this connection."""
    module = sys.modules.get("flask_sqlalchemy.session")
    if module is None or type(session).get_bind is not module.Session.get_bind:
        return False

    app = sys.modules["flask"].current_app  # It is false outside an application context.
    engines = app.extensions["sqlalchemy"].engines if app and "sqlalchemy" in app.extensions else {}
    return list(engines.values()) == [connection.engine]


def _check_before_first_commit(branches: list[_Branch], watched: WatchedConnection) -> None:
    is_two_phase = isinstance(watched.connection.get_transaction(), TwoPhaseTransaction)  # Such a commit is atomic.
    if len(branches) > 1 and not is_two_phase:
        _check_branches(branches)
        branches.clear()  # The other branches commit next and need no second check.


def _check_branches(branches: Sequence[_Branch]) -> None:
    with_rows = [branch for branch in branches if branch.has_pillarbox_rows]
    pillarbox_only = next((branch for branch in with_rows if not branch.has_business_data), None)
    if not with_rows:
        return

    # If an event has no data beside it, even a branch with plain reads may have written, on the driver's own cursor.
    writers = [
        branch
        for branch in branches
        if branch in with_rows or ((pillarbox_only or branch.writes.may_be_written) and branch.has_written())
    ]
    if len(writers) < 2:
        return

    outcome = "They would commit separately, so all changes were rolled back."
    if not all(branch.writes.looks_written for branch in writers):
        outcome += " The server reports that a query changed data, for example by calling a function."

    if pillarbox_only is None:
        raise EngineMismatchError(
            f"The session wrote to {_format_urls(writers)}, and has an event or inbox record in one of them. {outcome}",
            fix="Use a session for each database, and commit the event with the data that it describes. Or create the"
            " session with twophase=True.",
        )

    others = [branch for branch in writers if branch is not pillarbox_only]
    raise EngineMismatchError(
        f"The session wrote an event or inbox record with one engine ({_format_urls([pillarbox_only])}) and its other"
        f" changes with another ({_format_urls(others)}). {outcome}",
        fix="Bind the outbox and the inbox to the engine that writes your data, and create their tables in its "
        "database. Or create the session with twophase=True.",
    )


def _format_urls(branches: Sequence[_Branch]) -> str:
    return ", ".join(mask_database_url(branch.engine.url) for branch in branches)

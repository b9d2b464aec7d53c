"""Check that a session with several engines commits its events together with its business data.

Such a session, for example with a primary and a replica, commits one transaction for each engine. An event or inbox
record must be in the same transaction as the business data. The engine that writes the business data is known only
after the session has flushed. So this module watches the statements, and checks them just before the first commit.

The transaction on one engine is called a *branch*. Sessions with a single engine are not watched.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from sqlalchemy import Connection, Engine, bindparam, event, text
from sqlalchemy.orm import Session, SessionTransaction

from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE
from pillarbox.db.drivers.private_sqlalchemy import (
    get_root_engine,
    get_session_binds,
    get_session_connections,
    listen_while_in_use,
)
from pillarbox.db.urls import mask_database_url
from pillarbox.errors import EngineMismatchError
from pillarbox.guards.statement import find_called_names, looks_like_read, writes_business_data

_SESSION_KEY: Final = "pillarbox.branches"  # In Session.info: (current transaction, list of its branches).
_CONNECTION_KEY: Final = "pillarbox.branch"  # In Connection.info: the connection's branch.

_MYSQL_NAMES: Final = (MYSQL.name, "mariadb")


@dataclass(slots=True, eq=False)
class _Branch:
    """The part of a session's transaction that runs on one connection.

    Attributes:
        engine: The connection's engine.
        siblings: All branches of the session's transaction, including this one.
        connection: A weak reference to the connection. The pool owns the ``Connection.info`` dictionary, which contains
            this branch. With a strong reference, the pool would therefore keep the connection alive, and the garbage
            collector could never release the connection of a session that the application forgot to close.
        tracked_from_begin: False if the branch may have run statements before this module began to watch it.
        called_names: On MySQL, the words in read statements that could be calls to stored functions.
        wrote_business_data: Whether the application has written on this connection.
        wrote_pillarbox_rows: Whether an event or inbox record has been written on this connection.
    """

    engine: Engine
    siblings: list[_Branch]
    connection: weakref.ref[Connection]
    tracked_from_begin: bool
    called_names: set[str] = field(default_factory=set)
    wrote_business_data: bool = False
    wrote_pillarbox_rows: bool = False

    @property
    def wrote_anything(self) -> bool:
        return self.wrote_business_data or self.wrote_pillarbox_rows


def overrides_get_bind(session: Session) -> bool:
    """Return True if the session's class has its own logic for choosing an engine."""
    return type(session).get_bind is not Session.get_bind


def engines_written_to(session: Session) -> Sequence[Engine]:
    """Return the engines to which the session's current transaction has written business data."""
    transaction, branches = session.info.get(_SESSION_KEY, (None, ()))
    if not branches or transaction is not session.get_transaction():
        return ()
    return [branch.engine for branch in branches if branch.wrote_business_data]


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


def track_session(session: Session, just_begun: Connection | None = None) -> None:
    """Watch all connections of the session's transaction, which may have begun before this module was imported."""
    transaction = session.get_transaction()
    if transaction is None or not (overrides_get_bind(session) or get_session_binds(session)):
        return

    tracked_transaction, _ = session.info.get(_SESSION_KEY, (None, ()))
    if tracked_transaction is not transaction:
        session.info[_SESSION_KEY] = (transaction, [])
        # A session's own listeners run after those of its class. So the statements with which the application prepares
        # each connection, such as `CALL set_tenant()`, do not count as writes.
        event.listen(session, "after_begin", _after_session_begin)

    _, branches = session.info[_SESSION_KEY]
    for connection in get_session_connections(transaction):
        if connection.invalidated:
            continue

        is_tracked = any(branch.connection() is connection for branch in branches)
        if not is_tracked:
            _add_branch(connection, branches, tracked_from_begin=connection is just_begun)


def _add_branch(connection: Connection, branches: list[_Branch], *, tracked_from_begin: bool) -> None:
    branch = _Branch(connection.engine, branches, weakref.ref(connection), tracked_from_begin)
    connection.info[_CONNECTION_KEY] = branch
    branches.append(branch)

    engine = get_root_engine(connection.engine)
    if not event.contains(engine, "after_cursor_execute", _after_statement):
        listen_while_in_use(engine, "begin", _on_begin)
        # Run the check first, because the other listeners assume that the commit will go ahead.
        listen_while_in_use(engine, "commit", _before_commit, insert=True)
        listen_while_in_use(engine, "after_cursor_execute", _after_statement)


def _on_begin(connection: Connection) -> None:
    connection.info.pop(_CONNECTION_KEY, None)  # A pooled connection may still have the previous session's branch.


def _after_statement(connection: Connection, _cursor: Any, statement: str, *_others: Any) -> None:
    branch: _Branch | None = connection.info.get(_CONNECTION_KEY)
    if branch is None or (branch.wrote_business_data and branch.wrote_pillarbox_rows):
        return

    if looks_like_read(statement):
        if connection.dialect.name in _MYSQL_NAMES:
            branch.called_names.update(find_called_names(statement))
    elif writes_business_data(statement):
        branch.wrote_business_data = True
    else:
        branch.wrote_pillarbox_rows = True


def _before_commit(connection: Connection) -> None:
    """Check all branches before the first one commits. A two-phase commit is atomic and does not call this listener."""
    if connection.invalidated:
        return

    branch: _Branch | None = connection.info.pop(_CONNECTION_KEY, None)
    if branch is None or len(branch.siblings) < 2:
        return

    try:
        _check_branches(branch.siblings)
    except BaseException:
        with suppress(connection.dialect.loaded_dbapi.Error):  # A broken connection has already rolled back.
            connection.dialect.do_rollback(connection.connection)
        raise

    branch.siblings.clear()  # The other branches commit next and need no second check.


def _check_branches(branches: Sequence[_Branch]) -> None:
    hidden_writes = _mark_hidden_writes(branches)
    writers = [branch for branch in branches if branch.wrote_anything]
    if len(writers) < 2 or not any(branch.wrote_pillarbox_rows for branch in writers):
        return

    pillarbox_only = next((branch for branch in writers if not branch.wrote_business_data), None)
    if pillarbox_only is None:
        raise EngineMismatchError(
            f"The session wrote to {_format_urls(writers)}, and has an event or inbox record in one of them. They would"
            " commit separately, so all changes were rolled back.",
            fix="Use a session for each database, and commit the event with the data that it describes. Or create the"
            " session with twophase=True.",
        )

    others = [branch for branch in writers if branch is not pillarbox_only]
    raise EngineMismatchError(
        "The session wrote an event or inbox record with one engine "
        f"({mask_database_url(pillarbox_only.engine.url)}) and "
        f"its other changes with another ({_format_urls(others)}). They would commit separately, so all changes were "
        "rolled back." + "".join(f" {explanation}" for explanation in hidden_writes),
        fix="Bind the outbox and the inbox to the engine that writes your data, and create their tables in its "
        "database. Or create the session with twophase=True.",
    )


def _format_urls(branches: Sequence[_Branch]) -> str:
    return ", ".join(mask_database_url(branch.engine.url) for branch in branches)


# Hidden writes: statements that look like reads but change data, such as SELECT place_order()

# Reading pg_locks is expensive, so the query does that only if PostgreSQL has assigned a transaction ID. Every write
# assigns an ID, but so does SELECT ... FOR UPDATE, so the ID alone does not prove a write.
_POSTGRES_HAS_WRITTEN: Final = text(
    "SELECT CASE WHEN txid_current_if_assigned() IS NULL THEN false ELSE EXISTS ("
    "SELECT 1 FROM pg_locks l JOIN pg_class c ON c.oid = l.relation"
    " WHERE l.pid = pg_backend_pid() AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'"
    " AND l.mode IN ('RowExclusiveLock', 'AccessExclusiveLock')) END"
)
_MYSQL_WRITE_COUNTERS: Final = text(
    "SHOW SESSION STATUS WHERE variable_name REGEXP '^Com_(insert|update|delete|replace|load)'"
)
_MYSQL_WRITING_FUNCTION: Final = text(
    "SELECT routine_name FROM information_schema.routines WHERE routine_type = 'FUNCTION'"
    " AND routine_schema <> 'sys' AND sql_data_access NOT IN ('NO SQL', 'READS SQL DATA')"
    " AND LOWER(routine_name) IN :names LIMIT 1"
).bindparams(bindparam("names", expanding=True))
_POSTGRES_WRITING_FUNCTION: Final = text(
    "SELECT proname FROM pg_proc WHERE provolatile = 'v' AND LOWER(proname) IN :names"
    " AND (pronamespace <> 'pg_catalog'::regnamespace OR proname = 'pg_notify') LIMIT 1"
).bindparams(bindparam("names", expanding=True))


def calls_writing_function(connection: Connection, called_names: Collection[str]) -> bool:
    """Return whether any of these names belongs to a stored function that is not declared read-only."""
    if not called_names or connection.dialect.name == SQLITE.name:
        return False

    query = _POSTGRES_WRITING_FUNCTION if connection.dialect.name == POSTGRES.name else _MYSQL_WRITING_FUNCTION
    return connection.scalar(query, {"names": sorted(called_names)}) is not None


def has_hidden_write(connection: Connection, called_names: Collection[str]) -> bool:
    """Return whether a query has written in the open transaction. On MySQL, a function's declaration decides."""
    if connection.dialect.name == POSTGRES.name:
        return bool(connection.scalar(_POSTGRES_HAS_WRITTEN))
    return connection.dialect.name in _MYSQL_NAMES and calls_writing_function(connection, called_names)


def _mark_hidden_writes(branches: Sequence[_Branch]) -> list[str]:
    """Set ``wrote_business_data`` on branches that wrote through an apparent read. Return an explanation for each.

    This costs a query, so it is only done when the result could prevent the commit: an event or inbox record was
    written on a connection without business data.
    """
    if not any(branch.wrote_pillarbox_rows and not branch.wrote_business_data for branch in branches):
        return []

    explanations = []
    for branch in branches:
        connection = branch.connection()
        if branch.wrote_anything or connection is None or not connection.in_transaction():
            continue

        if explanation := _describe_hidden_write(connection, branch):
            branch.wrote_business_data = True
            explanations.append(explanation)

    return explanations


def _describe_hidden_write(connection: Connection, branch: _Branch) -> str | None:
    """Return a sentence about a write in the connection's open transaction, or None if it has only read.

    PostgreSQL reports whether the transaction has written. MySQL does not report that to an unprivileged session, so a
    call to any stored function that is not declared read-only counts as a write.
    """
    if connection.dialect.name == POSTGRES.name:
        if connection.scalar(_POSTGRES_HAS_WRITTEN):
            return "PostgreSQL reports that a query changed data, for example by calling a function."
        return None

    if not branch.tracked_from_begin and _has_ever_written(connection):
        return (
            "The transaction began before the first Outbox or Inbox was created, so every earlier write on its"
            " connections counts. Create them at start-up."
        )

    called_names = sorted(branch.called_names)
    if not called_names:
        return None

    name = connection.scalar(_MYSQL_WRITING_FUNCTION, {"names": called_names})
    if name:
        return f"The stored function {name}() counts as a write, because it is not declared READS SQL DATA or NO SQL."
    return None


def _has_ever_written(connection: Connection) -> bool:
    """Return True if the connection has written in any transaction. Assume so on databases that cannot report it."""
    if connection.dialect.name in _MYSQL_NAMES:
        return any(int(count) for _, count in connection.execute(_MYSQL_WRITE_COUNTERS))
    if connection.dialect.name == SQLITE.name:
        return bool(connection.scalar(text("SELECT total_changes()")))
    return True

"""A session over several engines commits in as many transactions: which of them hold rows, which events or marks?

A leader and its replicas, or two databases. The event has to be in the transaction that holds the business rows: where
that is shows in the statements, and for certain only when everything is flushed and the first of them commits.
Sessions of one engine are not followed.
"""

from __future__ import annotations

import re
import warnings
import weakref
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from sqlalchemy import Connection, Engine, bindparam, event, text
from sqlalchemy.orm import Session, SessionTransaction

from pillarbox.db.errors import mask_database_url
from pillarbox.errors import EngineMismatchError, PillarboxWarning

_PARTS: Final = "pillarbox.parts"
_PART: Final = "pillarbox.part"

_READS: Final = re.compile(
    r"(?>\s|\(|/\*.*?\*/|--[^\n]*\n)*+"
    r"(?:select|show|set|values|explain|describe|desc|use|pragma|begin|savepoint|release|rollback|with(?!.*\b(?:insert|update|delete|merge)\b))\b",
    re.IGNORECASE | re.DOTALL,
)
_OURS: Final = re.compile("outbox_(?:event|ready|parked)|inbox_event")


@dataclass(slots=True, eq=False)
class Part:
    """One connection in a session's transaction. ``rows``: the application wrote over it; ``ours``: an add or a mark
    did. ``together`` are all parts of the transaction."""

    engine: Engine
    together: list[Part]
    # Weak, because the pool keeps this object: a session that is never closed must still release its connection.
    connection: weakref.ref[Connection]
    called_names: set[str] = field(default_factory=set)
    rows: bool = False
    ours: bool = False


def track_multi_engine_sessions() -> None:
    """From now on, note what sessions with several engines write where."""
    if not event.contains(Session, "after_begin", _after_begin):
        event.listen(Session, "after_begin", _after_begin)


def chooses_engine(session: Session) -> bool:
    """Whether the session has a ``get_bind`` of its own."""
    return type(session).get_bind is not Session.get_bind


def engines_by_table(session: Session) -> list[Engine | Connection]:
    """What the session was given as ``binds``."""
    found = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
    return list(found.values())


def written_by(session: Session) -> Sequence[Engine]:
    """The engines over which the application has written in the session's transaction so far."""
    transaction, parts = session.info.get(_PARTS, (None, ()))
    if not parts or transaction is not session.get_transaction():
        return ()
    return [part.engine for part in parts if part.rows]


def _after_begin(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.nested or not (chooses_engine(session) or engines_by_table(session)):
        return
    if session.info.get(_PARTS, (None,))[0] is not transaction:
        session.info[_PARTS] = (transaction, [])
    together = session.info[_PARTS][1]
    connection.info[_PART] = part = Part(connection.engine, together, weakref.ref(connection))
    together.append(part)
    _watch(connection.engine)


def _watch(engine: Engine) -> None:
    while hasattr(engine, "_proxied"):
        engine = engine._proxied
    if not event.contains(engine, "after_cursor_execute", _statement):
        event.listen(engine, "begin", _begin)
        event.listen(engine, "after_cursor_execute", _statement)
        event.listen(engine, "commit", _commit, insert=True)  # before those that take the commit for certain


def _begin(connection: Connection) -> None:
    connection.info.pop(_PART, None)  # the pool's connection outlives the session that used it last


def _statement(connection: Connection, _cursor: Any, statement: str, *_rest: Any) -> None:
    part: Part | None = connection.info.get(_PART)
    if part is None or (part.rows and part.ours):
        return
    if _READS.match(statement):
        part.called_names.update(find_called_names(connection, statement))
    elif _OURS.search(statement):
        part.ours = True
    else:
        part.rows = True


def _commit(connection: Connection) -> None:
    """The first of the transactions is about to commit; in two phases nobody asks, for then they commit together."""
    part: Part | None = None if connection.invalidated else connection.info.pop(_PART, None)
    if part is None or len(part.together) < 2:
        return
    try:
        _check(part.together)
    except BaseException:
        with suppress(connection.dialect.loaded_dbapi.Error):  # it may be broken, and rolled back by that
            connection.dialect.do_rollback(connection.connection)
        raise
    part.together.clear()  # the other connections commit next, and need no second check


def _find_hidden_writes(parts: Sequence[Part]) -> list[str]:
    """Mark the parts that seemed to only read but have written, and return the reasons.

    This costs a query, so it is only done when the answer can refuse the commit: an event or inbox record was written
    on a connection that has no business write.
    """
    if not any(part.ours and not part.rows for part in parts):
        return []
    reasons = []
    for part in parts:
        connection = part.connection()
        if part.rows or part.ours or connection is None or not connection.in_transaction():
            continue
        if reason := describe_hidden_write(connection, part.called_names):
            part.rows = True
            reasons.append(reason)
    return reasons


def _check(parts: Sequence[Part]) -> None:
    hidden_writes = _find_hidden_writes(parts)
    written = [part for part in parts if part.rows or part.ours]
    if len(written) < 2 or not any(part.ours for part in written):
        return
    alone = next((part for part in written if not part.rows), None)
    if alone is None:
        warnings.warn(
            f"A session wrote to {_urls(written)} in one go, which are as many transactions: an event or inbox mark is "
            "certain only together with the rows of its own. Session(twophase=True) makes them one.",
            PillarboxWarning,
            stacklevel=2,
        )
        return
    others = [part for part in written if part is not alone]
    raise EngineMismatchError(
        f"The session has written an event or inbox mark over one engine ({mask_database_url(alone.engine.url)}), and the rest of "
        f"its transaction over another ({_urls(others)}): they would commit apart. All was rolled back."
        + "".join(f" {reason}" for reason in hidden_writes),
        fix="Bind the outbox and the inbox to the engine that writes the rows, with their tables in its database; "
        "or make the session with twophase=True.",
    )


def _urls(parts: Sequence[Part]) -> str:
    return ", ".join(mask_database_url(part.engine.url) for part in parts)


# JOINED Detect writes that the first word of a statement does not show, such as ``SELECT place_order()``.
_CALL: Final = re.compile(r"(?<![\w$])([\w$]++)[`\"]?\s*+\(")

# Reading pg_locks is expensive, so it is only done for a transaction that has an ID. The ID alone proves nothing,
# because SELECT ... FOR UPDATE also assigns one.
_POSTGRES_HAS_WRITTEN: Final = text(
    "SELECT CASE WHEN txid_current_if_assigned() IS NULL THEN false ELSE EXISTS ("
    "SELECT 1 FROM pg_locks l JOIN pg_class c ON c.oid = l.relation"
    " WHERE l.pid = pg_backend_pid() AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'"
    " AND l.mode IN ('RowExclusiveLock', 'AccessExclusiveLock')) END"
)
_MYSQL_WRITING_FUNCTION: Final = text(
    "SELECT routine_name FROM information_schema.routines WHERE routine_type = 'FUNCTION'"
    " AND routine_schema <> 'sys' AND sql_data_access NOT IN ('NO SQL', 'READS SQL DATA')"
    " AND LOWER(routine_name) IN :names LIMIT 1"
).bindparams(bindparam("names", expanding=True))


def find_called_names(connection: Connection, statement: str) -> list[str]:
    """Return the words in a MySQL statement that could be function calls. Other databases do not need them."""
    return _CALL.findall(statement.lower()) if connection.dialect.name in ("mysql", "mariadb") else []


def describe_hidden_write(connection: Connection, called_names: Collection[str]) -> str | None:
    """Return a sentence about a write in the connection's open transaction, or None if it has only read.

    PostgreSQL reports whether the transaction has written. MySQL does not tell an unprivileged session, so a call to
    any stored function that is not declared read-only counts as a write.
    """
    if connection.dialect.name == "postgresql" and connection.scalar(_POSTGRES_HAS_WRITTEN):
        return "PostgreSQL reports that a query changed data, for example by calling a function."
    if called_names and (name := connection.scalar(_MYSQL_WRITING_FUNCTION, {"names": sorted(called_names)})):
        return f"The stored function {name}() counts as a write, because it is not declared READS SQL DATA or NO SQL."
    return None

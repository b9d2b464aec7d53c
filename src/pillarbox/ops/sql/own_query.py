"""A query of the user's that gives event ids: streamed, in a transaction that cannot write."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Connection, DateTime, bindparam, exc, text

from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.errors import InvalidQueryError

_BATCH: Final = 5_000
_PLANS: Final = ("seqscan", "bitmapscan", "hashjoin", "mergejoin", "sort")


def stream_ids(connection: Connection, sql: str, since: datetime, take: Callable[[list[str]], None]) -> None:
    """Hand the first column to ``take``, in batches; ``:since`` is in UTC. InvalidQueryError (PB-079) if it is refused."""
    query = text(sql.strip().rstrip(";"))
    if "since" in query.compile().params:
        query = query.bindparams(bindparam("since", since, type_=DateTime(timezone=True)))
    try:
        with _read_only(connection), connection.execute(query.execution_options(yield_per=_BATCH)) as rows:
            for part in rows.partitions(_BATCH):
                take([_event_id(row[0]) for row in part])
    except (exc.StatementError, exc.ResourceClosedError) as error:
        if classify_error(error) in (ErrorKind.UNAVAILABLE, ErrorKind.LOCK_CONFLICT):
            raise
        words = " ".join(str(getattr(error, "orig", error)).split())
        raise InvalidQueryError(f"The query {sql[:200]!r} failed: {words}") from error


def _event_id(value: object) -> str:
    """UUIDs are stored in many ways. What is none stays as it is, and will be reported as a row without an event."""
    if isinstance(value, (bytes, memoryview)):
        value = UUID(bytes=bytes(value)) if len(value) == 16 else bytes(value).decode(errors="replace")
    try:
        return str(value if isinstance(value, UUID) else UUID(str(value)))
    except ValueError:
        return "NULL" if value is None else str(value)


@contextmanager
def _read_only(connection: Connection) -> Iterator[None]:
    run, dialect = connection.exec_driver_sql, connection.dialect.name
    if dialect == "postgresql":
        run("SET TRANSACTION READ ONLY")
        for plan in _PLANS:  # our engines shut these ways, which suits our statements only
            run(f"SET LOCAL enable_{plan} = on")
        yield
        return
    # On MySQL for the session: DDL would end a transaction, and its mode with it.
    run("PRAGMA query_only = 1" if dialect == "sqlite" else "SET SESSION TRANSACTION READ ONLY")
    try:
        yield
    finally:
        if not connection.invalidated:
            run("PRAGMA query_only = 0" if dialect == "sqlite" else "SET SESSION TRANSACTION READ WRITE")

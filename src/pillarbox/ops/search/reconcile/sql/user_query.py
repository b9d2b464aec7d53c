"""Stream event IDs from an SQL query that the user passes to `pillarbox reconcile`, in a read-only transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Final
from uuid import UUID

from sqlalchemy import Connection, DateTime, bindparam, exc, text

from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE, dialect_of
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.errors import InvalidQueryError

_BATCH_SIZE: Final = 5_000

# Pillarbox disables these PostgreSQL plan types on its own connections, but a user's query may need them.
_ENABLE_PLANS: Final = [
    f"SET LOCAL enable_{plan} = on" for plan in ("seqscan", "bitmapscan", "hashjoin", "mergejoin", "sort")
]
# For each database: (the statements that enter read-only mode, the statement that leaves it or None).
# On MySQL, the whole session is made read-only, because DDL would end a read-only transaction and then run anyway.
_READ_ONLY_MODE: Final = {
    POSTGRES: (["SET TRANSACTION READ ONLY", *_ENABLE_PLANS], None),
    MYSQL: (["SET SESSION TRANSACTION READ ONLY"], "SET SESSION TRANSACTION READ WRITE"),
    SQLITE: (["PRAGMA query_only = 1"], "PRAGMA query_only = 0"),
}

_MAX_QUOTED_LENGTH: Final = 200  # how many characters of a value an error message shows


def stream_event_ids(connection: Connection, sql: str, since: datetime, on_batch: Callable[[list[str]], None]) -> None:
    """Pass the query's first column to `on_batch` in batches. The query may use the parameter `:since`, in UTC.

    Raises:
        InvalidQueryError: The database rejected the query (PB-079).
    """
    query = text(sql.strip().rstrip(";"))
    if "since" in query.compile().params:
        query = query.bindparams(bindparam("since", since, type_=DateTime(timezone=True)))

    try:
        with _read_only(connection), connection.execute(query.execution_options(yield_per=_BATCH_SIZE)) as result:
            for rows in result.partitions(_BATCH_SIZE):
                on_batch([_normalize_event_id(row[0]) for row in rows])
    except (exc.StatementError, exc.ResourceClosedError) as error:
        if classify_error(error) in (ErrorKind.UNAVAILABLE, ErrorKind.LOCK_CONFLICT):
            raise

        message = " ".join(str(getattr(error, "orig", error)).split())
        raise InvalidQueryError(f"The query {sql[:_MAX_QUOTED_LENGTH]!r} failed: {message}") from error


def _normalize_event_id(value: object) -> str:
    """Convert any representation of a UUID to text. Other values are kept, so that `reconcile` can report them."""
    if isinstance(value, (bytes, memoryview)):
        value = UUID(bytes=bytes(value)) if len(value) == 16 else bytes(value).decode(errors="replace")

    if isinstance(value, UUID):
        return str(value)

    try:
        return str(UUID(str(value)))
    except ValueError:
        return "NULL" if value is None else str(value)


@contextmanager
def _read_only(connection: Connection) -> Iterator[None]:
    enter, leave = _READ_ONLY_MODE[dialect_of(connection)]
    for statement in enter:
        connection.exec_driver_sql(statement)

    try:
        yield
    finally:
        if leave and not connection.invalidated:
            connection.exec_driver_sql(leave)

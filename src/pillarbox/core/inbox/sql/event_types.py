"""Read and write the event types that a consumer has had a handler for, or is waiting for."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import execute

MAX_TYPES: Final = 1_000
"""Names come from untrusted messages, so all unknown types beyond this number are treated as one."""

OTHER_TYPES: Final = "(other types)"


class TypeRecord(NamedTuple):
    """Whether a process has ever had a handler for a type, and for how many seconds a handler has been missing."""

    had_handler: bool
    missing_seconds: float | None


def read(connection: Connection, consumer: str, name: str) -> TypeRecord | None:
    """Return the record of a type, or None if the consumer has never handled the type or waited for it."""
    sql = f"""
        SELECT had_handler, {clock.age(connection, "missing_since")}
        FROM pillarbox_inbox_event_type
        WHERE consumer = ? AND event_type = ?
    """
    row = execute(connection, sql, consumer, name).first()
    if row is None:
        return None

    had_handler, age = row
    missing_seconds = None if age is None else max(0.0, float(age))
    return TypeRecord(bool(had_handler), missing_seconds)


def read_handled(connection: Connection, consumer: str) -> set[str]:
    sql = "SELECT event_type FROM pillarbox_inbox_event_type WHERE consumer = ? AND had_handler"
    return set(execute(connection, sql, consumer).scalars())


def record_handlers(
    connection: Connection, consumer: str, types: Iterable[str], can_handle: Callable[[str], bool]
) -> None:
    """Record a process's types, and end the wait for the types and tasks that it can handle."""
    sql = """
        SELECT event_type, had_handler AND missing_since IS NULL
        FROM pillarbox_inbox_event_type
        WHERE consumer = ?
    """
    is_recorded = dict(execute(connection, sql, consumer).all())

    sql = """
        UPDATE pillarbox_inbox_event_type
        SET had_handler = ?, missing_since = NULL
        WHERE consumer = ? AND event_type = ?
    """
    for name in sorted({*types, *is_recorded}):
        if not is_recorded.get(name) and can_handle(name):
            ensure_row(connection, consumer, name)
            execute(connection, sql, True, consumer, name)


def record_missing(connection: Connection, consumer: str, name: str) -> float:
    """Begin the wait for a handler unless it has begun, and return the seconds since its beginning."""
    count = "SELECT COUNT(missing_since) FROM pillarbox_inbox_event_type WHERE consumer = ?"
    if execute(connection, count, consumer).scalar_one() >= MAX_TYPES:
        name = OTHER_TYPES

    ensure_row(connection, consumer, name)
    sql = f"""
        UPDATE pillarbox_inbox_event_type
        SET missing_since = {clock.now(connection)}
        WHERE consumer = ? AND event_type = ? AND missing_since IS NULL
    """
    execute(connection, sql, consumer, name)

    record = read(connection, consumer, name)
    if record is None:
        return 0.0
    return record.missing_seconds or 0.0


def ensure_row(connection: Connection, consumer: str, name: str) -> None:
    sql = f"""
        INSERT INTO pillarbox_inbox_event_type (consumer, event_type, had_handler)
        VALUES (?, ?, ?)
        {dialect_of(connection).on_conflict_ignore("event_type")}
    """
    execute(connection, sql, consumer, name, False)

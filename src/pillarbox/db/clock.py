"""The database server's clock, in UTC.

Leases, retries and retention all use this clock, so the clocks of the application's hosts do not need to agree.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, Final

from sqlalchemy import Column, ColumnElement, Connection, DateTime, TextClause, func, select, text

from pillarbox.db.dialects import dialect_of

TOLERANCE: Final = 1.0
"""A stored time may be this many seconds in the future, because MySQL reads its clock when a statement starts."""


def now(connection: Connection) -> str:
    """Return SQL for the current time."""
    return dialect_of(connection).now


def after(connection: Connection, seconds: str) -> str:
    """Return SQL for the current time plus the SQL expression ``seconds``, whose value may be negative or NULL."""
    return dialect_of(connection).now_plus(seconds)


def is_since(column: ColumnElement[Any], moment: datetime) -> ColumnElement[bool]:
    """Return ``column >= moment``. SQLite compares text, in which a stored "00.123" is less than "00.123000"."""
    return column > moment - timedelta.resolution


def ago(connection: Connection, seconds: float) -> str:
    """Return SQL for the time ``seconds`` ago. Unlike `after`, it can limit an index scan on PostgreSQL."""
    return dialect_of(connection).as_index_bound(after(connection, f"{-seconds:.6f}"))


def age(connection: Connection, timestamp: str) -> str:
    """Return SQL for the number of seconds since ``timestamp``, which is a SQL expression."""
    return dialect_of(connection).seconds_since(timestamp)


def is_in_future(connection: Connection, timestamp: str) -> str:
    """Return the SQL condition that the clock was set back after it stored the current time in ``timestamp``."""
    return f"{timestamp} > {after(connection, str(TOLERANCE))}"


def is_leased(connection: Connection, until: str) -> str:
    """Return the SQL condition that the lease in the columns ``until`` and ``lease_ms`` has not expired.

    A lease also counts as expired if its remaining time is longer than the whole lease. That happens only if the clock
    was set back, and a running process corrects it with its next renewal.
    """
    latest_expiry = after(connection, f"lease_ms / 1000.0 + {TOLERANCE}")
    return f"({until} > {now(connection)} AND {until} <= {latest_expiry})"


def read(connection: Connection) -> datetime:
    """Query the current time."""
    query = text(f"SELECT {now(connection)} AS db_time").columns(db_time=DateTime)
    return aware(connection.execute(query).scalar_one())


def later_than(connection: Connection, column: Column[Any], *conditions: ColumnElement[bool]) -> datetime | TextClause:
    """Return the current time, or a time after ``column`` in all matching rows if the clock was set back."""
    current = text(now(connection))
    latest = connection.scalar(select(func.max(column)).where(*conditions, column >= text(ago(connection, 0))))
    return current if latest is None else latest + timedelta(milliseconds=1)


def aware(timestamp: datetime) -> datetime:
    """Return a stored timestamp as a timezone-aware value in UTC. The MySQL and SQLite drivers return naive values."""
    if timestamp.tzinfo is None:
        return timestamp.replace(tzinfo=UTC)
    return timestamp.astimezone(UTC)

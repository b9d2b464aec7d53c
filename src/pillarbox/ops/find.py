"""Finding events, the newest first, for as long as the caller will wait; the answer says how far back it has looked."""

from __future__ import annotations

import time
from dataclasses import astuple, dataclass
from datetime import datetime, timedelta
from uuid import UUID

from sqlalchemy import Connection

from pillarbox.db import clock
from pillarbox.db.transactions import Transactions
from pillarbox.errors import ConfigError, DatabaseUnavailableError, InvalidEventIdError
from pillarbox.ops.sql import events
from pillarbox.ops.sql.deliveries import DeliveryState, deliveries_of
from pillarbox.ops.sql.events import EventRow, Query
from pillarbox.ops.windows import newest_first

__all__ = ["DeliveryState", "EventRow", "Found", "Query", "When", "event_id_of", "find", "moment_of"]

When = datetime | timedelta
"""A moment with its zone, or a time before the database's now."""


@dataclass(frozen=True, slots=True)
class Found:
    """A delivery for each event and destination.

    ``next`` is the ``before`` with which to go on, None when all was searched. ``back_to``: when the oldest event that
    was looked at was recorded. ``trouble``: the database's words, where it stopped answering on the way.
    """

    deliveries: tuple[DeliveryState, ...] = ()
    back_to: datetime | None = None
    next: int | None = None
    trouble: str | None = None


def event_id_of(text: str) -> str:
    """An event id as the outbox writes it. InvalidEventIdError (PB-077) for what is no UUID.

    >>> event_id_of(" 0197C2A47A5E7C1B9D3E0F6A1B2C3D4E ")
    '0197c2a4-7a5e-7c1b-9d3e-0f6a1b2c3d4e'
    """
    try:
        return str(UUID(text.strip()))
    except ValueError as error:
        raise InvalidEventIdError(f"{text[:80]!r} is not an event id.") from error


def moment_of(tables: Transactions, when: When) -> datetime:
    """The moment by the database's clock; this machine's may be wrong."""
    return tables.read(clock.read) - when if isinstance(when, timedelta) else when


def find(
    tables: Transactions, query: Query, *, limit: int = 50, before: int | None = None, seconds: float = 0.1
) -> Found:
    """Up to ``limit`` events below the row id ``before``. No step begins after ``seconds``, but for the first.

    Raises InvalidEventIdError (PB-077), ConfigError (PB-001) for a text that no column can hold, DatabaseUnavailableError (PB-004).
    """
    _check(query)
    deadline = time.monotonic() + seconds
    ids = tables.read(lambda c: _ids(c, query))
    ids = range(ids.start, ids.stop if before is None else min(ids.stop, before))
    found, left = Found(), limit

    def look(connection: Connection, window: range) -> tuple[int, Found]:
        rows = events.matching(connection, query, window, left)
        reached = rows[-1].id if len(rows) == left else window.start
        oldest = events.first_from(connection, reached)
        deliveries = (*found.deliveries, *deliveries_of(connection, rows))
        return len(rows), Found(deliveries, oldest[1] if oldest else None, reached if reached > ids.start else None)

    try:
        for _, (count, so_far) in newest_first(tables, ids, look):
            found, left = so_far, left - count
            if not left or time.monotonic() > deadline:
                break
    except DatabaseUnavailableError as error:
        if found.next is None:
            raise
        return Found(found.deliveries, found.back_to, found.next, error.message)
    return found


def _ids(connection: Connection, query: Query) -> range:
    if query.event_id is None:
        return events.ids_between(connection, query.since, query.until)
    found = events.named(connection, [event_id_of(query.event_id)])
    return range(found[0].id, found[0].id + 1) if found else range(0)


def _check(query: Query) -> None:
    for text in (one for one in astuple(query) if isinstance(one, str)):
        if "\0" in text or text.encode(errors="replace").decode() != text:
            raise ConfigError(f"No event can hold {text[:80]!r}.", fix="Search for text in UTF-8, without NUL.")

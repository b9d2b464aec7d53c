"""Read and write which handlers each consumer has had, in the column ``pillarbox_inbox_event_type.handlers``.

The column is a JSON object of the form ``{source: {handler: missing since, or null}}``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from datetime import datetime
from typing import NamedTuple

import msgspec
from sqlalchemy import Connection

from pillarbox.core.inbox.sql import event_types
from pillarbox.core.inbox.sql.parking import STATES
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import execute


class HandlerKey(NamedTuple):
    """A handler for one event type of one topic or queue. ``name`` is its module and qualified name."""

    source: str
    event_type: str
    name: str


HandlerRecords = dict[HandlerKey, datetime | None]
"""A consumer's handlers. One that was removed has the time since which its events have been finished without it."""

_Stored = dict[str, dict[str, datetime | None]]


def read_all(connection: Connection) -> dict[str, HandlerRecords]:
    """Return the handlers of each consumer."""
    sql = "SELECT consumer, event_type, handlers FROM pillarbox_inbox_event_type WHERE handlers IS NOT NULL"
    records = defaultdict[str, HandlerRecords](dict)
    for consumer, event_type, stored in execute(connection, sql):
        records[consumer] |= _decode(event_type, stored)
    return dict(records)


def update(
    connection: Connection,
    consumer: str,
    changed: Mapping[HandlerKey, datetime | None],
    removed: frozenset[HandlerKey] = frozenset(),
) -> None:
    """Change some of a consumer's handlers. The rows are locked in sorted order, because processes start together."""
    row = "consumer = ? AND event_type = ?"
    select = f"SELECT handlers FROM pillarbox_inbox_event_type WHERE {row} {dialect_of(connection).for_update()}"

    for event_type in sorted({key.event_type for key in (*changed, *removed)}):
        event_types.ensure_row(connection, consumer, event_type)
        records = _decode(event_type, execute(connection, select, consumer, event_type).scalar_one())

        stored: _Stored = {}
        for key, missing_since in {**records, **changed}.items():
            if key.event_type == event_type and key not in removed:
                stored.setdefault(key.source, {})[key.name] = missing_since

        text = msgspec.json.encode(stored).decode()
        execute(
            connection, f"UPDATE pillarbox_inbox_event_type SET handlers = ? WHERE {row}", text, consumer, event_type
        )


def record_start(connection: Connection, consumer: str, event_type: str) -> None:
    """Make `has_started` true even if the consumer has only Pillarbox's own handlers, which are not recorded."""
    event_types.ensure_row(connection, consumer, event_type)
    row = "consumer = ? AND event_type = ? AND handlers IS NULL"
    execute(connection, f"UPDATE pillarbox_inbox_event_type SET handlers = ? WHERE {row}", "{}", consumer, event_type)


def has_started(connection: Connection, consumer: str) -> bool:
    sql = "SELECT 1 FROM pillarbox_inbox_event_type WHERE consumer = ? AND handlers IS NOT NULL LIMIT 1"
    return execute(connection, sql, consumer).first() is not None


def read_succeeded(connection: Connection, consumer: str) -> set[HandlerKey]:
    """Return the handlers without a transaction that have succeeded for an event that is still parked."""
    sql = """
        SELECT DISTINCT source, event_type, succeeded_handlers
        FROM pillarbox_inbox_parked
        WHERE consumer = ? AND succeeded_handlers IS NOT NULL
    """
    return {
        HandlerKey(source, event_type, name)
        for source, event_type, names in execute(connection, sql, consumer)
        for name in msgspec.json.decode(names)
    }


def has_events(connection: Connection, consumer: str) -> bool:
    """Return whether the consumer has an inbox record or a parked event."""
    sql = "SELECT 1 FROM pillarbox_inbox_event WHERE consumer = ? LIMIT 1"
    return execute(connection, sql, consumer).first() is not None or has_parked_events(connection, consumer)


def has_parked_events(connection: Connection, consumer: str) -> bool:
    """Return whether the consumer has a parked event. This reads only the index ``pillarbox_inbox_parked_state``."""
    sql = f"SELECT 1 FROM pillarbox_inbox_parked WHERE state IN {STATES} AND consumer = ? LIMIT 1"
    return execute(connection, sql, consumer).first() is not None


def _decode(event_type: str, stored: str | None) -> HandlerRecords:
    return {
        HandlerKey(source, event_type, name): missing_since
        for source, handlers in msgspec.json.decode(stored or "{}", type=_Stored).items()
        for name, missing_since in handlers.items()
    }

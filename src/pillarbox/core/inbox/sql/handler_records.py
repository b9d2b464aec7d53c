"""Read and write which handlers each consumer has had, in the column ``pillarbox_inbox_event_type.handlers``.

The column is a JSON object of the form ``{source: {handler: missing since, or null}}``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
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
        records[consumer] |= _list_handlers(event_type, _decode(stored))
    return dict(records)


def update(
    connection: Connection,
    consumer: str,
    changed: Mapping[HandlerKey, datetime | None],
    removed: frozenset[HandlerKey] = frozenset(),
) -> None:
    """Change some of a consumer's handlers. The rows are locked in sorted order, because processes start together."""
    for event_type in sorted({key.event_type for key in (*changed, *removed)}):
        records = _list_handlers(event_type, _lock_row(connection, consumer, event_type))

        stored: _Stored = {}
        for key, missing_since in {**records, **changed}.items():
            if key.event_type == event_type and key not in removed:
                stored.setdefault(key.source, {})[key.name] = missing_since

        _write_row(connection, consumer, event_type, stored)


def record_sources(connection: Connection, consumer: str, event_type: str, sources: Sequence[str]) -> None:
    """Record the sources of a consumer that has only Pillarbox's own handlers, which are not recorded."""
    stored = _lock_row(connection, consumer, event_type)
    _write_row(connection, consumer, event_type, {source: {} for source in sources} | stored)


def read_sources(connection: Connection, consumer: str) -> set[str]:
    """Return the sources with which the consumer has started."""
    sql = "SELECT handlers FROM pillarbox_inbox_event_type WHERE consumer = ? AND handlers IS NOT NULL"
    return {source for (text,) in execute(connection, sql, consumer) for source in _decode(text)}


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


def _lock_row(connection: Connection, consumer: str, event_type: str) -> _Stored:
    event_types.ensure_row(connection, consumer, event_type)
    lock = dialect_of(connection).for_update()
    sql = f"SELECT handlers FROM pillarbox_inbox_event_type WHERE consumer = ? AND event_type = ? {lock}"
    return _decode(execute(connection, sql, consumer, event_type).scalar_one())


def _write_row(connection: Connection, consumer: str, event_type: str, stored: _Stored) -> None:
    sql = "UPDATE pillarbox_inbox_event_type SET handlers = ? WHERE consumer = ? AND event_type = ?"
    execute(connection, sql, msgspec.json.encode(stored).decode(), consumer, event_type)


def _decode(text: str | None) -> _Stored:
    return msgspec.json.decode(text or "{}", type=_Stored)


def _list_handlers(event_type: str, stored: _Stored) -> HandlerRecords:
    return {
        HandlerKey(source, event_type, name): missing_since
        for source, handlers in stored.items()
        for name, missing_since in handlers.items()
    }

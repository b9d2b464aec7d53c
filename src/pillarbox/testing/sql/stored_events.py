"""Reads back the events that a test has stored, and empties the tables after a test."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

from sqlalchemy import Connection, Table, TableClause, column, select, table

from pillarbox.db import clock
from pillarbox.db.naming import PLAIN, Naming
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import (
    inbox_metadata,
    outbox_event,
    outbox_meta,
    outbox_metadata,
    outbox_parked,
    outbox_partition,
    outbox_relay,
)
from pillarbox.events.message import Message

StoredEvent = tuple[Message, ...]
"""An event as it was written to the outbox, with one message for each destination."""
Schedule = dict[str, datetime | None]
"""When each scheduled event is due, by event ID. The time is None for a canceled event."""

_IDS_PER_QUERY: Final = 5_000  # Databases limit the number of a statement's parameters.
_COLUMNS: Final = (
    "event_id", "event_type", "schema_version", "aggregate_type", "aggregate_id", "event_key", "occurred_at", "headers",
    "content_type", "payload", "destination", "routing_key",
)  # fmt: skip


def _apply_naming(plain: Table, naming: Naming) -> TableClause:
    columns = (column(plain_column.name, plain_column.type) for plain_column in plain.c)
    return table(naming.name(plain.name), *columns, schema=naming.schema or None)


def read_events(connection: Connection, naming: Naming, event_ids: Sequence[str]) -> list[StoredEvent]:
    events = _apply_naming(outbox_event, naming).c
    columns = [events[name] for name in (*_COLUMNS, "more_destinations")]

    stored = []
    for chunk in chunked(event_ids, _IDS_PER_QUERY):
        query = select(*columns).where(events.event_id.in_(chunk)).order_by(events.id)
        stored += [parse_stored_event(*row) for row in connection.execute(query)]
    return stored


def read_schedule(connection: Connection, naming: Naming = PLAIN) -> Schedule:
    """Return the due times of the scheduled and canceled events."""
    events = _apply_naming(outbox_event, naming).c
    parked = _apply_naming(outbox_parked, naming).c
    query = select(events.event_id, parked.due_at).where(parked.id == events.id)
    rows = connection.execute(query.where(parked.state.in_(("SCHEDULED", "CANCELED"))))

    schedule: Schedule = {}
    for event_id, due_at in rows:
        schedule[event_id] = None if due_at is None else clock.aware(due_at)
    return schedule


def parse_stored_event(*row: Any) -> StoredEvent:
    """Build a stored event from a row that has the fields of a `Message`, and then ``more_destinations`` (JSON)."""
    *fields, more_destinations = row
    message = Message._make(fields)
    message = message._replace(payload=bytes(message.payload), occurred_at=clock.aware(message.occurred_at))

    other_destinations = json.loads(more_destinations or "[]")
    others = [message._replace(destination=name, routing_key=key) for name, key in other_destinations]
    return (message, *others)


def delete_all_rows(connection: Connection) -> None:
    """Empty Pillarbox's tables, except for those that the installation and the relays need."""
    for stored in (*outbox_metadata.sorted_tables, *inbox_metadata.sorted_tables):
        if stored not in (outbox_meta, outbox_partition, outbox_relay):
            connection.execute(stored.delete())

"""Compare Debezium's records with their rows, on MySQL and MariaDB.

The binary log has a row's values, but not the names of its columns. Debezium learns those from the statements that
change the table, and skips a statement that it cannot parse. If such a statement moves a column of the event table or
changes its type, Debezium can publish a record with the right event ID and wrong contents.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple

from sqlalchemy import Connection

from pillarbox.core.relay.sql.debezium import IS_UNCONFIRMED, VALID_EVENT_ID
from pillarbox.db import clock
from pillarbox.db.raw_sql import fetch
from pillarbox.events import message

if TYPE_CHECKING:
    from pillarbox.brokers.kafka.reader import WholeRecord


class EventContents(NamedTuple):
    """The columns of an event that Debezium publishes. ``payload_checksum`` is the payload's CRC-32."""

    event_type: str
    schema_version: int
    aggregate_type: str | None
    aggregate_id: str | None
    content_type: str
    key: str | None
    occurred_at: datetime
    headers: str | None
    payload_checksum: int


def read_contents(connection: Connection, records: Sequence[WholeRecord]) -> dict[str, EventContents]:
    """Return the contents of the unconfirmed events that these records name, by event ID."""
    event_ids = {record.stored.event_id for record in records if VALID_EVENT_ID.fullmatch(record.stored.event_id)}
    if not event_ids:
        return {}

    placeholders = ", ".join(["%s"] * len(event_ids))
    rows = fetch(
        connection,
        "SELECT e.event_id, e.event_type, e.schema_version, e.aggregate_type, e.aggregate_id, e.content_type,"
        " e.event_key, e.occurred_at, e.headers, CRC32(e.payload)"
        " FROM pillarbox_event e"
        f" WHERE e.event_id IN ({placeholders}) AND {IS_UNCONFIRMED}",
        tuple(event_ids),
    )
    return {event_id: EventContents(*columns) for event_id, *columns in rows}


def find_differences(record: WholeRecord, event: EventContents) -> list[str]:
    """Name the parts of the event that the record lacks or has altered. A transform may add headers to the record."""
    expected_headers = {
        message.TYPE: event.event_type,
        message.VERSION: str(event.schema_version),
        message.AGGREGATE_TYPE: event.aggregate_type,
        message.AGGREGATE_ID: event.aggregate_id,
        message.CONTENT_TYPE: event.content_type,
    }
    is_equal = {name: record.headers.get(name, "") == (value or "") for name, value in expected_headers.items()}
    is_equal[message.OCCURRED_AT] = _has_time(record, event.occurred_at)
    is_equal["headers"] = _has_own_headers(record, event.headers)
    is_equal["key"] = (record.key or "") == (event.key or "")
    is_equal["payload"] = zlib.crc32(record.payload) == event.payload_checksum

    return [name for name, is_same in is_equal.items() if not is_same]


def _has_time(record: WholeRecord, occurred_at: object) -> bool:
    """Compare the times as values, because the number of decimals varies without Pillarbox's transform."""
    try:
        published = datetime.fromisoformat(record.headers.get(message.OCCURRED_AT, ""))
    except ValueError:
        return False

    return isinstance(occurred_at, datetime) and published == clock.aware(occurred_at)  # The column's type may differ.


def _has_own_headers(record: WholeRecord, packed: str | None) -> bool:
    try:
        own_headers = message.unpack_headers(packed or "{}")
    except ValueError:  # Another program wrote this row. Without Pillarbox's transform, Debezium publishes it as it is.
        return record.headers.get(message.PACKED) == packed

    # Only the names are compared, because a tracing agent on the worker replaces the values of its headers.
    return all(message.read_header(record.headers, name) for name, value in own_headers.items() if value)

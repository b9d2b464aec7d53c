"""The columns of an event, and the message that they make: a column for each thing, or all packed into one.

PyMySQL's work for one more column is a third of its work for one more row. So there the server joins the columns with
bytes that UTF-8 text cannot contain; nothing needs escaping, and the payload, which may contain them, comes last.
Reading became 2.7 times cheaper for the client, and no dearer for the server.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime
from typing import Any, Final

from sqlalchemy import Connection

from pillarbox.db.raw_sql import fetch
from pillarbox.events.message import Message
from pillarbox.relay.store import DeliveryKey

_COLUMNS: Final = (
    "event_id, event_type, schema_version, aggregate_type, aggregate_id, event_key, {moment}, headers, content_type,"
    " {payload}, destination, routing_key, more_destinations"
)
_LENGTH: Final = {"postgresql": "octet_length", "sqlite": "length", "mysql": "LENGTH", "mariadb": "LENGTH"}

SEPARATOR: Final = b"\xff"
NULL: Final = b"\xfe"
_NULLABLE: Final = "IFNULL(CAST(e.{} AS BINARY),X'FE')"
_PACKED: Final = (
    "e.event_id",
    "e.event_type",
    "e.schema_version",
    _NULLABLE.format("aggregate_type"),
    _NULLABLE.format("aggregate_id"),
    _NULLABLE.format("event_key"),
    "e.occurred_at",
    _NULLABLE.format("headers"),
    "e.content_type",
    "e.destination",
    _NULLABLE.format("routing_key"),
    _NULLABLE.format("more_destinations"),
)


def event_columns(table: str, payload: str) -> str:
    """The columns that :func:`message_of` takes, of the table's alias; ``payload`` is SQL."""
    names = _COLUMNS.format(moment="occurred_at", payload="").split(", ")
    return ", ".join(f"{table}.{name}" if name else payload for name in names)


def message_of(event: Sequence[Any], destination_no: int) -> Message | None:
    """The message for the event's n-th destination, or None when the event names no such destination."""
    event_id, name, version, kind, aggregate, key, moment, headers, content, payload, destination, routing, more = event
    if type(payload) is memoryview:  # psycopg2
        payload = payload.tobytes()
    if destination_no > 0:
        try:
            destination, routing = json.loads(more or "[]")[destination_no - 1]
        except (ValueError, IndexError, TypeError):
            return None
    return tuple.__new__(
        Message,
        (event_id, name, version, kind, aggregate, key, _utc(moment), headers, content, payload, destination, routing),
    )


def one(connection: Connection, key: DeliveryKey) -> tuple[int, Message | None]:
    """The size and message of one work row, column by column; the payload is None, to be fetched."""
    size = f"{_LENGTH[connection.dialect.name]}(payload)"
    mysql = connection.dialect.name in {"mysql", "mariadb"}
    columns = _COLUMNS.format(moment="CONCAT(occurred_at, '')" if mysql else "occurred_at", payload="NULL")
    found = fetch(connection, f"SELECT {size}, {columns} FROM outbox_event WHERE id = {key.id:d}")
    return (found[0][0], message_of(found[0][1:], key.destination_no)) if found else (0, None)


def payload_of(connection: Connection, number: int) -> bytes | None:
    """The payload of the event with this row id."""
    with binary(connection):
        found = fetch(connection, f"SELECT payload FROM outbox_event WHERE id = {number:d}")
    return bytes(found[0][0]) if found else None


def binary(connection: Connection) -> AbstractContextManager[None]:
    """psycopg gets rows in binary inside; other drivers know one format only."""
    if connection.dialect.driver != "psycopg":
        return nullcontext()
    from pillarbox.db.psycopg_connection import binary_rows  # the driver is optional

    return binary_rows(connection)


def _utc(moment: Any) -> datetime:
    """PostgreSQL's drivers give aware moments, SQLite's a text in UTC."""
    if type(moment) is str:
        moment = datetime.fromisoformat(moment)
    if moment.tzinfo is None:
        return moment.replace(tzinfo=UTC)  # type: ignore[no-any-return]
    return moment if moment.tzinfo is UTC else moment.astimezone(UTC)  # type: ignore[no-any-return]


# Packed -----------------------------------------------------------------------------------------------------------


def packed(first: str, inline: int, unless: str = "") -> str:
    """SQL for one column: the columns ``first`` and event ``e``, its payload empty when longer than ``inline`` bytes.

    ``unless`` is a condition under which the payload is left out as if it were empty. Where the event is missing the
    row has too few parts. NULL when all of it is larger than ``max_allowed_packet``.
    """
    size = f"IF(LENGTH(e.payload)<={inline:d},'',LENGTH(e.payload))"
    payload = f"IF(LENGTH(e.payload)<={inline:d},e.payload,'')"
    if unless:
        size, payload = f"IF({unless},'',{size})", f"IF({unless},'',{payload})"
    return f"CONCAT_WS(X'FF',{first},{size},{','.join(_PACKED)},{payload})"


def part_count(first: int) -> int:
    """How many parts a row with ``first`` columns of the caller has when its event is there."""
    return first + len(_PACKED) + 2


def unpacked_message(parts: list[bytes], destination_no: int) -> tuple[int, Message | None]:
    """Size of the payload, and the message, of the parts behind the caller's; the payload is None when it was left out.

    No message when the event has no such destination.
    """
    size, event_id, event_type, version, kind, aggregate, key, moment, headers, content, place, routing, more, body = (
        parts
    )
    payload = None if size else body
    length = int(size) if size else len(body)
    destination, routing_key = place.decode(), None if routing == NULL else routing.decode()
    if destination_no:
        try:
            destination, routing_key = json.loads(more)[destination_no - 1]
        except (ValueError, IndexError, TypeError):
            return length, None
    message: Message = tuple.__new__(
        Message,
        (
            event_id.decode(),
            event_type.decode(),
            1 if version == b"1" else int(version),
            None if kind == NULL else kind.decode(),
            None if aggregate == NULL else aggregate.decode(),
            None if key == NULL else key.decode(),
            datetime.fromisoformat(f"{moment.decode()}+00:00"),
            None if headers == NULL else headers.decode(),
            content.decode(),
            payload,
            destination,
            routing_key,
        ),
    )
    return length, message

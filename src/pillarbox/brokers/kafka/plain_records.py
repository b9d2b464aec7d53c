"""Give a record from a plain Confluent producer the ID and time that a consumer needs for every event."""

from __future__ import annotations

from datetime import UTC, datetime
from hashlib import sha256
from typing import Final

from confluent_kafka import Message

from pillarbox.events.cloudevents import is_cloudevent
from pillarbox.events.codec import format_utc
from pillarbox.events.message import CONTENT_TYPE, ID, OCCURRED_AT
from pillarbox.schemas.stored import has_schema_id

_LAST_TIMESTAMP: Final = 253_402_300_799  # The end of the year 9999.


def add_missing_headers(headers: dict[str, str], record: Message) -> None:
    """If the record has Confluent's wire format, derive the headers that it lacks."""
    body = record.value() or b""
    if not has_schema_id(body) or is_cloudevent(headers):
        return
    partition, offset, milliseconds = record.partition(), record.offset(), record.timestamp()[1]
    # The position is not enough, because a topic that is created again, or another cluster, uses the same offsets.
    digest = sha256(repr((record.topic(), partition, offset, milliseconds, record.key())).encode() + body).hexdigest()
    seconds = min(max(milliseconds / 1_000, 0), _LAST_TIMESTAMP)
    headers.setdefault(ID, f"{partition}-{offset}-{digest[:32]}")
    headers.setdefault(OCCURRED_AT, format_utc(datetime.fromtimestamp(seconds, UTC)))
    headers.setdefault(CONTENT_TYPE, "application/octet-stream")

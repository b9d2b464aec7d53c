"""The message: an event as it is stored and as it travels.

On the wire the body is the payload, byte for byte, and everything else is headers. The header names are those of
Debezium's Outbox Event Router where it has one (``id``, ``eventType``), so that consumers need not know who published.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from pillarbox.errors import DeserializationError
from pillarbox.events.cloudevents import SOURCE, to_plain
from pillarbox.events.codec import JSON, format_utc
from pillarbox.events.ids import escape_invalid_bytes, read_event_id

ID: Final = "id"
TYPE: Final = "eventType"
VERSION: Final = "schemaVersion"
AGGREGATE_TYPE: Final = "aggregateType"
AGGREGATE_ID: Final = "aggregateId"
OCCURRED_AT: Final = "occurredAt"
CONTENT_TYPE: Final = "contentType"
KEY: Final = "key"  # only where the broker has no place for a key of its own (RabbitMQ, NATS)
PACKED: Final = "packedHeaders"  # only from Debezium without our transform: the user's headers as one JSON object
ORIGINAL_ID: Final = "originalId"  # only in a handler: the producer's ID, if the event's ID was derived from it

RESERVED_HEADERS: Final = frozenset(
    {ID, TYPE, VERSION, AGGREGATE_TYPE, AGGREGATE_ID, OCCURRED_AT, CONTENT_TYPE, KEY, PACKED}
)

_decode: Final = msgspec.json.Decoder().decode


class Message(NamedTuple):
    """One event for one destination. ``headers`` is the user's headers as a JSON object, None for none."""

    event_id: str
    event_type: str
    schema_version: int
    aggregate_type: str | None
    aggregate_id: str | None
    key: str | None
    occurred_at: datetime
    headers: str | None
    content_type: str
    payload: bytes
    destination: str
    routing_key: str | None


def to_headers(message: Message) -> list[tuple[str, str]]:
    """The headers a publisher sends; a field that is None has no header."""
    event_id, event_type, version, aggregate_type, aggregate_id, _, occurred_at, own, content_type, _, _, _ = message
    found = [
        (ID, event_id),
        (TYPE, event_type),
        (VERSION, "1" if version == 1 else str(version)),
        (OCCURRED_AT, format_utc(occurred_at)),
        (CONTENT_TYPE, content_type),
    ]
    if aggregate_type is not None:
        found.append((AGGREGATE_TYPE, aggregate_type))
    if aggregate_id is not None:
        found.append((AGGREGATE_ID, aggregate_id))
    if own is not None:
        try:
            found.extend(_decode(own).items())  # in an eighth of json's time: with traces, every event has headers
        except (msgspec.DecodeError, UnicodeError):  # not written by `add`; json is more lenient
            found.extend(json.loads(own).items())
    return found


def unpack_headers(packed: str | bytes) -> dict[str, str]:
    """The headers in ``packedHeaders``; ValueError unless that is a JSON object of strings."""
    try:
        return msgspec.json.decode(packed, type=dict[str, str])
    except msgspec.DecodeError as error:
        raise ValueError(f"{PACKED}: {error}") from error


def from_wire(
    headers: Mapping[str, str] | Iterable[tuple[str, str]], body: bytes, *, source: str, key: str | None
) -> Message:
    """Rebuild the message from what a broker delivered; ``source`` is the topic or queue it was read from.

    Also from a CloudEvent in Kafka's binary mode (:mod:`.cloudevents`), with a ``time``.
    Raises DeserializationError (PB-016) when the headers that identify an event are missing or malformed.
    """
    headers = dict(headers)
    known, event_id = to_plain(headers), read_event_id(headers)
    try:
        original_id, event_type = known.pop(ID), known.pop(TYPE)
    except KeyError as error:
        raise DeserializationError(
            f"A message on {source!r} has no {error.args[0]!r} header: it was not published by an outbox.",
            fix="Keep foreign messages off this source, or map them before.",
        ) from error
    if not event_id:
        raise DeserializationError(
            f"A message on {source!r} has an empty event ID.", fix="Give every event a unique ID."
        )
    try:
        version = int(known.pop(VERSION, "1"))
        occurred_at = datetime.fromisoformat(known.pop(OCCURRED_AT))
        if occurred_at.utcoffset() is None:
            raise ValueError("occurredAt has no zone")
        if PACKED in known:
            known |= unpack_headers(known.pop(PACKED))
    except (KeyError, ValueError) as error:
        raise DeserializationError(f"Event {event_id} on {source!r} has unusable headers: {error!r}.") from error
    if original_id != event_id:
        known[ORIGINAL_ID] = escape_invalid_bytes(original_id)
    if SOURCE in known:
        known[SOURCE] = escape_invalid_bytes(known[SOURCE])
    content_type = known.pop(CONTENT_TYPE, JSON)
    aggregate_type, aggregate_id = known.pop(AGGREGATE_TYPE, None), known.pop(AGGREGATE_ID, None)
    key = known.pop(KEY, key)
    own = json.dumps(known, ensure_ascii=False, separators=(",", ":")) if known else None
    return Message(
        event_id,
        event_type,
        version,
        aggregate_type,
        aggregate_id,
        key,
        occurred_at,
        own,
        content_type,
        body,
        source,
        None,
    )


# JOINED What AMQP has beside headers of text, for readers that insist on it. It is stored as JSON in one header.
PROPERTIES: Final = "amqpProperties"
CORRELATION_ID: Final = "correlation_id"
"""On RabbitMQ this header is the property of its name, too."""


class AmqpProperties(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Properties of a message on RabbitMQ. ``headers`` have any JSON type, and win over others of their names.

    >>> AmqpProperties(priority=5).as_header()
    {'amqpProperties': '{"priority":5}'}
    """

    content_encoding: str | None = None
    priority: Annotated[int, msgspec.Meta(ge=0, le=255)] | None = None
    reply_to: str | None = None
    headers: dict[str, Any] = {}

    def as_header(self) -> dict[str, str]:
        """For ``Event(headers=…)``."""
        return {PROPERTIES: msgspec.json.encode(self).decode()}

    @classmethod
    def read(cls, text: str) -> AmqpProperties:
        """From the header's value; ValueError if it is something else."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(f"the header {PROPERTIES} is unusable: {error}") from error

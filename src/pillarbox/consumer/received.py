"""What a handler is given: one event, its payload decoded into the type that the handler wants."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Generic, TypeVar

from pillarbox.errors import DeserializationError, SerializationError
from pillarbox.events.codec import decode, decode_plain, encode, is_json
from pillarbox.events.message import Message
from pillarbox.events.upcasting import needs_upcast, upcast

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Received(Generic[T]):
    """One event as it arrived, with its payload decoded to ``T``.

    Annotate a handler's parameter with ``Received[OrderCreated]`` for a typed payload, ``Received[bytes]`` for the raw
    body, or bare ``Received`` for the registered class (plain JSON types when the handler was registered by name).

    ``id`` is the event's identity wherever it goes: use it as idempotency key towards third parties. ``headers`` are
    the producer's own. ``redelivered`` is the broker's word that it delivered this before; it promises nothing.

    >>> def charge(event: Received[bytes]) -> str:
    ...     return f"Idempotency-Key: {event.id}"
    """

    id: str
    type: str
    version: int
    aggregate: tuple[str, str] | None
    key: str | None
    occurred_at: datetime
    headers: Mapping[str, str]
    payload: T
    content_type: str
    source: str
    redelivered: bool


def receive(message: Message, into: Any, *, redelivered: bool) -> Received[Any]:
    """The handler's view of a message; raises DeserializationError (PB-016)."""
    payload = decode_payload(message, into)
    aggregate = None
    if message.aggregate_type is not None and message.aggregate_id is not None:
        aggregate = (message.aggregate_type, message.aggregate_id)
    return Received(
        id=message.event_id,
        type=message.event_type,
        version=message.schema_version,
        aggregate=aggregate,
        key=message.key,
        occurred_at=message.occurred_at,
        headers=json.loads(message.headers) if message.headers else {},
        payload=payload,
        content_type=message.content_type,
        source=message.destination,
        redelivered=redelivered,
    )


def decode_payload(message: Message, into: Any) -> Any:
    """Decode into a type, bytes (untouched) or Any (plain JSON types); raises DeserializationError (PB-016)."""
    if into is bytes:
        return message.payload
    if is_json(message.content_type):
        return decode(_lifted(message, into), into, event_type=message.event_type)
    if into is Any or into is object:
        return message.payload
    raise DeserializationError(
        f"Event {message.event_id} of type {message.event_type!r} is {message.content_type!r}, which cannot be decoded "
        f"into {getattr(into, '__name__', into)!s}.",
        fix="Annotate the handler Received[bytes] and decode the body there.",
    )


def _lifted(message: Message, into: Any) -> bytes:
    """The body as the class's version has it; raises DeserializationError (PB-016), NewerSchemaVersionError (PB-017)."""
    if not needs_upcast(into, message.event_type, message.schema_version):
        return message.payload
    plain = decode_plain(message.payload, event_type=message.event_type)
    try:
        return encode(upcast(into, plain, message.schema_version), event_type=message.event_type)
    except SerializationError as error:
        raise DeserializationError(
            f"What the upcasters make of version {message.schema_version} is no JSON: {error.message}",
            fix="Correct the upcaster, and replay the dead letter.",
        ) from error

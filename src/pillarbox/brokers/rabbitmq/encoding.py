"""A message as AMQP writes it: its properties, and the frames of one publish, joined.

It is what pika would write, without an object for each piece: that took 20 us for a message, and this takes 10.
"""

from __future__ import annotations

from functools import lru_cache
from struct import pack
from typing import Any, Final

from pika import BasicProperties
from pika.exceptions import ShortStringTooLong

from pillarbox.events.message import (
    AGGREGATE_TYPE,
    CONTENT_TYPE,
    CORRELATION_ID,
    KEY,
    PROPERTIES,
    TYPE,
    VERSION,
    AmqpProperties,
    Message,
    to_headers,
)

_METHOD, _HEADER, _BODY = 1, 2, 3
_BASIC, _PUBLISH = 60, 40
_MANDATORY: Final = b"\x01"
_END: Final = b"\xce"
FRAME_OVERHEAD: Final = 8  # bytes of a frame that are not its payload
_PERSISTENT: Final = b"\x02"
_REPEATED: Final = frozenset({TYPE, VERSION, CONTENT_TYPE, AGGREGATE_TYPE})
"""Headers with few values: each is written once and kept."""

_FLAGS: Final = pack(
    ">H",
    BasicProperties.FLAG_CONTENT_TYPE
    | BasicProperties.FLAG_HEADERS
    | BasicProperties.FLAG_DELIVERY_MODE
    | BasicProperties.FLAG_MESSAGE_ID
    | BasicProperties.FLAG_TIMESTAMP
    | BasicProperties.FLAG_TYPE,
)


def publish_frames(
    channel: int, exchange: str, routing_key: str, properties: bytes, body: bytes, frame_max: int
) -> list[bytes]:
    """Basic.Publish (mandatory), content header and body (AMQP 0-9-1, sections 2.3.5 and 4.2.6).

    Joined, except the frames of a body that needs several: large ones are not copied once more.

    ``frame_max``: bytes of a frame at most, as negotiated. ShortStringTooLong, or struct.error for what has no place.
    """
    header = pack(">BHIHHQ", _HEADER, channel, 12 + len(properties), _BASIC, 0, len(body))
    first = (_method(channel, exchange, routing_key), header, properties, _END)
    room = frame_max - FRAME_OVERHEAD
    if not body:
        return [b"".join(first)]
    if len(body) <= room:
        return [b"".join((*first, pack(">BHI", _BODY, channel, len(body)), body, _END))]
    parts = [memoryview(body)[start : start + room] for start in range(0, len(body), room)]
    frames = [b"".join((pack(">BHI", _BODY, channel, len(part)), part, _END)) for part in parts]
    return [b"".join(first), *frames]


@lru_cache(maxsize=1_024)
def _method(channel: int, exchange: str, routing_key: str) -> bytes:
    arguments = pack(">HHH", _BASIC, _PUBLISH, 0) + short(exchange) + short(routing_key) + _MANDATORY
    return pack(">BHI", _METHOD, channel, len(arguments)) + arguments + _END


def encoded(message: Message) -> bytes:
    """The property flags and values of a content header frame (AMQP 0-9-1, section 4.2.6), as pika would write them.

    In a fifth of its time, which was a quarter of a publish. Message id, type, content type and time are where AMQP has
    a place for them; all of it, and the key, are headers. ShortStringTooLong for what has no place there.
    """
    headers = to_headers(message)
    if message.key is not None:
        headers.append((KEY, message.key))
    # AMQP has no time before 1970 and no fractions; the header is exact.
    seconds = max(0, int(message.occurred_at.timestamp()))
    if message.headers is not None and (PROPERTIES in message.headers or CORRELATION_ID in message.headers):
        return _with_own_properties(message, dict(headers), seconds)
    fields = [_same_field(*header) if header[0] in _REPEATED else _field(*header) for header in headers]
    table = b"".join(fields)
    return b"".join(
        (
            _FLAGS,
            _same_short(message.content_type),
            pack(">I", len(table)),
            table,
            _PERSISTENT,
            short(message.event_id),
            pack(">Q", seconds),
            _same_short(message.event_type),
        )
    )


def _with_own_properties(message: Message, headers: dict[str, str], seconds: int) -> bytes:
    own = AmqpProperties.read(headers.pop(PROPERTIES, "{}"))
    correlation = headers.get(CORRELATION_ID, "")
    values = {  # in the order of the wire
        BasicProperties.FLAG_CONTENT_TYPE: short(message.content_type),
        BasicProperties.FLAG_CONTENT_ENCODING: short(own.content_encoding) if own.content_encoding else b"",
        BasicProperties.FLAG_HEADERS: _table(headers | own.headers),
        BasicProperties.FLAG_DELIVERY_MODE: _PERSISTENT,
        BasicProperties.FLAG_PRIORITY: b"" if own.priority is None else pack("B", own.priority),
        BasicProperties.FLAG_CORRELATION_ID: short(correlation) if 0 < len(correlation.encode()) <= 255 else b"",
        BasicProperties.FLAG_REPLY_TO: short(own.reply_to) if own.reply_to else b"",
        BasicProperties.FLAG_MESSAGE_ID: short(message.event_id),
        BasicProperties.FLAG_TIMESTAMP: pack(">Q", seconds),
        BasicProperties.FLAG_TYPE: short(message.event_type),
    }
    return pack(">H", sum(flag for flag, value in values.items() if value)) + b"".join(values.values())


def _table(fields: dict[str, Any]) -> bytes:
    return _long(b"".join(short(name) + _value(value) for name, value in fields.items()))


def _value(value: object) -> bytes:
    """A value of JSON as a field of RabbitMQ's tables. pika 1.3 writes no floats."""
    match value:
        case bool():
            return pack(">c?", b"t", value)
        case int():
            return pack(">cq", b"l", value)
        case float():
            return pack(">cd", b"d", value)
        case str():
            return b"S" + _long(value.encode())
        case list():
            return b"A" + _long(b"".join(map(_value, value)))
        case dict():
            return b"F" + _table(value)
    return b"V"


def _long(written: bytes) -> bytes:
    return pack(">I", len(written)) + written


def routing_key_of(message: Message) -> str:
    """The destination's routing key; a plain topic is routed by event type."""
    return message.event_type if message.routing_key is None else message.routing_key


def short(text: str) -> bytes:
    """A short string: its length in one byte, then itself. ShortStringTooLong beyond 255 bytes."""
    written = text.encode()
    if len(written) > 255:
        raise ShortStringTooLong(written)
    return pack("B", len(written)) + written


def _field(name: str, value: str) -> bytes:
    written = value.encode()
    return _field_name(name) + pack(">I", len(written)) + written


@lru_cache(maxsize=1_024)
def _field_name(name: str) -> bytes:
    return short(name) + b"S"  # S: a long string


_same_field = lru_cache(maxsize=1_024)(_field)
_same_short = lru_cache(maxsize=1_024)(short)

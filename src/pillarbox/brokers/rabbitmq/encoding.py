"""Converts between messages and the AMQP wire format, for publishing and consuming.

Publishing bypasses pika's encoder. This module produces the same bytes in 10 microseconds instead of 20.

Consuming bypasses pika's header decoder, which truncates floating-point numbers and closes the connection on a value
that it cannot convert (a timestamp in milliseconds, deep nesting). RabbitMQ would then redeliver that message forever.
Consumers therefore keep every non-text header value in its encoded form, and convert it themselves.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator, Mapping
from copy import copy
from functools import lru_cache
from struct import pack
from typing import Any, Final, NamedTuple

from pika import BasicProperties, data
from pika.exceptions import ShortStringTooLong

from pillarbox.events.foreign import AMQP_MESSAGE_ID, AMQP_TYPE, BROKER_TIMESTAMP, MEDIA_TYPE
from pillarbox.events.ids import decode_header
from pillarbox.events.message import (
    AGGREGATE_TYPE,
    CONTENT_TYPE,
    CORRELATION_ID,
    ID,
    KEY,
    PROPERTIES,
    TYPE,
    VERSION,
    AmqpProperties,
    Message,
    to_headers,
)

# Publishing

_METHOD, _HEADER, _BODY = 1, 2, 3  # frame types
_BASIC, _PUBLISH = 60, 40  # the class ID and method ID of Basic.Publish
_MANDATORY: Final = b"\x01"
_END: Final = b"\xce"  # the last byte of every frame
FRAME_OVERHEAD: Final = 8  # the bytes of a frame other than its payload
_PERSISTENT: Final = b"\x02"
_CACHED_HEADERS: Final = frozenset({TYPE, VERSION, CONTENT_TYPE, AGGREGATE_TYPE})
"""These headers have few distinct values, so their encoded form is cached."""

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
    """Encode a mandatory Basic.Publish with its content header and body (AMQP 0-9-1, sections 2.3.5 and 4.2.6).

    If the body fits into one frame of ``frame_max`` bytes, all frames are joined into one byte string. Otherwise each
    body frame is a separate item, because joining them would copy a large body a second time. Raises ShortStringTooLong
    or struct.error if a value does not fit its field.
    """
    header = pack(">BHIHHQ", _HEADER, channel, 12 + len(properties), _BASIC, 0, len(body))
    leading_parts = (_publish_method(channel, exchange, routing_key), header, properties, _END)
    max_body = frame_max - FRAME_OVERHEAD
    if not body:
        return [b"".join(leading_parts)]
    if len(body) <= max_body:
        return [b"".join((*leading_parts, pack(">BHI", _BODY, channel, len(body)), body, _END))]
    parts = [memoryview(body)[start : start + max_body] for start in range(0, len(body), max_body)]
    frames = [b"".join((pack(">BHI", _BODY, channel, len(part)), part, _END)) for part in parts]
    return [b"".join(leading_parts), *frames]


@lru_cache(maxsize=1_024)
def _publish_method(channel: int, exchange: str, routing_key: str) -> bytes:
    arguments = pack(">HHH", _BASIC, _PUBLISH, 0) + _short_string(exchange) + _short_string(routing_key) + _MANDATORY
    return pack(">BHI", _METHOD, channel, len(arguments)) + arguments + _END


def encode_properties(message: Message) -> bytes:
    """Encode the property flags and values of a content header frame (AMQP 0-9-1, section 4.2.6).

    The message ID, type, content type and time use the standard AMQP properties, and are also sent as headers. The key
    is sent only as a header. Raises ShortStringTooLong if a value does not fit its field.
    """
    headers = to_headers(message)
    if message.key is not None:
        headers.append((KEY, message.key))
    # An AMQP timestamp has no fractions and cannot precede 1970. The exact time is in the message headers.
    seconds = max(0, int(message.occurred_at.timestamp()))
    if message.headers is not None and (PROPERTIES in message.headers or CORRELATION_ID in message.headers):
        return _encode_custom_properties(message, dict(headers), seconds)
    fields = [_cached_field(*header) if header[0] in _CACHED_HEADERS else _encode_field(*header) for header in headers]
    table = b"".join(fields)
    return b"".join(
        (
            _FLAGS,
            _cached_short_string(message.content_type),
            pack(">I", len(table)),
            table,
            _PERSISTENT,
            _short_string(message.event_id),
            pack(">Q", seconds),
            _cached_short_string(message.event_type),
        )
    )


def _encode_custom_properties(message: Message, headers: dict[str, str], seconds: int) -> bytes:
    custom = AmqpProperties.read(headers.pop(PROPERTIES, "{}"))
    correlation = headers.get(CORRELATION_ID, "")
    encoding, has_correlation = custom.content_encoding, 0 < len(correlation.encode()) <= 255
    values = {  # in wire order
        BasicProperties.FLAG_CONTENT_TYPE: _short_string(message.content_type),
        BasicProperties.FLAG_CONTENT_ENCODING: _short_string(encoding) if encoding else b"",
        BasicProperties.FLAG_HEADERS: _encode_table(headers | custom.headers),
        BasicProperties.FLAG_DELIVERY_MODE: _PERSISTENT,
        BasicProperties.FLAG_PRIORITY: b"" if custom.priority is None else pack("B", custom.priority),
        BasicProperties.FLAG_CORRELATION_ID: _short_string(correlation) if has_correlation else b"",
        BasicProperties.FLAG_REPLY_TO: _short_string(custom.reply_to) if custom.reply_to else b"",
        BasicProperties.FLAG_MESSAGE_ID: _short_string(message.event_id),
        BasicProperties.FLAG_TIMESTAMP: pack(">Q", seconds),
        BasicProperties.FLAG_TYPE: _short_string(message.event_type),
    }
    return pack(">H", sum(flag for flag, value in values.items() if value)) + b"".join(values.values())


def _encode_table(fields: dict[str, Any]) -> bytes:
    return _long_string(b"".join(_short_string(name) + _encode_value(value) for name, value in fields.items()))


def _encode_value(value: object) -> bytes:
    """Encode a JSON value as a table field. pika 1.3 cannot encode floats."""
    match value:
        case bool():
            return pack(">c?", b"t", value)
        case int():
            return pack(">cq", b"l", value)
        case float():
            return pack(">cd", b"d", value)
        case str():
            return b"S" + _long_string(value.encode())
        case list():
            return b"A" + _long_string(b"".join(map(_encode_value, value)))
        case dict():
            return b"F" + _encode_table(value)
    return b"V"  # void, which represents None


def _long_string(raw: bytes) -> bytes:
    return pack(">I", len(raw)) + raw


def routing_key_of(message: Message) -> str:
    """Return the destination's routing key, or the event type if it has none."""
    return message.event_type if message.routing_key is None else message.routing_key


def _short_string(text: str) -> bytes:
    """Encode an AMQP short string. Raise ShortStringTooLong if it exceeds 255 bytes."""
    raw = text.encode()
    if len(raw) > 255:
        raise ShortStringTooLong(raw)
    return pack("B", len(raw)) + raw


def _encode_field(name: str, value: str) -> bytes:
    raw = value.encode()
    return _encode_field_name(name) + pack(">I", len(raw)) + raw


@lru_cache(maxsize=1_024)
def _encode_field_name(name: str) -> bytes:
    return _short_string(name) + b"S"  # "S" is the type code of a long string


_cached_field = lru_cache(maxsize=1_024)(_encode_field)
_cached_short_string = lru_cache(maxsize=1_024)(_short_string)


# Decoding headers without loss

UNPARSED: Final = "unparsedHeaders"
"""The only header of a message whose header table is malformed. Its value is the table, as bytes."""

_MAX_DEPTH: Final = 32
_FIXED_SIZES: Final = {
    kind: size
    for size, kinds in {0: b"V", 1: b"tbB", 2: b"sUu", 4: b"Iif", 5: b"D", 8: b"lLdT"}.items()
    for kind in kinds
}
"""The size of a value in bytes, by its one-letter AMQP type code."""
_LENGTH_PREFIXED: Final = frozenset(b"SxAF")  # string, bytes, array, table
_STRING: Final = ord("S")
_LENGTH: Final = struct.Struct(">I")


class EncodedValue(NamedTuple):
    """A header value as it is on the wire, starting with its type."""

    raw: bytes

    def decode(self, depth: int = 0) -> object:
        """Return the Python value. A value that cannot be converted is returned as hexadecimal text."""
        kind = self.raw[:1]
        try:
            if kind in b"fd":
                return struct.unpack(f">{kind.decode()}", self.raw[1:])[0]
            # A timestamp this large cannot be in seconds, so it is returned as a plain number.
            if kind == b"T" and (number := int.from_bytes(self.raw[1:])) >= 2**35:
                return number
            if kind not in b"AF":
                return data.decode_value(self.raw, 0)[0]
            if depth >= _MAX_DEPTH:
                return self.raw.hex()
            fields = [
                (name, EncodedValue(raw).decode(depth + 1))
                for name, raw in _split_fields(self.raw[5:], named=kind == b"F")
            ]
        except (ValueError, IndexError, struct.error):
            return self.raw.hex()
        return dict(fields) if kind == b"F" else [value for _, value in fields]


class LosslessProperties(BasicProperties):  # type: ignore[misc]
    """Message properties whose header values are either text or `EncodedValue`."""

    headers: dict[Any, Any] | None

    def decode(self, encoded: bytes, offset: int = 0) -> LosslessProperties:
        # Clear the last two flag bits. RabbitMQ passes them on unchecked, and pika would then expect more flag bytes.
        encoded = bytes([encoded[0], encoded[1] & 0xFC]) + encoded[2:]
        start = _find_table(encoded)
        if start is None:
            super().decode(encoded)
            return self
        end = start + 4 + _LENGTH.unpack_from(encoded, start)[0]
        super().decode(encoded[:start] + _LENGTH.pack(0) + encoded[end:])
        table = encoded[start + 4 : end]
        try:
            self.headers = _decode_headers(table)
        except (ValueError, IndexError, struct.error):
            self.headers = {UNPARSED: table}
        return self

    def encode(self) -> list[bytes]:
        pieces: list[bytes] = []
        for name, value in (self.headers or {}).items():
            data.encode_short_string(pieces, name)
            if isinstance(value, EncodedValue):
                pieces.append(value.raw)
            else:
                data.encode_value(pieces, value)
        table, without_headers = b"".join(pieces), copy(self)
        without_headers.headers = {}
        encoded = b"".join(BasicProperties.encode(without_headers))
        start = _find_table(encoded)
        assert start is not None
        return [encoded[:start], _LENGTH.pack(len(table)), table, encoded[start + 4 :]]


def _find_table(properties: bytes) -> int | None:
    """Return the offset of the header table in encoded properties, or None if they have none."""
    flags, offset = int.from_bytes(properties[:2]), 2
    for flag in (BasicProperties.FLAG_CONTENT_TYPE, BasicProperties.FLAG_CONTENT_ENCODING):
        if flags & flag:
            offset += 1 + properties[offset]
    return offset if flags & BasicProperties.FLAG_HEADERS else None


def _decode_headers(table: bytes) -> dict[Any, Any]:
    """Decode a header table. Most headers are text, so the first loop reads those without further function calls."""
    headers: dict[Any, Any] = {}
    offset, size = 0, len(table)
    try:
        while offset < size and table[kind_at := offset + 1 + table[offset]] == _STRING:
            end = kind_at + 5 + _LENGTH.unpack_from(table, kind_at + 1)[0]
            if end > size:
                break
            headers[table[offset + 1 : kind_at].decode()] = table[kind_at + 5 : end].decode()
            offset = end
    except UnicodeDecodeError:
        pass  # the loop below keeps this header as bytes
    for name, raw in _split_fields(table[offset:], named=True):
        headers[name] = _text_or_encoded(raw)
    return headers


def _split_fields(content: bytes, *, named: bool) -> Iterator[tuple[str | bytes, bytes]]:
    """Yield the names and encoded values of a table, or of an array if not ``named``. Nested values stay encoded."""
    offset, name = 0, ""
    while offset < len(content):
        if named:
            name, offset = data.decode_short_string(content, offset)
        kind = content[offset]
        if kind in _LENGTH_PREFIXED:
            end = offset + 5 + _LENGTH.unpack_from(content, offset + 1)[0]
        elif kind in _FIXED_SIZES:
            end = offset + 1 + _FIXED_SIZES[kind]
        else:
            raise ValueError(f"unknown field type {kind}")
        if end > len(content):
            raise ValueError("truncated field")
        yield name, content[offset:end]
        offset = end


def _text_or_encoded(raw: bytes) -> str | EncodedValue:
    try:
        return raw[5:].decode() if raw.startswith(b"S") else EncodedValue(raw)
    except UnicodeDecodeError:
        return EncodedValue(raw)


_QUEUE_HEADERS: Final = frozenset({"x-delivery-count", "x-acquired-count"})
"""A quorum queue adds these to each delivery. They are not part of the message."""


def text_headers(headers: Mapping[str, Any] | None) -> dict[str, str]:
    """Convert header names and values to text (a name that is not UTF-8 is bytes). Omit headers without a value."""
    texts = {}
    for name, raw_value in (headers or {}).items():
        if name in _QUEUE_HEADERS:
            continue
        if type(raw_value) is str and type(name) is str:
            texts[name] = raw_value
        elif (value := raw_value.decode() if isinstance(raw_value, EncodedValue) else raw_value) is not None:
            texts[_to_text(name)] = _to_text(value, name)
    return texts


def text_properties(method: Any, properties: BasicProperties) -> dict[str, str]:
    """Return a delivery's routing and standard properties as headers. Omit those without a value."""
    values = {
        AMQP_MESSAGE_ID: properties.message_id and _to_text(properties.message_id, ID),
        AMQP_TYPE: properties.type,
        BROKER_TIMESTAMP: properties.timestamp,
        MEDIA_TYPE: properties.content_type,
        CORRELATION_ID: properties.correlation_id,
        "amqp_content_encoding": properties.content_encoding,
        "amqp_app_id": properties.app_id,
        "amqp_exchange": method.exchange,
        "amqp_routing_key": method.routing_key,
    }
    return {name: _to_text(value) for name, value in values.items() if value}


def _to_text(value: object, name: str = "") -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, (bytes, bytearray)):
        return decode_header(name, bytes(value))
    return json.dumps(_with_text_names(value), default=str, ensure_ascii=False)


def _with_text_names(value: object) -> object:
    """Convert the keys of nested tables to text. A key that is not UTF-8 is bytes, which ``json.dumps`` rejects."""
    if isinstance(value, dict):
        return {_to_text(name): _with_text_names(item) for name, item in value.items()}
    return [_with_text_names(item) for item in value] if isinstance(value, list) else value

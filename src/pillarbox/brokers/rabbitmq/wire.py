"""Reads and writes AMQP headers without changing them.

pika converts every header while it reads from the socket. It closes the connection if that fails (a timestamp in
milliseconds, deep nesting), and it truncates floating-point numbers. RabbitMQ then delivers the same message again.
The connections of a consumer therefore keep each value that is not text in its encoded form, and copy those bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from copy import copy
from typing import Any, Final, NamedTuple

from pika import BasicProperties, data, frame, spec

UNPARSED: Final = "unparsedHeaders"
"""The only header of a message whose header table is malformed. Its value is the table, as bytes."""

_MAX_DEPTH: Final = 32
_FIXED_SIZES: Final = {
    kind: size
    for size, kinds in {0: b"V", 1: b"tbB", 2: b"sUu", 4: b"Iif", 5: b"D", 8: b"lLdT"}.items()
    for kind in kinds
}
_LENGTH_PREFIXED: Final = frozenset(b"SxAF")
_LENGTH: Final = struct.Struct(">I")
_FRAME_START: Final = struct.Struct(">BHI")  # type, channel, size
_CONTENT_START: Final = struct.Struct(">HHQ")  # class, weight, size of the body


class Encoded(NamedTuple):
    """A header value as it is on the wire, starting with its type."""

    raw: bytes

    def decode(self, depth: int = 0) -> object:
        """Convert it to a Python value. A value that cannot be converted is returned as hexadecimal text."""
        kind = self.raw[:1]
        try:
            if kind in b"fd":
                return struct.unpack(f">{kind.decode()}", self.raw[1:])[0]
            if kind == b"T" and (number := int.from_bytes(self.raw[1:])) >= 2**35:  # too large to be seconds
                return number
            if kind not in b"AF":
                return data.decode_value(self.raw, 0)[0]
            if depth >= _MAX_DEPTH:
                return self.raw.hex()
            fields = [
                (name, Encoded(raw).decode(depth + 1)) for name, raw in _split_fields(self.raw[5:], named=kind == b"F")
            ]
        except (ValueError, IndexError, struct.error):
            return self.raw.hex()
        return dict(fields) if kind == b"F" else [value for _, value in fields]


class LosslessProperties(BasicProperties):  # type: ignore[misc]
    """Message properties whose header values are either text or :class:`Encoded`."""

    headers: dict[Any, Any] | None

    def decode(self, encoded: bytes, offset: int = 0) -> LosslessProperties:
        # RabbitMQ ignores the last two flag bits and passes them on. pika would expect another word of flags.
        encoded = bytes([encoded[0], encoded[1] & 0xFC]) + encoded[2:]
        start = _find_table(encoded)
        if start is None:
            super().decode(encoded)
            return self
        end = start + 4 + _LENGTH.unpack_from(encoded, start)[0]
        super().decode(encoded[:start] + _LENGTH.pack(0) + encoded[end:])
        table = encoded[start + 4 : end]
        try:
            self.headers = {name: _text_or_encoded(raw) for name, raw in _split_fields(table, named=True)}
        except (ValueError, IndexError, struct.error):
            self.headers = {UNPARSED: table}
        return self

    def encode(self) -> list[bytes]:
        pieces: list[bytes] = []
        for name, value in (self.headers or {}).items():
            data.encode_short_string(pieces, name)
            if isinstance(value, Encoded):
                pieces.append(value.raw)
            else:
                data.encode_value(pieces, value)
        table, others = b"".join(pieces), copy(self)
        others.headers = {}
        encoded = b"".join(BasicProperties.encode(others))
        start = _find_table(encoded)
        assert start is not None
        return [encoded[:start], _LENGTH.pack(len(table)), table, encoded[start + 4 :]]


class LosslessHeaders:
    """A mixin for pika's connection classes. Messages arrive with :class:`LosslessProperties`."""

    _frame_buffer: bytes

    def _read_frame(self) -> Any:
        # pika has no public hook for decoding properties.
        buffer = self._frame_buffer
        if len(buffer) >= _FRAME_START.size and buffer[0] == spec.FRAME_HEADER:
            _, channel, size = _FRAME_START.unpack_from(buffer)
            end = _FRAME_START.size + size
            if len(buffer) > end and buffer[end] == spec.FRAME_END:
                _, _, body_size = _CONTENT_START.unpack_from(buffer, _FRAME_START.size)
                properties = LosslessProperties().decode(buffer[_FRAME_START.size + _CONTENT_START.size : end])
                return end + 1, frame.Header(channel, body_size, properties)
        return frame.decode_frame(buffer)


def _find_table(properties: bytes) -> int | None:
    """Return the offset of the header table in encoded properties, or None if they have none."""
    flags, offset = int.from_bytes(properties[:2]), 2
    for flag in (BasicProperties.FLAG_CONTENT_TYPE, BasicProperties.FLAG_CONTENT_ENCODING):
        if flags & flag:
            offset += 1 + properties[offset]
    return offset if flags & BasicProperties.FLAG_HEADERS else None


def _split_fields(content: bytes, *, named: bool) -> Iterator[tuple[str | bytes, bytes]]:
    """Yield the names and encoded values of a table, or of an array if not ``named``, without descending into them."""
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


def _text_or_encoded(raw: bytes) -> str | Encoded:
    try:
        return raw[5:].decode() if raw.startswith(b"S") else Encoded(raw)
    except UnicodeDecodeError:
        return Encoded(raw)

"""Read and write Avro's binary encoding.

The reader enforces its limits while it decodes, so no second parser can understand a value differently. Without them,
a few bytes could declare an array of 2**60 nulls. fastavro's reader has no such limits. It also returns defaults
without their logical types, and ignores the reader's logical types.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any, Final

from pillarbox.schemas.avro_resolution import match_branch, match_fields
from pillarbox.schemas.avro_types import FLOAT, AvroType, Branch, fits_integer, from_underlying, round_to_float
from pillarbox.schemas.stored import read_varint

MAX_DEPTH: Final = 100
_DOUBLE: Final = struct.Struct("<d")


def read_datum(value: bytes, writer: AvroType, reader: AvroType) -> Any:
    """Decode an untrusted value into a datum of ``reader``. Raise an error unless it is exactly one valid value."""
    decoder = _Decoder(value)
    datum = decoder.read(writer, reader, 0)
    if decoder.position != len(value):
        raise ValueError("its size does not match its schema")
    return datum


class _Decoder:
    def __init__(self, value: bytes) -> None:
        self.position = 0
        self._value = value
        self._remaining_items = 10_000 + 4 * len(value)  # Nulls and records take no bytes, so count them too.

    def read(self, writer: AvroType, reader: AvroType | None, depth: int) -> Any:
        """Read one datum. If ``reader`` is None, only skip it."""
        self._remaining_items -= 1
        if self._remaining_items < 0:
            raise ValueError("it declares more items than it contains")
        if depth > MAX_DEPTH:
            raise ValueError("it is nested too deeply")
        if writer is reader and writer.kind != "union":  # The usual case needs no resolution.
            return self._read_branch(writer, reader, depth)
        position = self._read_index(len(writer.children)) if writer.kind == "union" else 0
        if reader is None:
            return self._read_branch(writer.branches[position], None, depth)
        target = position if writer is reader else match_branch(writer, position, reader)
        datum = self._read_branch(writer.branches[position], reader.branches[target], depth)
        return Branch(target, datum) if reader.kind == "union" else datum

    def _read_branch(self, writer: AvroType, reader: AvroType | None, depth: int) -> Any:
        if writer.kind == "record":
            return self._read_record(writer, reader, depth + 1)
        if writer.kind in ("array", "map"):
            types = (writer.children[0], reader and reader.children[0])
            if writer.kind == "array":
                return [self.read(*types, depth + 1) for _ in self._read_blocks()]
            return {self._read_bytes().decode(): self.read(*types, depth + 1) for _ in self._read_blocks()}
        value = self._read_scalar(writer)
        return None if reader is None else _convert_scalar(value, writer, reader)

    def _read_record(self, writer: AvroType, reader: AvroType | None, depth: int) -> dict[str, Any]:
        fields, defaults = match_fields(writer, reader) if reader else ([(item, None) for item in writer.fields], {})
        record = dict(defaults)
        for written, target in fields:
            datum = self.read(written.type, target and target.type, depth)
            if target is not None:
                record[target.name] = datum
        return record

    def _read_blocks(self) -> Iterator[int]:
        """Yield once for each item of an array or a map. The caller reads the item."""
        while count := self._read_integer("long"):
            # A negative count is followed by the block's size in bytes, which other readers use to skip the block.
            size, start = self._read_integer("long") if count < 0 else None, self.position
            yield from range(abs(count))
            if size not in (None, self.position - start):
                raise ValueError("it contains an invalid length")

    def _read_scalar(self, writer: AvroType) -> Any:
        match writer.kind:
            case "int" | "long":
                return self._read_integer(writer.kind)
            case "string" | "bytes":
                return self._read_bytes()
            case "boolean":
                if (byte := self._take(1)[0]) > 1:
                    raise ValueError("it contains an invalid boolean")
                return byte == 1
            case "float":
                return FLOAT.unpack(self._take(4))[0]
            case "double":
                return _DOUBLE.unpack(self._take(8))[0]
            case "fixed":
                return self._take(writer.attributes["size"])
            case "enum":
                return writer.attributes["symbols"][self._read_index(len(writer.attributes["symbols"]))]
        return None

    def _read_integer(self, kind: str) -> int:
        number, self.position = read_varint(self._value, self.position)
        if not fits_integer(kind, number):
            raise ValueError("it contains an oversized integer")
        return number

    def _read_index(self, count: int) -> int:
        if not 0 <= (index := self._read_integer("int")) < count:
            raise ValueError("it selects a branch or a symbol that its schema does not have")
        return index

    def _read_bytes(self) -> bytes:
        return self._take(self._read_integer("long"))

    def _take(self, size: int) -> bytes:
        if not 0 <= size <= len(self._value) - self.position:
            raise ValueError("it contains an invalid length")
        self.position += size
        return self._value[self.position - size : self.position]


def _convert_scalar(value: Any, writer: AvroType, reader: AvroType) -> Any:
    if reader.logical:  # The writer's scale or unit gives the number its meaning.
        return from_underlying(writer, value)
    match reader.kind:
        case "string":
            return value.decode()
        case "float" if writer.kind == "float":
            return round_to_float(value)
        case "float" | "double":
            if writer.kind == "long" and float(value) != value:
                raise ValueError(f"it contains a long that would be rounded as a {reader}")
            return float(value)
        case "enum" if value not in reader.attributes["symbols"]:
            if "default" not in reader.attributes:
                raise ValueError(f"it contains a symbol that {reader} does not have, and {reader} has no default")
            return reader.attributes["default"]
    return value


def pack_integer(number: int) -> bytes:
    """Encode an int, a long, a length or an index."""
    number, packed = (number << 1) ^ (number >> 63), bytearray()
    while number > 0x7F:
        packed.append(number & 0x7F | 0x80)
        number >>= 7
    packed.append(number)
    return bytes(packed)


def pack_scalar(avro: AvroType, value: Any) -> bytes:
    """Encode the underlying value of a type that contains no other types. Raise ValueError if it does not fit."""
    match avro.kind, value:
        case "null", None:
            return b""
        case "boolean", bool():
            return bytes([value])
        case "int" | "long", int() if type(value) is not bool and fits_integer(avro.kind, value):
            return pack_integer(value)
        case "float" | "double", int() | float() if type(value) is not bool:
            return (FLOAT if avro.kind == "float" else _DOUBLE).pack(float(value))
        case ("string", str()) | ("bytes", bytes() | bytearray()):
            encoded = value.encode() if isinstance(value, str) else value
            return pack_integer(len(encoded)) + encoded
        case "fixed", bytes() | bytearray() if len(value) == avro.attributes["size"]:
            return bytes(value)
        case "enum", str() if value in avro.attributes["symbols"]:
            return pack_integer(avro.attributes["symbols"].index(value))
    raise ValueError(f"this {type(value).__qualname__} is not a value of {avro}")


def pack_items(items: list[bytes]) -> bytes:
    """Encode an array or a map from its encoded items."""
    return b"".join([pack_integer(len(items)), *items, b"\0"]) if items else b"\0"

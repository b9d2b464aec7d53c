"""The two forms of a payload that uses a schema registry: as the outbox stores it, and as the relay publishes it.

* Stored: the size of the compressed schema (4 bytes), the schema compressed with zlib, and the encoded value.
* Published (Confluent's wire format): a zero byte, the schema ID (4 bytes), and the encoded value. For Protobuf, the
  position of the message type in its file precedes the value.

Each stored event contains its schema, so a relay needs none of the application's code, and publishes an old event with
the schema that it was written with. A consumer never accepts this form from a broker, because the sender would then
choose the schema.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol

from pillarbox.errors import InvalidEventError, MissingDependencyError

STORED_AVRO: Final = "application/vnd.pillarbox.avro"
STORED_PROTOBUF: Final = "application/vnd.pillarbox.protobuf"
AVRO: Final = "application/avro"
PROTOBUF: Final = "application/x-protobuf"
PUBLISHED_TYPES: Final = {STORED_AVRO: f"{AVRO}; framing=confluent", STORED_PROTOBUF: f"{PROTOBUF}; framing=confluent"}
"""Maps the content type of a stored event to the content type that the relay publishes."""

STORED_TYPES: Final = frozenset(PUBLISHED_TYPES)
BINARY_TYPES: Final = STORED_TYPES | {AVRO, PROTOBUF}
MAX_SCHEMA_BYTES: Final = 250_000
PREFIX_BYTES: Final = 5


class OutboxPayload(bytes):
    """A payload that a test read from the outbox table. Unlike a message from a broker, it may contain its schema."""


class StoredSchema(Protocol):
    """The schema of a stored event, which can be used without the application's payload class."""

    def to_plain(self, value: bytes) -> Any:
        """Decode a value into dicts and lists."""

    def parse(self, value: bytes) -> Any:
        """Decode a value for `make_prefix`. Raise an error if it is invalid."""

    def make_prefix(self, sample: Any, client: Any, settings: dict[str, Any]) -> bytes:
        """Get the schema's ID as confluent-kafka's serializer does, and return the bytes that precede the value."""


def pack_schema(schema: bytes) -> bytes:
    """Return the bytes that precede the value in a stored payload."""
    if len(schema) > MAX_SCHEMA_BYTES:
        raise InvalidEventError(
            f"The schema has {len(schema):,} bytes, the limit is {MAX_SCHEMA_BYTES:,}.", fix="Split the schema's file."
        )
    compressed = zlib.compress(schema, 9)
    return len(compressed).to_bytes(4, "big") + compressed


def split_stored(payload: bytes) -> tuple[bytes, bytes]:
    """Return the compressed schema and the value of a stored payload."""
    end = 4 + int.from_bytes(payload[:4], "big")
    if end > len(payload):
        raise ValueError("the payload does not start with a schema")
    return payload[4:end], payload[end:]


def decompress_schema(compressed: bytes) -> bytes:
    decompressor = zlib.decompressobj()
    schema = decompressor.decompress(compressed, MAX_SCHEMA_BYTES + 1)
    if not decompressor.eof:
        raise ValueError("the payload's schema is incomplete or too large")
    return schema


def has_schema_id(body: bytes) -> bool:
    """Return True for Confluent's wire format. JSON and the codecs' other formats never start with a zero byte."""
    return len(body) > PREFIX_BYTES and body[0] == 0 and body[1] < 0x80  # A schema ID is never negative.


def read_schema_id(body: bytes) -> int:
    return int.from_bytes(body[1:PREFIX_BYTES], "big")


def read_varint(body: bytes, position: int) -> tuple[int, int]:
    """Read a zigzag-encoded integer of up to 64 bits. Return it and the position that follows it."""
    if position < len(body) and (byte := body[position]) < 0x80:  # Most integers have one byte.
        return (byte >> 1) ^ -(byte & 1), position + 1
    number = 0
    for index, byte in enumerate(body[position : position + 10]):
        number |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return (number >> 1) ^ -(number & 1), position + index + 1
    raise ValueError("it contains an incomplete or oversized integer")


@contextmanager
def requires_extra(extra: str) -> Iterator[None]:
    """Convert an ImportError in the block to MissingDependencyError (PB-003)."""
    try:
        yield
    except ImportError as error:
        raise MissingDependencyError(
            f"A package is missing or too old: {error}.", fix=f"Run: pip install 'pillarbox[{extra}]'"
        ) from error

"""Convert payloads that have a codec: for a handler, for the broker, and for display."""

from __future__ import annotations

from typing import Any

import msgspec

from pillarbox.errors import DeserializationError, PillarboxError, SchemaRegistryUnavailableError
from pillarbox.events.codec import error_text
from pillarbox.events.message import Message
from pillarbox.events.types import Codec, find_codec
from pillarbox.events.upcasting import needs_upcast
from pillarbox.schemas import avro, protobuf, stored
from pillarbox.schemas.registry import SchemaRegistry
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.schemas")


def load_stored(content_type: str, payload: bytes) -> tuple[stored.StoredSchema, bytes]:
    """Return the schema and the value of a stored payload."""
    compressed_schema, value = stored.split_stored(payload)
    module = avro if content_type == stored.STORED_AVRO else protobuf
    return module.load_stored_schema(compressed_schema), value


def add_schema_id(message: Message, registry: SchemaRegistry | None) -> Message:
    """Convert a stored event to Confluent's wire format. Raises the errors of `SchemaRegistry.get_prefix`."""
    if registry is None:
        raise SchemaRegistryUnavailableError(
            f"Events of type {message.event_type!r} need a schema registry, but the relay has none.",
            fix="Set schema_registry to the registry's URL, and restart the relay.",
        )
    compressed_schema, value = stored.split_stored(message.payload)
    if (prefix := registry.find_prefix(message.event_type, compressed_schema)) is None:
        schema, _ = load_stored(message.content_type, message.payload)
        prefix = registry.get_prefix(message.event_type, compressed_schema, schema, value)
    return message._replace(content_type=stored.PUBLISHED_TYPES[message.content_type], payload=prefix + value)


def format_as_json(content_type: str, payload: bytes) -> bytes | None:
    """Return a stored payload as JSON, for display. Return None if it does not contain a schema or cannot be read."""
    if content_type not in stored.STORED_TYPES:
        return None
    try:
        schema, value = load_stored(content_type, payload)
        return msgspec.json.encode(schema.to_plain(value), enc_hook=str)
    except Exception as error:  # noqa: BLE001 - The caller then shows the payload as binary data.
        _log.warning("cannot show a payload of type %s as JSON: %s", content_type, error)
        return None


def decode_with_codec(message: Message, codec: Codec, into: Any, registry: SchemaRegistry | None) -> Any:
    """Decode a message for a handler.

    Raises:
        DeserializationError: The body does not match the class, or has a newer version (PB-016, PB-017).
        SchemaRegistryUnavailableError: The message must wait (PB-190).
        SchemaRejectedError: The registry does not know the message's schema ID (PB-191).
    """
    if needs_upcast(into, message.event_type, message.schema_version):
        raise DeserializationError(
            f"Version {message.schema_version} of {message.event_type!r} has an upcaster, but is not JSON.",
            fix="Remove the upcaster, and give the new fields default values in the schema.",
        )
    try:
        return _decode(message, codec, into, registry)
    except (PillarboxError, MemoryError):
        raise
    except Exception as error:  # A codec and the class's validators can raise anything.
        raise DeserializationError(
            f"The body of {message.event_type!r} ({message.content_type}) does not fit {into.__name__}: "
            f"{type(error).__name__}: {error_text(error):.500}."
        ) from error


def _decode(message: Message, codec: Codec, into: Any, registry: SchemaRegistry | None) -> Any:
    body, content_type = message.payload, message.content_type
    if content_type in stored.STORED_TYPES and not isinstance(body, stored.OutboxPayload):
        raise ValueError("it contains its own schema, which is not accepted from a broker")
    # A consumer reads the forms with and without a schema ID, so that producers can start or stop using a registry.
    if isinstance(codec, protobuf.ProtobufCodec) and _may_have_format(content_type, "proto"):
        if content_type == stored.STORED_PROTOBUF:
            return protobuf.parse(stored.split_stored(body)[1], into)
        return protobuf.deserialize(body, into) if stored.has_schema_id(body) else protobuf.parse(body, into)
    if isinstance(codec, avro.AvroCodec) and _may_have_format(content_type, "avro"):
        if content_type == stored.STORED_AVRO:
            compressed_schema, value = stored.split_stored(body)
            return codec._read(value, avro.load_stored_schema(compressed_schema), into)
        if not stored.has_schema_id(body):
            return codec._read_single_object(body, content_type, into)
        if registry is None:
            raise ValueError("it has a schema ID, but the consumer has no schema_registry")
        if not isinstance(schema := registry.get_schema(body), avro.AvroSchema):
            raise ValueError("its schema is not an Avro schema")
        return codec._read(body[stored.PREFIX_BYTES :], schema, into)
    if content_type != codec.content_type:
        raise ValueError(f"the class's codec reads {codec.content_type}")
    return codec.decode(body, into)


def _may_have_format(content_type: str, name: str) -> bool:
    """Producers use many names for one format, such as ``avro/binary`` and ``application/vnd.google.protobuf``."""
    return name in content_type.lower() or content_type.lower().startswith("application/octet-stream")


def find_record_names(cls: Any) -> tuple[str, ...]:
    """Return the full name and then the aliases of a class's Avro record or Protobuf message, if it has one."""
    codec = find_codec(cls)
    if isinstance(codec, protobuf.ProtobufCodec) and hasattr(cls, "DESCRIPTOR"):
        return (cls.DESCRIPTOR.full_name,)
    return (codec.record_name, *codec._schema.root.aliases) if isinstance(codec, avro.AvroCodec) else ()


def read_record_names(body: bytes, registry: SchemaRegistry) -> tuple[str, ...]:
    """Return the full name and then the aliases of the type of a record in Confluent's wire format.

    Raise ValueError if the record has no such name, or an error of `SchemaRegistry.get_schema`.
    """
    schema = registry.get_schema(body)
    if isinstance(schema, str):
        raise ValueError(f"its schema has the format {schema}, but only Avro and Protobuf are supported")
    return schema.read_record_names(body)

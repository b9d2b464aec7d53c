"""Encode dataclasses, msgspec Structs and Pydantic models as Avro."""

from __future__ import annotations

import json
import math
import zlib
from collections.abc import Mapping, Sequence
from datetime import datetime, time
from functools import lru_cache
from typing import Any, Final, TypeVar

from pillarbox.errors import InvalidEventError
from pillarbox.events.codec import is_same_value
from pillarbox.schemas import stored
from pillarbox.schemas.avro_binary import read_datum
from pillarbox.schemas.avro_classes import Binding, bind_class
from pillarbox.schemas.avro_resolution import check_resolution
from pillarbox.schemas.avro_types import (
    NO_DEFAULT,
    AvroType,
    Branch,
    parse_default,
    parse_type,
    round_to_float,
    walk_types,
)

T = TypeVar("T")

_SINGLE_OBJECT_MARKER: Final = b"\xc3\x01"
_SINGLE_OBJECT_HEADER_BYTES: Final = 10
_UNITS_PARAMETER: Final = "; units="
_SCHEMA_FIX: Final = 'Pass a complete schema, such as {"type": "record", "name": "shop.OrderCreated", "fields": […]}.'


class AvroCodec:
    """Encodes a dataclass, a msgspec Struct or a Pydantic model as Avro. Requires `pillarbox[avro]`.

    A consumer converts an event from the schema that it was written with to its own, by Avro's schema resolution rules.
    A conversion that could change a value, such as from a string to a decimal, fails instead.
    In a union of several records or enums, each class must have the name (or an alias) of its Avro type.

    Args:
        schema: The schema of a record, as a dict or as JSON text.
        registry: Publish in Confluent's wire format, with an ID from the schema registry. Defaults to False, which
            uses Avro's single-object encoding.
        other_schemas: Without a registry, the other versions of the schema that a consumer must be able to read.
            These may also be unions of records. Defaults to none.

    Attributes:
        content_type: The media type with which the outbox stores the events.
        record_name: The record's full name, which identifies the event type in records of other producers.
        registry: Whether the events use the schema registry.

    Raises:
        EventError: A schema is invalid, ``schema`` does not describe a record, one of ``other_schemas`` cannot be
            converted to it, or ``registry`` is True and the record has no data (PB-010). `event_type` raises the same
            error if the class does not match the schema.
        SetupError: fastavro is not installed (PB-003).

    Example:
        >>> from dataclasses import dataclass
        >>> from pillarbox import event_type
        >>> schema = {"type": "record", "name": "shop.OrderCreated", "fields": [{"name": "cents", "type": "long"}]}
        >>> @event_type("order.created", codec=AvroCodec(schema, registry=True))
        ... @dataclass(frozen=True)
        ... class OrderCreated:
        ...     cents: int
    """

    def __init__(
        self,
        schema: Mapping[str, Any] | str,
        *,
        registry: bool = False,
        other_schemas: Sequence[Mapping[str, Any] | Sequence[Any] | str] = (),
    ) -> None:
        self._schema = own = _LocalSchema(schema)
        if own.root.kind != "record":
            raise InvalidEventError(
                "The Avro schema does not describe a record.",
                fix=f"{_SCHEMA_FIX} For a union, give each record its own event type. Its codec can read the union.",
            )
        if registry and all(item.kind in ("record", "null") for item in walk_types(own.root)):
            raise InvalidEventError(
                f"The Avro record {own.root.name!r} has no fields with data, and confluent-kafka's deserializer "
                "rejects an empty value.",
                fix="Add a field, or omit registry=True.",
            )
        self.registry = registry
        self.content_type = stored.STORED_AVRO if registry else own.content_type
        self.record_name = own.root.name
        self._header = stored.pack_schema(own.text.encode()) if registry else own.header
        self._bindings: dict[type, Binding] = {}
        self._schemas_by_header = {own.header: own}
        for other in other_schemas:
            self._add_other_schema(_LocalSchema(other))

    def _add_other_schema(self, other: _LocalSchema) -> None:
        if self._schemas_by_header.setdefault(other.header, other).content_type != other.content_type:
            raise InvalidEventError(
                "Two Avro schemas differ only in a logical type or in a decimal's scale. They have the same "
                "fingerprint, so a consumer could not tell their events apart.",
                fix="Rename the changed field. If only its scale or unit changes, give it its old name as an alias.",
            )
        try:
            check_resolution(other.root, self._schema.root, set())
        except ValueError as error:
            raise InvalidEventError(
                f"An Avro schema in other_schemas cannot be converted to the codec's schema: {error}.",
                fix="Give new fields a default and renamed ones an alias, or use a new event type.",
            ) from error

    def _check_class(self, cls: type) -> Binding:
        """`event_type` calls this, so that a mismatch is reported at import time and not in a transaction."""
        if cls not in self._bindings:
            try:
                self._bindings[cls] = bind_class(self._schema.root, cls)
            except (TypeError, NameError, ValueError, RecursionError) as error:
                raise InvalidEventError(
                    f"{cls.__qualname__} does not match its Avro schema: {str(error).rstrip('.')}.",
                    fix="Give the class and the schema the same fields and types. Define the classes of the fields "
                    "before the event's class, at the top level of a module.",
                ) from error
        return self._bindings[cls]

    @staticmethod
    def _is_same_value(sent: Any, received: Any) -> bool:
        """Tell `add` to accept the rounding that a schema asks for with ``float`` or with a unit of milliseconds."""
        if is_same_value(sent, received):
            return True
        if isinstance(sent, (datetime, time)):
            return is_same_value(sent.replace(microsecond=sent.microsecond // 1_000 * 1_000), received)
        if isinstance(sent, (int, float)) and isinstance(received, float):
            return math.isnan(received) if math.isnan(sent) else round_to_float(sent) == received
        return False

    def encode(self, payload: Any) -> bytes:
        """Encode a payload. This never contacts the registry.

        Args:
            payload: An instance of the event's class.

        Returns:
            The bytes that the outbox stores.
        """
        return self._header + self._check_class(type(payload)).encode(payload)

    def decode(self, body: bytes, into: type[T]) -> T:
        """Decode the result of `encode`, or a single-object encoding with one of ``other_schemas``.

        Args:
            body: The encoded payload.
            into: The event's class.

        Returns:
            An instance of that class.
        """
        if body.startswith(self._header):
            return self._read(body[len(self._header) :], self._schema, into)
        return self._read_single_object(body, stored.AVRO, into)

    def _read_single_object(self, body: bytes, content_type: str, into: type[T]) -> T:
        header, value = body[:_SINGLE_OBJECT_HEADER_BYTES], body[_SINGLE_OBJECT_HEADER_BYTES:]
        if not header.startswith(_SINGLE_OBJECT_MARKER):
            raise ValueError("it starts with neither a schema ID nor a fingerprint")
        if (writer := self._schemas_by_header.get(header)) is None:
            raise ValueError(f"its schema (fingerprint {header[2:].hex()}) is not in the codec's other_schemas")
        if _UNITS_PARAMETER in content_type and content_type != writer.content_type:
            raise ValueError(
                "its schema has another logical type or decimal scale. Rename the changed field, and list the old "
                "schema in the codec's other_schemas. If only the scale or unit differs, keep the old name as an alias"
            )
        return self._read(value, writer, into)

    def _read(self, value: bytes, writer: AvroSchema, into: type[T]) -> T:
        payload: T = self._check_class(into).load(read_datum(value, writer.root, self._schema.root))
        return payload


class AvroSchema:
    """A parsed schema. ``references`` are the schemas that define the named types that it uses, innermost first."""

    def __init__(self, text: str, references: Sequence[str] = ()) -> None:
        named_types: dict[str, AvroType] = {}
        for reference in references:
            parse_type(json.loads(reference), named_types)
        self.text = text
        self.root = parse_type(json.loads(text), named_types)

    def read_record_names(self, body: bytes) -> tuple[str, ...]:
        """Return the full name and then the aliases of the type of a record in Confluent's wire format."""
        position = stored.read_varint(body, stored.PREFIX_BYTES)[0] if self.root.kind == "union" else 0
        if not 0 <= position < len(self.root.branches) or not self.root.branches[position].name:
            raise ValueError("its schema does not give it a name")
        record = self.root.branches[position]
        return record.name, *record.aliases

    def parse(self, value: bytes) -> Any:
        return read_datum(value, self.root, self.root)

    def to_plain(self, value: bytes) -> Any:
        return _remove_branches(self.parse(value))

    def make_prefix(self, sample: Any, client: Any, settings: dict[str, Any]) -> bytes:
        from confluent_kafka.schema_registry import Schema

        request = (
            settings["subject.name.strategy"](),
            Schema(self.text, "AVRO"),
            settings.get("normalize.schemas", False),
        )
        if settings.get("auto.register.schemas", True):
            schema_id: int = client.register_schema(*request)
        else:
            schema_id = client.lookup_schema(*request).schema_id
        return b"\0" + schema_id.to_bytes(4, "big")


class _LocalSchema(AvroSchema):
    """A schema from the application's code, which is validated more strictly than one from a registry.

    Attributes:
        header: The header of Avro's single-object encoding, which contains the schema's fingerprint.
        content_type: The media type of that encoding. The fingerprint ignores logical types, so a parameter adds a
            checksum of the logical types and scales. Without it, a new scale would silently change every amount.
    """

    def __init__(self, schema: Mapping[str, Any] | Sequence[Any] | str) -> None:
        with stored.requires_extra("avro"):
            from fastavro.schema import SchemaParseException, fingerprint, parse_schema, to_parsing_canonical_form

        try:
            super().__init__(schema if isinstance(schema, str) else json.dumps(schema))
            canonical = to_parsing_canonical_form(parse_schema(json.loads(self.text)))
            for avro in walk_types(self.root):
                _check_type(avro)
        except (SchemaParseException, ValueError, TypeError, LookupError, AttributeError, ArithmeticError) as error:
            message = f"The Avro schema is invalid: {type(error).__name__}: {error}."
            raise InvalidEventError(message, fix=_SCHEMA_FIX) from error
        self.header = _SINGLE_OBJECT_MARKER + bytes.fromhex(fingerprint(canonical, "CRC-64-AVRO"))
        units = [
            (position, avro.logical_name, avro.attributes.get("scale", 0))
            for position, avro in enumerate(walk_types(self.root))
            if avro.kind in ("int", "long", "bytes", "fixed") and avro.logical_name
        ]
        checksum = zlib.crc32(json.dumps(units).encode())
        self.content_type = f"{stored.AVRO}{_UNITS_PARAMETER}{checksum:08x}"


def _check_type(avro: AvroType) -> None:
    """Raise ValueError for the mistakes that fastavro does not report."""
    if avro.logical_name == "decimal" and not (avro.logical and avro.attributes.get("precision")):
        raise ValueError("a decimal needs a precision, and the type bytes or fixed")
    if avro.logical and avro.logical_name == "uuid" and avro.attributes["size"] != 16:
        raise ValueError(f"{avro} must have the size 16")
    for item in avro.fields:
        try:
            if item.default is not NO_DEFAULT:
                parse_default(item.type, item.default)
        except (ValueError, OverflowError, RecursionError) as error:
            raise ValueError(f"the default of the field {item.name!r} is not a value of {item.type}") from error


def _remove_branches(datum: Any) -> Any:
    if isinstance(datum, Branch):
        return _remove_branches(datum.datum)
    if isinstance(datum, dict):
        return {key: _remove_branches(item) for key, item in datum.items()}
    return [_remove_branches(item) for item in datum] if isinstance(datum, list) else datum


@lru_cache(maxsize=64)
def load_stored_schema(compressed: bytes) -> AvroSchema:
    return AvroSchema(stored.decompress_schema(compressed).decode())


def schema_text_of(codec: AvroCodec) -> str:
    """Return the schema that a codec writes, as JSON."""
    return codec._schema.text

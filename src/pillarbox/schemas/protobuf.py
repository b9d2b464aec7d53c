"""Encode the classes that protoc generates."""

from __future__ import annotations

import base64
import re
from functools import cache, lru_cache
from importlib import import_module
from typing import Any, Final, TypeVar, cast

from pillarbox.errors import InvalidEventError
from pillarbox.schemas import stored

T = TypeVar("T")

_BUILT_IN_FILE: Final = re.compile(r"google/protobuf/([a-z_]{1,30})\.proto")
# A comment, a string, a name, or a character that ends a declaration.
_PROTO_TOKEN: Final = re.compile(
    r"""//[^\n]*|/\*.*?(?:\*/|\Z)|"(?:\\.|[^"\\])*+"?|'(?:\\.|[^'\\])*+'?|[\w.]+|[{};]""", re.S
)
_MAX_NESTING: Final = 100
_VARINT: Final = 0  # The wire type of integers and enums.


class ProtobufCodec:
    """Encodes a message class that protoc generated. Requires `pillarbox[protobuf]`.

    Args:
        registry: Publish in Confluent's wire format, with an ID from the schema registry. Defaults to False, which
            publishes the plain serialized message.

    Attributes:
        content_type: The media type with which the outbox stores the events.
        registry: Whether the events use the schema registry.

    Example:
        >>> from google.protobuf.duration_pb2 import Duration
        >>> ProtobufCodec().encode(Duration(seconds=3)).hex()
        '0803'

        To declare a generated class as an event type, call the decorator:

            event_type("order.created", codec=ProtobufCodec(registry=True))(orders_pb2.OrderCreated)
    """

    def __init__(self, *, registry: bool = False) -> None:
        self.registry = registry
        self.content_type = stored.STORED_PROTOBUF if registry else stored.PROTOBUF

    def _check_class(self, cls: Any) -> None:
        """`event_type` calls this, so that a mistake is reported at import time and not in a transaction."""
        if not (hasattr(cls, "DESCRIPTOR") and hasattr(cls, "FromString")):
            raise InvalidEventError(
                f"{cls.__qualname__} is not a Protobuf message.", fix="Use a class that protoc generated."
            )
        if self.registry:
            _pack_schema(cls.DESCRIPTOR)

    def encode(self, payload: Any) -> bytes:
        """Encode a message. This never contacts the registry.

        Args:
            payload: An instance of a generated class.

        Returns:
            The bytes that the outbox stores.
        """
        value: bytes = payload.SerializeToString()
        return _pack_schema(payload.DESCRIPTOR) + value if self.registry else value

    def decode(self, body: bytes, into: type[T]) -> T:
        """Decode the result of `encode`, even if it was written with another version of the schema.

        Args:
            body: The encoded payload.
            into: The generated class.

        Returns:
            An instance of that class.
        """
        return parse(stored.split_stored(body)[1] if self.registry else body, into)


def parse(value: bytes, into: type[T]) -> T:
    """Decode a message. Raise ValueError where the library would silently give a field its default value."""
    message = cast("Any", into).FromString(value)
    if not message.IsInitialized():
        raise ValueError(f"it lacks the required fields {', '.join(message.FindInitializationErrors())}")
    _check_field_types(message)
    return cast("T", message)


def _check_field_types(message: Any) -> None:
    """The library treats a field that was written with an incompatible type as an unknown field."""
    from google.protobuf.unknown_fields import UnknownFieldSet

    for unknown in cast("Any", UnknownFieldSet(message)):
        field = message.DESCRIPTOR.fields_by_number.get(unknown.field_number)
        # In proto2, a new value of an enum is an unknown field too. That is how such enums are meant to evolve.
        if field and not (field.enum_type and unknown.wire_type == _VARINT) and not _is_map_of_enums(field):
            raise ValueError(f"its field {field.full_name} was written with another type")
    for field, value in message.ListFields():
        if field.message_type:
            items = [value] if hasattr(value, "ListFields") else value.values() if hasattr(value, "values") else value
            for item in items:
                if hasattr(item, "ListFields"):
                    _check_field_types(item)


def _is_map_of_enums(field: Any) -> bool:
    entry = field.message_type
    return bool(entry and entry.GetOptions().map_entry and entry.fields_by_name["value"].enum_type)


def deserialize(body: bytes, into: type[T]) -> T:
    """Decode a record in Confluent's wire format. Protobuf does not need the writer's schema, and so no registry."""
    return parse(body[_read_indexes(body)[1] :], into)


def _read_indexes(body: bytes) -> tuple[list[int], int]:
    """Return the index of a record's type in its file and then in each enclosing type, and the start of the value."""
    count, position = stored.read_varint(body, stored.PREFIX_BYTES)
    if not 0 <= count <= _MAX_NESTING:
        raise ValueError("it has an invalid number of message indexes")
    indexes = []
    for _ in range(count):
        index, position = stored.read_varint(body, position)
        indexes.append(index)
    return indexes or [0], position


@cache  # The keys are the application's message types.
def _pack_schema(descriptor: Any) -> bytes:
    """Store the message type's name, its file, and the files that it imports, except for Protobuf's own."""
    from google.protobuf.descriptor_pb2 import FileDescriptorSet

    files: dict[str, bytes] = {}

    def add_file(file: Any) -> None:
        for dependency in file.dependencies:
            if dependency.name not in files and not _BUILT_IN_FILE.fullmatch(dependency.name):
                add_file(dependency)
        files[file.name] = file.serialized_pb

    add_file(descriptor.file)
    file_set = FileDescriptorSet()
    for serialized in files.values():
        file_set.file.add().ParseFromString(serialized)
    return stored.pack_schema(f"{descriptor.full_name}\n".encode() + file_set.SerializeToString())


class ProtobufSchema:
    """A message class that is rebuilt from a stored schema, in a descriptor pool of its own."""

    def __init__(self, schema: bytes) -> None:
        with stored.requires_extra("protobuf"):
            from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

        name, _, file_set = schema.partition(b"\n")
        self._pool = descriptor_pool.DescriptorPool()
        for file in descriptor_pb2.FileDescriptorSet.FromString(file_set).file:
            for dependency in file.dependency:
                self._add_if_built_in(dependency)
            self._pool.AddSerializedFile(file.SerializeToString())
        self._class = message_factory.GetMessageClass(self._pool.FindMessageTypeByName(name.decode()))

    def _add_if_built_in(self, name: str) -> None:
        if match := _BUILT_IN_FILE.fullmatch(name):
            file = import_module(f"google.protobuf.{match[1]}_pb2").DESCRIPTOR
            for dependency in file.dependencies:
                self._add_if_built_in(dependency.name)
            self._pool.AddSerializedFile(file.serialized_pb)

    def parse(self, value: bytes) -> Any:
        return parse(value, self._class)

    def to_plain(self, value: bytes) -> Any:
        from google.protobuf.json_format import MessageToDict

        return MessageToDict(self.parse(value), preserving_proto_field_name=True, descriptor_pool=self._pool)

    def make_prefix(self, sample: Any, client: Any, settings: dict[str, Any]) -> bytes:
        from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
        from confluent_kafka.serialization import MessageField, SerializationContext

        serializer = ProtobufSerializer(type(sample), client, settings)
        serialized: Any = serializer(sample, SerializationContext("", MessageField.VALUE))
        return bytes(serialized[: len(serialized) - sample.ByteSize()])


class RegisteredProtobufSchema:
    """A schema from the registry. It is needed only to find the type of a record from another producer."""

    def __init__(self, schema: Any) -> None:
        from google.protobuf.descriptor_pb2 import FileDescriptorProto

        self._file = FileDescriptorProto()
        if "{" in schema.schema_str:  # Some registries ignore the request for a Base64 descriptor.
            self._parse_names(schema.schema_str)
        else:
            self._file.ParseFromString(base64.b64decode(schema.schema_str, validate=True))

    def _parse_names(self, text: str) -> None:
        """Take the names of the package and of the message types from the text of a .proto file."""
        scopes: list[Any] = [self._file.message_type]  # For each open block, its message types. None if it has none.
        words: list[str] = []
        for token in _PROTO_TOKEN.findall(text):
            if token == "{":
                is_message = scopes[-1] is not None and len(words) == 2 and words[0] == "message"
                scopes.append(scopes[-1].add(name=words[1]).nested_type if is_message else None)
            elif token == "}":
                scopes.pop()
            elif token == ";" and len(scopes) == 1 and words[:1] == ["package"]:
                self._file.package = "".join(words[1:])
            if token in ("{", "}", ";"):
                words = []
            elif not token.startswith("/"):
                words.append(token)

    def read_record_names(self, body: bytes) -> tuple[str, ...]:
        names, message_types = [self._file.package], self._file.message_type
        for index in _read_indexes(body)[0]:
            if not 0 <= index < len(message_types):
                raise ValueError("it selects a message type that its schema does not have")
            names.append(message_types[index].name)
            message_types = message_types[index].nested_type
        return (".".join(filter(None, names)),)


@lru_cache(maxsize=64)
def load_stored_schema(compressed: bytes) -> ProtobufSchema:
    return ProtobufSchema(stored.decompress_schema(compressed))

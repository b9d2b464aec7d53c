"""A handler never gets a Protobuf field's default value in place of a value that could not be read."""

import math
from dataclasses import make_dataclass
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, struct_pb2, text_format

from pillarbox import ProtobufCodec, event_type
from pillarbox.consumer.handling.decoding import decode_payload
from pillarbox.errors import DeserializationError, InvalidEventError
from tests.unit.schemas.test_codecs import encode


def declare(*fields: str, registry: bool = False) -> Any:
    """Create a proto2 message with these fields, and with a list of itself in the field `parts`."""
    text = f"""
        name: "test.proto"
        enum_type {{ name: "State" value {{ name: "UNKNOWN" number: 0 }} }}
        message_type {{
            name: "Order"
            field {{ name: "parts" number: 15 type: TYPE_MESSAGE type_name: ".Order" label: LABEL_REPEATED }}
            {" ".join(f"field {{ number: {number} {field} }}" for number, field in enumerate(fields, 1))}
        }}
    """
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(text_format.Parse(text, descriptor_pb2.FileDescriptorProto()).SerializeToString())
    cls = message_factory.GetMessageClass(pool.FindMessageTypeByName("Order"))
    return event_type("order", codec=ProtobufCodec(registry=registry))(cls)


def field(name: str, kind: str, label: str = "OPTIONAL") -> str:
    return f'name: "{name}" type: TYPE_{kind} label: LABEL_{label}'


@pytest.mark.parametrize("prefix", [b"", b"\0\0\0\0\1\0"], ids=["plain", "schema ID"])
@pytest.mark.parametrize("values", [{"total": 1250}, {"parts": [{"total": 1250}]}], ids=["top level", "nested"])
def test_a_field_that_was_written_with_another_type_is_rejected(prefix: bytes, values: Any) -> None:
    message = encode(declare(field("total", "INT64"))(**values))
    with pytest.raises(DeserializationError, match=r"Order\.total was written with another type"):
        decode_payload(message._replace(payload=prefix + message.payload), declare(field("total", "DOUBLE")))


def test_a_missing_required_field_is_rejected() -> None:
    with pytest.raises(DeserializationError, match="required fields total"):
        decode_payload(encode(declare()()), declare(field("total", "INT64", "REQUIRED")))


def test_new_fields_and_new_enum_values_are_accepted() -> None:
    message = encode(declare(field("state", "INT32"), field("note", "STRING"))(state=7, note="new"))
    assert decode_payload(message, declare(field("state", "ENUM") + ' type_name: ".State"')).state == 0


def test_maps_and_well_known_types_are_read() -> None:
    value = struct_pb2.Struct()
    value.update({"lines": [{"count": 1}, None], "note": "a"})
    assert ProtobufCodec().decode(value.SerializeToString(), struct_pb2.Struct) == value


@pytest.mark.parametrize("value", [52.52, 1 / 3, math.nan])
def test_add_accepts_any_float(value: float) -> None:
    cls = declare(field("weight", "FLOAT"))
    assert decode_payload(encode(cls(weight=value)), cls).weight == pytest.approx(value, nan_ok=True)


def test_a_body_in_another_format_is_rejected_even_if_it_is_valid_protobuf() -> None:
    cls = declare(field("total", "INT64"))
    message = encode(cls(total=1))
    assert decode_payload(message._replace(content_type="application/vnd.google.protobuf"), cls).total == 1
    with pytest.raises(DeserializationError, match="reads application/x-protobuf"):
        decode_payload(message._replace(content_type="application/msgpack"), cls)


def test_an_unusable_class_is_rejected_when_it_is_declared(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidEventError, match="not a Protobuf message"):
        event_type("order", codec=ProtobufCodec())(make_dataclass("Order", ["total"]))
    monkeypatch.setattr("pillarbox.schemas.stored.MAX_SCHEMA_BYTES", 10)
    with pytest.raises(InvalidEventError, match="the limit is 10"):
        declare(registry=True)

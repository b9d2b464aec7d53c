"""Plain Protobuf and custom codecs need no registry, and never get a body that has another format."""

import math
import subprocess
import sys
from typing import Any

import msgspec
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format

from pillarbox import ProtobufCodec, event_type
from pillarbox.core.consumer.handlers.decoding import decode_payload
from pillarbox.errors import DeserializationError, InvalidEventError
from tests.support.outbox.encoding import encode


def declare(kind: str = "INT64", label: str = "OPTIONAL") -> Any:
    field = f'name: "total" number: 1 type: TYPE_{kind} label: LABEL_{label}'
    text = f'name: "test.proto" message_type {{ name: "Order" field {{ {field} }} }}'
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(text_format.Parse(text, descriptor_pb2.FileDescriptorProto()).SerializeToString())
    cls = message_factory.GetMessageClass(pool.FindMessageTypeByName("Order"))
    return event_type("order", codec=ProtobufCodec())(cls)


def test_plain_protobuf_is_exactly_the_serialized_message() -> None:
    cls = declare()
    for payload in (cls(total=7), cls()):
        message = encode(payload)
        assert (message.content_type, message.payload) == ("application/x-protobuf", payload.SerializeToString())
        assert decode_payload(message, cls) == payload


def test_plain_protobuf_does_not_need_confluent_kafka() -> None:
    program = """
import sys; sys.modules["confluent_kafka"] = None
from google.protobuf.duration_pb2 import Duration
from pillarbox import ProtobufCodec
assert ProtobufCodec().decode(ProtobufCodec().encode(Duration(seconds=3)), Duration).seconds == 3
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


def test_a_missing_required_field_is_rejected() -> None:
    with pytest.raises(DeserializationError, match="required fields total"):
        decode_payload(encode(declare()()), declare(label="REQUIRED"))


@pytest.mark.parametrize("value", [52.52, math.nan])
def test_add_accepts_any_float(value: float) -> None:
    cls = declare("FLOAT")
    assert decode_payload(encode(cls(total=value)), cls).total == pytest.approx(value, nan_ok=True)


def test_a_body_in_another_format_is_rejected_even_if_it_is_valid_protobuf() -> None:
    cls = declare()
    message = encode(cls(total=1))
    # A message without a content type gets that of JSON.
    for content_type in ("application/vnd.google.protobuf", "application/octet-stream", "application/json"):
        assert decode_payload(message._replace(content_type=content_type), cls).total == 1
    with pytest.raises(DeserializationError, match="application/msgpack"):
        decode_payload(message._replace(content_type="application/msgpack"), cls)
    with pytest.raises(DeserializationError):  # Kafka's tombstone
        decode_payload(message._replace(content_type="application/json", payload=b""), cls)


def test_a_custom_codec_decodes_only_its_own_format() -> None:
    class MessagePack:
        content_type = "application/msgpack"
        encode = staticmethod(msgspec.msgpack.encode)

        def decode(self, body: bytes, into: Any) -> Any:
            return msgspec.msgpack.decode(body, type=into)

    with pytest.raises(InvalidEventError, match="Pass an instance"):
        event_type("t", codec=MessagePack)
    cls = event_type("t", codec=MessagePack())(msgspec.defstruct("Payload", ["n"]))
    assert decode_payload(encode(cls(1)), cls) == cls(1)
    with pytest.raises(DeserializationError, match="image/png"):
        decode_payload(encode(cls(1))._replace(content_type="image/png"), cls)

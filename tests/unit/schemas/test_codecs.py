"""Codecs encode and decode payloads without a registry, and reject hostile input."""

import json
import sys
import zlib
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from pillarbox import AvroCodec, Consumer, Event, Outbox, Received, Topic, event_type, install, sqlite_engine, upcaster
from pillarbox.consumer.handling.decoding import decode_payload
from pillarbox.errors import (
    DeserializationError,
    InvalidConsumerError,
    InvalidEventError,
    MissingDependencyError,
    NewerSchemaVersionError,
    SerializationError,
)
from pillarbox.events.event import to_message
from pillarbox.events.message import Message
from pillarbox.schemas.stored import STORED_AVRO, STORED_PROTOBUF, OutboxPayload, pack_schema
from pillarbox.testing import OutboxRecorder
from tests.schemas import SCHEMA_V1, SCHEMA_V2, OrderCreated, OrderCreatedV2, OrderPaid, OrderShipped, record

NOW = datetime(2026, 1, 31, 12, 0, 0, 123_456, UTC)
HUGE = b"\xfe" + b"\xff" * 7 + b"\x7f"  # 2**62 - 1


def encode(payload: object, **options: Any) -> Message:
    """Return the message that `add` stores, as `OutboxRecorder` reads it."""
    message = to_message(Event(payload, **options), Topic("orders"), event_id=uuid4(), occurred_at=NOW)
    return message._replace(payload=OutboxPayload(message.payload))


def declare(schema: dict[str, Any], version: int = 1, /, **options: Any) -> Any:
    cls = msgspec.defstruct("Payload", [(field["name"], Any) for field in schema["fields"]])
    return event_type("order.created", version=version, codec=AvroCodec(schema, **options))(cls)


@pytest.mark.parametrize("registry", [False, True])
@pytest.mark.parametrize("base", [object, msgspec.Struct, pydantic.BaseModel])
def test_avro_keeps_logical_types_in_every_kind_of_class(base: Any, registry: bool) -> None:
    class Payload(base):
        id: UUID
        total: Decimal
        at: datetime
        image: bytes
        tags: dict[str, list[int | None]]

    schema = record(
        id={"type": "string", "logicalType": "uuid"},
        total={"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2},
        at={"type": "long", "logicalType": "timestamp-micros"},
        image="bytes",
        tags={"type": "map", "values": {"type": "array", "items": ["null", "int"]}},
    )
    cls = event_type("t", codec=AvroCodec(schema, registry=registry))(dataclass(Payload) if base is object else Payload)
    payload = cls(id=uuid4(), total=Decimal("19.90"), at=NOW, image=b"\0\xff", tags={"a": [1, None]})
    assert decode_payload(encode(payload), cls) == payload


def test_plain_protobuf_is_exactly_the_serialized_message() -> None:
    for payload in (OrderShipped(email="a@example.org"), OrderShipped()):
        message = encode(payload)
        assert (message.content_type, message.payload) == ("application/x-protobuf", payload.SerializeToString())
        assert decode_payload(message, OrderShipped) == payload


def test_plain_avro_reads_only_the_schemas_that_it_was_given() -> None:
    message = encode(declare(SCHEMA_V1)(7))
    assert (message.payload[:2], len(message.payload)) == (b"\xc3\x01", 11)
    assert decode_payload(message, declare(SCHEMA_V2, other_schemas=[SCHEMA_V1])).currency == "EUR"
    with pytest.raises(DeserializationError, match="other_schemas"):
        decode_payload(message, declare(SCHEMA_V2))


def test_a_class_with_a_codec_still_reads_json_events() -> None:
    assert decode_payload(encode({"cents": 7}, type="order.created"), OrderCreated) == OrderCreated(7)


def test_versions_are_checked_and_an_upcaster_is_never_silently_skipped() -> None:
    old, new = declare(SCHEMA_V1), declare(SCHEMA_V1, 2)
    with pytest.raises(NewerSchemaVersionError):
        decode_payload(encode(new(1)), old)
    upcaster(new, 1)(lambda payload: payload)
    with pytest.raises(DeserializationError, match="upcaster"):
        decode_payload(encode(old(1)), new)


def test_add_rejects_a_payload_that_does_not_fit_or_would_change() -> None:
    with pytest.raises(SerializationError, match="AvroCodec cannot encode"):
        encode(OrderCreated("many"))
    with pytest.raises(SerializationError, match="field 'id'"):
        encode(declare(record(id={"type": "array", "items": "long"}))((1, 2)))
    with pytest.raises(InvalidEventError, match="text/plain"):
        encode(OrderCreated(1), content_type="text/plain")


@pytest.mark.parametrize("schema", ["{", '"string"', record(a="nothing"), {"type": "record"}])
def test_an_invalid_avro_schema_is_reported_when_the_codec_is_created(schema: Any) -> None:
    with pytest.raises(InvalidEventError, match="Avro schema"):
        AvroCodec(schema)


def test_a_record_without_fields_cannot_use_the_registry_because_no_consumer_could_read_it() -> None:
    with pytest.raises(InvalidEventError, match="has no fields"):
        AvroCodec(record(), registry=True)
    cls = declare(record())
    assert decode_payload(encode(cls()), cls) == cls()


def test_a_missing_library_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "fastavro.schema", None)
    with pytest.raises(MissingDependencyError, match=r"pillarbox\[avro\]"):
        AvroCodec(SCHEMA_V1)


def test_a_custom_codec_decodes_only_its_own_content_type() -> None:
    class MessagePack:
        content_type = "application/msgpack"
        encode = staticmethod(msgspec.msgpack.encode)

        def decode(self, body: bytes, into: Any) -> Any:
            return msgspec.msgpack.decode(body, type=into)

    with pytest.raises(InvalidEventError, match="Pass an instance"):
        event_type("t", codec=MessagePack)
    cls = event_type("t", codec=MessagePack())(msgspec.defstruct("Payload", ["n"]))
    assert decode_payload(encode(cls(1)), cls) == cls(1)
    with pytest.raises(DeserializationError, match="reads application/msgpack"):
        decode_payload(encode(cls(1))._replace(content_type="image/png"), cls)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ({"type": "array", "items": "null"}, HUGE + b"\0"),
        ({"type": "array", "items": "double"}, HUGE + b"\0"),
        ({"type": "array", "items": "int"}, b"\x01" + HUGE + b"\x02\0"),
        ("string", HUGE),
        ("string", b"\x01"),
        ("long", b"\xff" * 1_000_000),
        (["null", "OrderCreated"], b"\x02" * 500_000 + b"\0"),
        ({"type": "bytes", "logicalType": "decimal", "precision": 5}, b"\x80\x89\x7a" + b"\x7f" * 1_000_000),
    ],
    ids=["nulls", "doubles", "block size", "length", "negative length", "integer", "recursion", "decimal"],
)
def test_hostile_avro_values_are_rejected_before_they_are_read(kind: Any, value: bytes) -> None:
    cls = declare(record(a=kind))
    message = encode(declare(SCHEMA_V1)(1))._replace(payload=cls.__pillarbox_codec__._header + value)
    with pytest.raises(DeserializationError, match=r"ValueError: its? "):
        decode_payload(message, cls)


@pytest.mark.parametrize("content_type", [STORED_AVRO, "application/avro", "application/octet-stream"])
def test_a_schema_in_a_message_from_a_broker_is_never_used(content_type: str) -> None:
    body = pack_schema(json.dumps(record(note="string", cents="long")).encode()) + b"\0\2"
    message = encode(OrderCreated(1))._replace(content_type=content_type, payload=body)
    with pytest.raises(DeserializationError, match=r"its own schema|no schema_registry"):
        decode_payload(message, OrderCreated)
    with pytest.raises(ValueError, match="neither a schema ID nor a fingerprint"):
        OrderCreated.__pillarbox_codec__.decode(body, OrderCreated)


def test_a_stored_protobuf_payload_from_a_broker_is_rejected() -> None:
    message = encode(OrderPaid(email="a"))
    assert message.content_type == STORED_PROTOBUF
    with pytest.raises(DeserializationError, match="its own schema"):
        decode_payload(message._replace(payload=bytes(message.payload)), OrderPaid)


def test_a_compressed_schema_cannot_expand_without_limit() -> None:
    compressed = zlib.compress(b" " * 5_000_000)
    message = encode(OrderCreated(1))._replace(payload=OutboxPayload(len(compressed).to_bytes(4, "big") + compressed))
    assert message.content_type == STORED_AVRO
    with pytest.raises(DeserializationError, match="too large"):
        decode_payload(message, OrderCreated)


@pytest.mark.parametrize("indexes", [b"\xff" * 1_000_000, HUGE], ids=["long integer", "large count"])
def test_hostile_protobuf_message_indexes_are_rejected(indexes: bytes) -> None:
    with pytest.raises(DeserializationError, match="ValueError: it "):
        decode_payload(encode(OrderShipped())._replace(payload=b"\0\0\0\0\1" + indexes), OrderShipped)


def test_the_recorder_decodes_and_delivers_events_without_a_registry() -> None:
    engine, recorder, received = sqlite_engine("sqlite://"), OutboxRecorder(), []
    install(engine)
    consumer = Consumer("billing", database=engine, broker="kafka://nowhere", sources=["orders"])

    @consumer.on_batch(OrderCreatedV2)
    def charge(events: list[Received[OrderCreatedV2]]) -> None:
        received.extend(event.payload for event in events)

    consumer.on(OrderPaid)(lambda event: received.append(event.payload))
    paid = OrderPaid(total={"cents": 7}, at={"seconds": 1})
    with recorder.listening(), engine.begin() as connection:
        Outbox().add_all(connection, [Event(OrderCreated(7)), Event(paid)], to="orders")
    assert recorder.one(OrderPaid).payload == paid
    plain = [{"cents": 7}, {"total": {"cents": "7"}, "at": "1970-01-01T00:00:01Z"}]
    assert [event.payload for event in recorder.committed()] == plain
    recorder.deliver_to(consumer)
    assert received == [OrderCreatedV2(7, "EUR"), paid]
    with pytest.raises(InvalidConsumerError, match="needs a schema registry"):
        consumer.run()
    engine.dispose()

"""A producer needs the registry only to resolve its schemas. A consumer's lookups are limited."""

import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from pillarbox import AvroCodec, Event, Outbox, SchemaRegistry, event_type, install, sqlite_engine, upcaster
from pillarbox.core.consumer.handlers.decoding import decode_payload
from pillarbox.errors import (
    DeserializationError,
    InvalidEventError,
    InvalidUrlError,
    MissingDependencyError,
    NewerSchemaVersionError,
    SchemaLookupError,
    SerializationError,
    UnresolvedSchemaError,
)
from pillarbox.events.schemas import lookups
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.outbox.encoding import encode
from tests.support.servers.schema_registry import (
    SCHEMA_V1,
    SCHEMA_V2,
    SmallRegistry,
    declare_avro,
    declare_protobuf,
    record,
    small_registry,
)

NOW = datetime(2026, 1, 31, 12, 0, 0, 123_456, UTC)
MOCK = SchemaRegistry("mock://")


class State(Enum):
    PAID = "PAID"


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[SmallRegistry]:
    monkeypatch.setattr(lookups, "WAIT_SECONDS", FOREVER)
    with small_registry() as server:
        yield server


def resolved(cls: Any) -> Any:
    MOCK.resolve_schemas(cls)
    return cls


def decode_id(cls: Any, schema_id: int) -> Any:
    message = encode(b"\0" + schema_id.to_bytes(4, "big") + b"\x0e", type="t", content_type="avro/binary")
    return decode_payload(message, cls)


def test_add_needs_resolved_schemas_and_never_contacts_the_registry(server: SmallRegistry) -> None:
    registry, engine = SchemaRegistry(server.url), sqlite_engine("sqlite://")
    install(engine)
    payloads = [declare_avro(registry)(7), declare_protobuf(registry, "OrderPaid")(total={"cents": 7})]
    for payload in payloads:
        call = rf"resolve_schemas\({type(payload).__name__}\)"
        with pytest.raises(UnresolvedSchemaError, match=call), engine.begin() as connection:
            Outbox().add(connection, Event(payload), "orders")
    assert server.requests == []
    registry.resolve_schemas(*map(type, payloads))
    server.requests.clear()
    with engine.begin() as connection:
        Outbox().add_all(connection, [Event(payload) for payload in payloads], "orders")
        stored = connection.exec_driver_sql("SELECT payload FROM pillarbox_event ORDER BY id").scalars().all()
    engine.dispose()
    assert server.requests == []
    assert stored == [b"\0\0\0\0\1\x0e", b"\0\0\0\0\3\2\2" + payloads[1].SerializeToString()]


def test_resolving_reports_the_registrys_error_and_rejects_other_classes(server: SmallRegistry) -> None:
    registry = SchemaRegistry(server.url.replace("//", "//app:s3cret@"))
    server.error = (500, 50001)
    with pytest.raises(SchemaLookupError, match=r"'shop\.OrderCreated'.*the registry's own message") as raised:
        registry.resolve_schemas(declare_avro(registry))
    assert "s3cret" not in str(raised.value)
    assert [authorization for _, authorization in server.requests] == ["Basic YXBwOnMzY3JldA=="]
    for cls in (State, declare_avro(MOCK)):
        with pytest.raises(InvalidEventError, match="no codec that uses this schema registry"):
            registry.resolve_schemas(cls)


@pytest.mark.parametrize(
    ("url", "config"),
    [
        ("app:s3cret@registry:8081", {}),
        ("http://app:s3cret@registry", {"ssl.ca.location": "/etc/ssl/certs"}),
        ("https://registry", {"timeout": None}),
        ("https://registry", {"timout": 1}),
    ],
)
def test_invalid_client_settings_are_rejected_without_showing_the_password(url: str, config: Any) -> None:
    with pytest.raises(InvalidUrlError) as raised:
        SchemaRegistry(url, config)
    assert "s3cret" not in str(raised.value)


def test_a_missing_package_is_reported_with_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "confluent_kafka.schema_registry.avro", None)
    with pytest.raises(MissingDependencyError, match=r"pillarbox\[schema-registry\]"):
        AvroCodec(SCHEMA_V1, MOCK)


@pytest.mark.parametrize("schema", ["{", '"long"', [SCHEMA_V1], record(total="Money")])
def test_an_invalid_avro_schema_is_reported_when_the_codec_is_created(schema: Any) -> None:
    with pytest.raises(InvalidEventError, match="Avro schema is invalid"):
        AvroCodec(schema, MOCK)


@pytest.mark.parametrize("base", [object, msgspec.Struct, pydantic.BaseModel])
def test_avro_keeps_logical_types_in_every_kind_of_class(base: Any) -> None:
    @dataclass
    class Line:
        count: int

    class Payload(base):
        id: UUID
        total: Decimal
        at: datetime
        image: bytes
        state: State
        lines: dict[str, list[Line | None]]

    schema = record(
        id={"type": "string", "logicalType": "uuid"},
        total={"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2},
        at={"type": "long", "logicalType": "timestamp-micros"},
        image="bytes",
        state={"type": "enum", "name": "State", "symbols": ["PAID"]},
        lines={"type": "map", "values": {"type": "array", "items": ["null", record("Line", count="int")]}},
    )
    cls = resolved(event_type("t", codec=AvroCodec(schema, MOCK))(dataclass(Payload) if base is object else Payload))
    lines = {"a": [Line(1), None]}
    payload = cls(id=uuid4(), total=Decimal("19.90"), at=NOW, image=b"\0\xff", state=State.PAID, lines=lines)
    assert decode_payload(encode(payload), cls) == payload


def test_a_pydantic_model_can_have_a_union_of_records() -> None:
    class Deposit(pydantic.BaseModel):
        cents: int

    class Closure(pydantic.BaseModel):
        reason: str

    schema = record(change=[record("Deposit", cents="long"), record("Closure", reason="string")])

    @resolved
    @event_type("t", codec=AvroCodec(schema, MOCK))
    class Changed(pydantic.BaseModel):
        change: Deposit | Closure

    assert decode_payload(encode(Changed(change=Closure(reason="moved"))), Changed).change == Closure(reason="moved")


def test_add_rejects_a_payload_that_does_not_fit_or_would_change() -> None:
    cls = resolved(declare_avro(MOCK))
    with pytest.raises(SerializationError, match="AvroCodec cannot encode"):
        encode(cls("many"))
    with pytest.raises(SerializationError, match="field 'at'"):
        encode(resolved(declare_avro(MOCK, record(at={"type": "long", "logicalType": "timestamp-millis"})))(NOW))
    with pytest.raises(InvalidEventError, match="text/plain"):
        encode(cls(1), content_type="text/plain")


def test_a_class_with_a_codec_still_reads_json_events() -> None:
    assert decode_payload(encode({"cents": 7}, type="order.created"), declare_avro(MOCK)).cents == 7


def test_versions_are_checked_and_an_upcaster_is_never_silently_skipped() -> None:
    old, new = resolved(declare_avro(MOCK)), resolved(declare_avro(MOCK, version=2))
    with pytest.raises(NewerSchemaVersionError):
        decode_payload(encode(new(1)), old)
    upcaster(new, 1)(lambda payload: payload)
    with pytest.raises(DeserializationError, match="upcaster"):
        decode_payload(encode(old(1)), new)


def test_the_handlers_schema_is_the_readers() -> None:
    message = encode(resolved(declare_avro(MOCK))(7))
    assert vars(decode_payload(message, declare_avro(MOCK, SCHEMA_V2))) == {"cents": 7, "currency": "EUR"}
    with pytest.raises(DeserializationError, match="SchemaResolutionError"):
        decode_payload(message, declare_avro(MOCK, record(cents="long", note="string")))


def test_text_that_becomes_a_decimal_does_not_reach_the_handler() -> None:
    message = encode(resolved(declare_avro(MOCK, record(total="string")))("12.50"))
    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2}
    cls = event_type("t", codec=AvroCodec(record(total=decimal), MOCK))(msgspec.defstruct("New", [("total", Decimal)]))
    with pytest.raises(DeserializationError, match="Expected `decimal`, got `bytes`"):
        decode_payload(message, cls)


def test_endless_protobuf_message_indexes_are_rejected() -> None:
    cls = resolved(declare_protobuf(MOCK, "OrderShipped"))
    with pytest.raises(DeserializationError, match="EOFError"):
        decode_payload(encode(cls())._replace(payload=b"\0\0\0\0\1" + b"\xff" * 1_000 + b"\0"), cls)


@pytest.mark.parametrize("error", [(403, 40301), (404, 40403), (500, 50001), (200, 0)])
def test_a_failed_lookup_is_remembered_briefly(
    server: SmallRegistry, monkeypatch: pytest.MonkeyPatch, error: tuple[int, int]
) -> None:
    producer, cls = SchemaRegistry(server.url), declare_avro(SchemaRegistry(server.url))
    producer.resolve_schemas(declare_avro(producer))
    server.error, server.requests[:] = error, []
    monkeypatch.setattr(lookups, "FAILURE_SECONDS", FOREVER / 2)
    for _ in range(50):
        with pytest.raises(SchemaLookupError, match=r"schema 1: .*(own message|no schema)"):
            decode_id(cls, 1)
    assert len(server.requests) == 1
    server.error, monotonic = None, time.monotonic
    monkeypatch.setattr(lookups, "time", type("Later", (), {"monotonic": lambda: monotonic() + FOREVER}))
    assert [decode_id(cls, 1).cents for _ in range(50)] == [7] * 50
    assert len(server.requests) == 2


def test_a_lookup_has_a_timeout(server: SmallRegistry) -> None:
    server.responding.clear()
    with pytest.raises(SchemaLookupError, match="Timeout"):
        decode_id(declare_avro(SchemaRegistry(server.url, {"timeout": 0.05})), 1)


def test_a_hanging_registry_gets_few_requests_and_is_waited_for_only_once(
    server: SmallRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    cls = declare_avro(SchemaRegistry(server.url, {"timeout": FOREVER}))
    server.responding.clear()
    monkeypatch.setattr(lookups, "FAILURE_SECONDS", FOREVER)
    for schema_id in range(1_000):
        monkeypatch.setattr(lookups, "WAIT_SECONDS", FOREVER if schema_id else 0.01)
        with pytest.raises(SchemaLookupError, match="not answered" if schema_id < lookups.MAX_RUNNING else "too many"):
            decode_id(cls, schema_id)
    wait_until(lambda: len(server.requests) == lookups.MAX_RUNNING)


def test_an_avro_subject_with_a_context_is_refused() -> None:
    with pytest.raises(InvalidEventError, match=r"(?s)names a schema context.*/contexts/\.prod\b"):
        AvroCodec(SCHEMA_V1, MOCK, subject=":.prod:shop.Refund")

    AvroCodec(SCHEMA_V1, MOCK, subject=":.:shop.Refund")  # the default context

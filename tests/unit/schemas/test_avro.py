"""Avro values keep their meaning, and unsupported schemas and classes are rejected at import time."""

import math
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Annotated, Any, Literal, NewType, Optional, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from pillarbox import AvroCodec, event_type
from pillarbox.consumer.handling.decoding import decode_payload
from pillarbox.errors import DeserializationError, InvalidEventError, SerializationError
from tests.schemas import record
from tests.unit.schemas.test_codecs import NOW, encode

CHANGE = [record("Deposit", cents="long"), record("Withdrawal", cents="long")]
COLOR = {"type": "enum", "name": "Color", "symbols": ["RED", "BLUE"]}
Deposit, Withdrawal, Refund = (make_dataclass(name, [("cents", int)]) for name in ("Deposit", "Withdrawal", "Refund"))
Color = StrEnum("Color", {"RED": "RED", "BLUE": "BLUE"})


def logical(name: str, kind: str = "long") -> dict[str, Any]:
    return {"type": kind, "logicalType": name}


def money(scale: int = 2) -> dict[str, Any]:
    return {**logical("decimal", "bytes"), "precision": 12, "scale": scale}


def make_class(base: str, name: str, **annotations: Any) -> Any:
    if base == "pydantic":
        return pydantic.create_model(name, **{key: (annotation, ...) for key, annotation in annotations.items()})
    if base == "attrs":
        return attrs.define(type(name, (), {"__annotations__": annotations}))
    return (msgspec.defstruct if base == "msgspec" else make_dataclass)(name, list(annotations.items()))


def declare(kind: Any, annotation: Any, base: str = "dataclass", **options: Any) -> Any:
    """Declare an event type with one field, `value`."""
    codec = AvroCodec(record(value=kind), **options)
    return event_type("order.created", codec=codec)(make_class(base, "Payload", value=annotation))


@pytest.mark.parametrize("base", ["dataclass", "msgspec", "pydantic", "attrs"])
def test_records_with_the_same_fields_keep_their_branch(base: str) -> None:
    deposit, withdrawal = (make_class(base, name, cents=int) for name in ("Deposit", "Withdrawal"))
    cls = declare(CHANGE, withdrawal | deposit, base)
    for change, body in [(deposit(cents=50), b"\0\x64"), (withdrawal(cents=50), b"\2\x64")]:
        message = encode(cls(value=change))
        assert message.payload[10:] == body
        assert type(decode_payload(message, cls).value) is type(change)


def test_a_record_is_not_read_as_one_with_the_same_name_in_another_namespace() -> None:
    paid_in, paid_out = (record(f"{namespace}.Booked", cents="long") for namespace in ("deposits", "withdrawals"))
    cls = declare([paid_in], Deposit, other_schemas=[written := record(value=[paid_in, paid_out])])
    header = AvroCodec(written)._header
    assert cls.__pillarbox_codec__.decode(header + b"\0\2", cls) == cls(Deposit(1))
    with pytest.raises(ValueError, match=r"withdrawals\.Booked cannot be read"):
        cls.__pillarbox_codec__.decode(header + b"\2\2", cls)


@pytest.mark.parametrize("base", ["dataclass", "pydantic"])
@pytest.mark.parametrize(
    ("kind", "annotation", "sent", "received"),
    [
        ("float", float, 52.52, 52.52),
        ("float", float, 1 / 3, 0.33333334),
        ("double", float, 1, 1.0),
        ("double", float, math.nan, math.nan),
        (["float", "double"], float, 1 / 3, 1 / 3),
        (["int", "long"], int, 2**40, 2**40),
        (["long", "boolean"], int | bool, True, True),
        (["string", COLOR], str | Color, Color.RED, Color.RED),
        ([COLOR, "string"], str | Color, "RED", "RED"),
        (COLOR, Literal["RED"], "RED", "RED"),
        (logical("timestamp-millis"), datetime, NOW, NOW.replace(microsecond=123_000)),
        (logical("time-millis", "int"), time, time(1, 2, 3, 4_999), time(1, 2, 3, 4_000)),
        (money(), Decimal, Decimal("1.5"), Decimal("1.50")),
        (["null", "string"], UUID | None, UUID(int=1), UUID(int=1)),
        ("string", NewType("Sku", str), "a", "a"),
        ({"type": "array", "items": "long"}, tuple[int, ...], (1, 2), (1, 2)),
        ({"type": "array", "items": COLOR}, set[Color], {Color.RED}, {Color.RED}),
        ({"type": "map", "values": "long"}, dict[Color, int], {Color.RED: 1}, {Color.RED: 1}),
        (CHANGE[0], dict[str, int], {"cents": 1}, {"cents": 1}),
        (["null", CHANGE[0]], Any, {"cents": 1}, {"cents": 1}),
    ],
)
def test_add_accepts_ordinary_values(base: str, kind: Any, annotation: Any, sent: Any, received: Any) -> None:
    cls = declare(kind, annotation, base)
    assert repr(decode_payload(encode(cls(value=sent)), cls).value) == repr(received)


@pytest.mark.parametrize(
    ("kind", "annotation", "value"),
    [
        (money(), Decimal, Decimal("1.005")),
        (money(), Decimal, Decimal("1E10")),
        (money(), Decimal, Decimal("1E-999999999")),
        (money(), Decimal, Decimal("NaN")),
        ("int", int, 2**31),
        ("float", float, 1e39),
        (logical("timestamp-micros"), datetime, NOW.replace(tzinfo=None)),
        (logical("local-timestamp-micros"), datetime, NOW),
        (logical("date", "int"), date, NOW),
        (["null", CHANGE[0]], Deposit | None, Withdrawal(1)),
    ],
)
def test_add_rejects_a_value_that_its_type_cannot_store(kind: Any, annotation: Any, value: Any) -> None:
    with pytest.raises(SerializationError, match=r"Payload\.value: "):
        encode(declare(kind, annotation)(value))


@pytest.mark.parametrize(
    ("kind", "default", "annotation", "expected"),
    [
        (money(), "2", Decimal, Decimal("0.50")),
        (money(), "\xff", Decimal, Decimal("-0.01")),
        (logical("timestamp-millis"), 1_000, datetime, datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)),
        ("bytes", "\xffa", bytes, b"\xffa"),
        (CHANGE, {"cents": 1}, Deposit | Withdrawal, Deposit(1)),
        ({"type": "array", "items": logical("date", "int")}, [1], list[date], [date(1970, 1, 2)]),
    ],
)
def test_a_new_field_gets_its_default(kind: Any, default: Any, annotation: Any, expected: Any) -> None:
    schema = {**record(), "fields": [{"name": "value", "type": kind, "default": default}]}
    codec, cls = AvroCodec(schema, other_schemas=[record()]), make_class("dataclass", "Payload", value=annotation)
    empty = make_dataclass("Empty", [])()
    assert codec.decode(AvroCodec(record()).encode(empty), cls).value == expected
    assert codec.decode(codec.encode(empty), cls).value == expected  # A class may leave out a field with a default.


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        (money(2), money(4), Decimal("1250.00")),
        (logical("timestamp-millis"), logical("timestamp-micros"), NOW.replace(microsecond=0)),
    ],
)
def test_a_new_scale_or_unit_never_changes_a_value(old: Any, new: Any, value: Any) -> None:
    reader = declare(new, type(value))
    assert decode_payload(encode(declare(old, type(value), registry=True)(value)), reader).value == value
    message = encode(declare(old, type(value))(value))  # The two schemas have the same fingerprint.
    with pytest.raises(DeserializationError, match="another logical type or decimal scale"):
        decode_payload(message, reader)
    with pytest.raises(InvalidEventError, match="same fingerprint"):
        declare(new, type(value), other_schemas=[record(value=old)])
    renamed = {**record(), "fields": [{"name": "exact", "type": new, "aliases": ["value"]}]}
    cls = make_class("dataclass", "Payload", exact=type(value))
    event_type("order.created", codec=AvroCodec(renamed, other_schemas=[record(value=old)]))(cls)
    assert decode_payload(message, cls).exact == value


@pytest.mark.parametrize(
    ("old", "value"),
    [(logical("date", "int"), NOW.date()), (logical("timestamp-nanos"), 10**9), (logical("time-micros"), time(1))],
)
def test_a_value_with_another_meaning_is_not_read_as_a_timestamp(old: Any, value: Any) -> None:
    message = encode(declare(old, type(value), registry=True)(value))
    with pytest.raises(DeserializationError, match="cannot be read as"):
        decode_payload(message, declare(logical("timestamp-millis"), datetime))


@pytest.mark.parametrize(
    ("schema", "other", "problem"),
    [
        (CHANGE, [], "does not describe a record"),
        (record(value=["long", logical("timestamp-millis")]), [], "same type twice"),
        (record(value=logical("decimal", "bytes")), [], "precision"),
        (record(value={"type": "fixed", "name": "Id", "size": 4, "logicalType": "uuid"}), [], "size 16"),
        ({**record(), "fields": [{"name": "a", "type": COLOR, "default": "PINK"}]}, [], "default of the field 'a'"),
        (record(a="long", b="long"), [record(a="long")], "'b' .* has no default"),
        (record(a="int"), [record(a="long")], "long cannot be read as int"),
        (record(a="long"), [record("Other", a="long")], "Other cannot be read"),
        (record(a="null"), [], "no fields with data"),
    ],
)
def test_an_unsupported_schema_is_rejected_when_the_codec_is_created(schema: Any, other: Any, problem: str) -> None:
    with pytest.raises(InvalidEventError, match=problem):
        AvroCodec(schema, other_schemas=other, registry=True)


@pytest.mark.parametrize(
    ("kind", "annotation", "problem"),
    [
        (CHANGE, Deposit | Refund, "can be Refund"),
        (CHANGE, Any, "needs a class for shop.Deposit"),
        (CHANGE, TypedDict("Deposit", {"cents": int}), "needs a class for shop.Deposit"),
        ([record("a.Deposit", cents="long"), record("b.Deposit", cents="long")], Deposit, "name of several types"),
        ("string", str | None, "can be None"),
        ("double", Decimal, "can be Decimal"),
        (logical("timestamp-nanos"), datetime, "can be datetime"),
        (COLOR, Enum("Color", {"PINK": "PINK"}), "'PINK', which is not a symbol"),
        ({"type": "map", "values": "long"}, dict[int, int], "can be int"),
        (record("Deposit", cents="long", note="string"), Deposit, "Deposit.note is missing"),
        (record("Deposit"), Deposit, "Deposit.cents is not a field"),
        ("string", "Undefined", "'Undefined' is not defined"),
    ],
)
def test_a_class_that_does_not_match_is_rejected_when_it_is_declared(kind: Any, annotation: Any, problem: str) -> None:
    with pytest.raises(InvalidEventError, match=problem):
        declare(kind, annotation)


def test_recursive_classes_are_supported() -> None:
    @event_type("order.created", codec=AvroCodec(record("Node", next=["null", "Node"], depth="long")))
    @dataclass
    class Node:
        next: Optional["Node"]
        depth: int = field(init=False)

        def __post_init__(self) -> None:
            self.depth = self.next.depth + 1 if self.next else 0

    message = encode(Node(Node(None)))
    assert decode_payload(message, Node) == Node(Node(None))
    assert decode_payload(message._replace(payload=message.payload[:-1] + b"\x0e"), Node).depth == 7


def test_msgspec_names_tags_and_constraints_apply() -> None:
    class Total(TypedDict):
        cents: int

    @event_type("t", codec=AvroCodec(record(type="string", lineCount="long", total=CHANGE[0])))
    class Order(msgspec.Struct, rename="camel", tag=True):
        line_count: Annotated[int, msgspec.Meta(gt=0)]
        total: Total

    message = encode(Order(1, {"cents": 2}))
    assert message.payload[10:] == b"\x0aOrder\2\4"
    with pytest.raises(DeserializationError, match=r"Order\.type"):
        decode_payload(message._replace(payload=message.payload.replace(b"Order", b"Offer")), Order)
    with pytest.raises(SerializationError, match=">= 1"):
        encode(Order(0, {"cents": 2}))


def test_pydantic_aliases_serializers_and_types_apply() -> None:
    schema = record(homePage="string", token="string", at=logical("timestamp-micros"), id="string", size="long")

    @event_type("t", codec=AvroCodec(schema))
    class Shop(pydantic.BaseModel, strict=True):
        home_page: pydantic.AnyUrl = pydantic.Field(alias="homePage")
        token: pydantic.SecretStr
        at: pydantic.AwareDatetime
        id: UUID

        @pydantic.field_serializer("token")
        def reveal(self, token: pydantic.SecretStr) -> str:
            return token.get_secret_value()

        @pydantic.computed_field
        def size(self) -> int:
            return 1

    shop = Shop(homePage="https://example.org/", token=pydantic.SecretStr("s"), at=NOW, id=UUID(int=1))
    assert decode_payload(encode(shop), Shop) == shop

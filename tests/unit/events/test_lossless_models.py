"""The shortcuts for Pydantic models give the same body and the same refusals as decoding and comparing each value."""

import json
import math
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntFlag
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, create_model

from pillarbox.errors import SerializationError
from pillarbox.events.codec import JSON, encode_payload
from pillarbox.events.lossless_models import encode_if_lossless

pytestmark = pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")

NOW = datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC)


class Currency(Enum):
    EUR = "eur"


class Access(IntFlag):
    READ = 1
    WRITE = 2


class Line(BaseModel):
    sku: str = Field("a", alias="SKU", max_length=3)
    note: str | None = None


class GiftLine(Line):
    greeting: str = "hello"


class Tree(BaseModel):
    children: list["Tree"] = []


USUAL: dict[Any, Any] = {
    bool: True,
    str: 'ä"\\\n\x00\x7f\u2028😀',
    int: -(2**70),
    float: 0.1,
    Decimal: Decimal("1.10"),
    UUID: UUID(int=1),
    date: NOW.date(),
    datetime: NOW,
    Currency: Currency.EUR,
    Access: Access.READ,
    Literal["a", "b"]: "a",
    int | None: None,
    Annotated[int, Field(gt=0, le=5)]: 5,
    Annotated[list[int], Field(min_length=1)]: [1],
    dict[str, Line]: {"a": Line()},
    list[Line]: [Line(SKU="b"), Line(note="c")] * 5,
}
UNUSUAL = [
    *(0, 6, 10**5000, -0.0, 1e-7, 1e16, math.nan, math.inf, Decimal("NaN"), Decimal("1E+3"), "\ud800", [], {1: Line()}),
    *(NOW.replace(tzinfo=None), NOW.replace(tzinfo=timezone(timedelta(seconds=90))), Access.READ | Access.WRITE),
    *([Line()] * 9 + [last] for last in (GiftLine(), Line.model_construct(SKU="long"), {"SKU": "a"}, None)),
]


def encode(payload: object) -> bytes:
    return encode_payload(payload, JSON, event_type="order.created")


def to_json(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


@pytest.mark.parametrize("annotation", USUAL, ids=str)
def test_only_a_value_that_arrives_unchanged_skips_the_decoding(annotation: Any) -> None:
    cls: Any = create_model("Payload", amount=(annotation, ...), first=(Line, Line()))
    assert encode_if_lossless(cls(amount=USUAL[annotation]))

    for value in [*USUAL.values(), *UNUSUAL]:
        payload = cls.model_construct(amount=value)
        body = encode_if_lossless(payload)
        if body is not None:
            assert body == to_json(payload.model_dump(mode="json", by_alias=True))
            assert cls.model_validate_json(body).amount == value


class Lowering(BaseModel):
    model_config = ConfigDict(str_to_lower=True)
    amount: str


class Doubling(BaseModel):
    amount: Annotated[int, AfterValidator(lambda amount: 2 * amount)]


class OwnDump(Line):
    def model_dump(self, **_: Any) -> Any:
        return {}


class OwnInit(BaseModel):
    amount: int

    def __init__(self, amount: int) -> None:
        super().__init__(amount=2 * amount)


@pytest.mark.parametrize(
    "payload", [Lowering.model_construct(amount="A"), Doubling(amount=1), OwnDump(note="a"), OwnInit(1)], ids=repr
)
def test_a_class_that_converts_values_is_still_refused(payload: BaseModel) -> None:
    with pytest.raises(SerializationError, match="would change"):
        encode(payload)


def test_a_recursive_model_is_accepted() -> None:
    assert encode(Tree(children=[Tree()])) == b'{"children":[{"children":[]}]}'


@pytest.mark.parametrize("last", [GiftLine(), Line.model_construct(note=b"bytes")], ids=repr)
@pytest.mark.parametrize("wrap", [lambda line: line, lambda line: [line]], ids=["model", "list"])
def test_one_changed_item_of_a_long_list_is_refused(last: Line, wrap: Any) -> None:
    cls = create_model("Payload", lines=(list[Line] | list[list[Line]], ...))
    lines = [wrap(Line())] * 20
    encode(cls.model_construct(lines=lines))

    with pytest.raises(SerializationError, match=r"lines\.20"):
        encode(cls.model_construct(lines=[*lines, wrap(last)]))


def test_models_inside_a_dict_keep_their_places() -> None:
    lines = [Line(note=str(number)) for number in range(3)]
    payload = {"first": lines[0], "other": Tree(), "rest": [lines[1], 1e16, {"last": lines[2]}, lines[0]]}

    expected = json.loads(json.dumps(payload, default=lambda model: model.model_dump(by_alias=True)))
    assert encode(payload) == to_json(expected)

    with pytest.raises(SerializationError, match="two keys"):
        encode({1: lines[0], "1": lines[1]})

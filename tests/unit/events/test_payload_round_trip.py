"""A payload that ``add`` accepts reaches a handler of the same class as an equal value. Any other one is refused."""

import dataclasses
import math
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from functools import cache
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
import sqlmodel
from django.utils.functional import lazystr
from django.utils.safestring import mark_safe
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from packaging.version import Version
from pydantic import BaseModel, ConfigDict, Field, SecretStr
from sqlalchemy.orm import registry

from pillarbox import Event, Topic
from pillarbox.core.consumer.handlers.decoding import decode_payload
from pillarbox.errors import InvalidEventError, SerializationError
from pillarbox.events.event import to_message

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def deliver(payload: object, into: Any = None, **options: Any) -> Any:
    """Encode a payload as every ``add`` does, and decode it as a consumer does."""
    event = Event(payload, type="order.created", **options)
    message = to_message(event, Topic("orders"), event_id=UUID(int=1), occurred_at=NOW)
    return decode_payload(message, into or type(payload))


def make_dataclass(annotation: Any) -> Any:
    return dataclasses.make_dataclass("Payload", [("amount", annotation)])


def make_struct(annotation: Any) -> Any:
    return msgspec.defstruct("Payload", [("amount", annotation)])


def make_model(annotation: Any, field: Any = ...) -> Any:
    return pydantic.create_model("Payload", amount=(annotation, field))


def make_table(annotation: Any) -> Any:
    class Base(sqlmodel.SQLModel, registry=registry()):
        pass

    class Payload(Base, table=True):
        id: int = sqlmodel.Field(1, primary_key=True)
        amount: annotation = sqlmodel.Field(sa_type=sqlmodel.JSON)

    return Payload


class Currency(Enum):
    EUR = "EUR"


TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=5)
VALUES = {
    int: st.integers(),
    bool: st.booleans(),
    str: TEXT,
    float: st.floats(allow_nan=False, allow_infinity=False),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False),
    UUID: st.uuids(),
    datetime: st.datetimes(timezones=st.none() | st.just(UTC)),
    Currency: st.just(Currency.EUR),
    int | None: st.none() | st.integers(),
    list[Decimal]: st.lists(st.decimals(0, 9, places=2), max_size=2),
    tuple[int, ...]: st.lists(st.integers(), max_size=2).map(tuple),
    set[str]: st.sets(TEXT, max_size=2),
    dict[int, str]: st.dictionaries(st.integers(0, 9), TEXT, max_size=2),
}
ANY_VALUE = st.one_of(*VALUES.values(), st.sampled_from([math.inf, math.nan, b"\xff", "5", SecretStr("hush")]))
LOOSE_TYPES = [Any, float | None, str | Decimal, dict[str, Any], list[Any]]
every_library = pytest.mark.parametrize("make", [*map(cache, (make_dataclass, make_struct, make_model, make_table))])
examples = settings(max_examples=150, deadline=None, suppress_health_check=[HealthCheck.too_slow])


@every_library
@examples
@given(data=st.data(), annotation=st.sampled_from(list(VALUES)))
def test_a_value_of_the_annotated_type_arrives_equal(make: Any, data: st.DataObject, annotation: Any) -> None:
    value = data.draw(VALUES[annotation])
    assert deliver(make(annotation)(amount=value)).amount == value


@every_library
@examples
@given(
    annotation=st.sampled_from([*VALUES, *LOOSE_TYPES]),
    value=ANY_VALUE | st.lists(ANY_VALUE, max_size=2) | st.dictionaries(TEXT, ANY_VALUE, max_size=2),
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_any_value_arrives_equal_or_is_refused_by_field_name(make: Any, annotation: Any, value: Any) -> None:
    cls = make(annotation)
    payload = cls.model_construct(amount=value) if make.__name__ == "make_model" else cls(amount=value)
    try:
        outcome = deliver(payload)
    except SerializationError as error:
        outcome = error
    assert "amount" in outcome.message if isinstance(outcome, SerializationError) else outcome.amount == value


class Computed(BaseModel):
    model_config = ConfigDict(extra="forbid")

    @pydantic.computed_field
    def amount(self) -> int:
        return 1


class Private(BaseModel):
    _amount: int = 0

    def with_amount(self) -> "Private":
        self._amount = 500
        return self


@dataclasses.dataclass
class ToCents:
    amount: int = dataclasses.field(compare=False)

    def __post_init__(self) -> None:
        self.amount *= 100


@dataclasses.dataclass
class Card:
    number: int


@dataclasses.dataclass
class GiftCard(Card):
    greeting: str


class Pair(NamedTuple):
    amount: Any


ONE_WAY = make_model(int, Field(0, serialization_alias="amountCents"))
SECRET = make_model(SecretStr)(amount="hush")
REFUSED = {
    "serialization alias": ONE_WAY(amount=500),
    "validation alias": make_model(int, Field(0, validation_alias="cents"))(cents=500),
    "excluded field": make_model(int, Field(0, exclude=True))(amount=500),
    "private attribute": Private().with_amount(),
    "forbidden computed field": Computed(),
    "Json field": make_model(pydantic.Json[dict])(amount='{"a": 1}'),
    "infinity": make_model(float | None)(amount=math.inf),
    "secret": SECRET,
    "secret in a model in a dict": {"user": [SECRET]},
    "secret in a dict": {"amount": SecretStr("hush")},
    "NaN in a dict": {"lines": [{"amount": math.nan}]},
    "conversion that runs twice": ToCents(5),
    "subclass": make_dataclass(Card)(GiftCard(1, "hush")),
    "union without tags": make_dataclass(Card | ToCents)(Card(1)),
    "named tuple": Pair(Decimal(1)),
    "model deep inside": make_struct(dict[str, list[ONE_WAY]])({"a": [ONE_WAY(), ONE_WAY(amount=500)]}),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_payload_that_would_change_is_refused_by_field_name(case: str) -> None:
    with pytest.raises(SerializationError, match=r"PB-011.*'order\.created'.*amount") as refusal:
        deliver(REFUSED[case])
    assert "hush" not in str(refusal.value)


def test_a_secret_is_sent_if_the_model_serializes_its_value() -> None:
    class Reset(BaseModel):
        token: SecretStr

        @pydantic.field_serializer("token", when_used="json")
        def reveal(self, token: SecretStr) -> str:
            return token.get_secret_value()

    assert deliver(Reset(token="hush")).token.get_secret_value() == "hush"
    assert deliver({"reset": Reset(token="hush")}) == {"reset": {"token": "hush"}}


def test_a_plain_dict_keeps_its_json_conversions() -> None:
    payload = {"total": Decimal("1.10"), "pair": (1, 2), 7: NOW, "model": ONE_WAY(amount=500)}
    expected = {"total": "1.10", "pair": [1, 2], "7": "2026-01-02T03:04:05Z", "model": {"amountCents": 500}}
    assert deliver(payload) == expected


@pytest.mark.parametrize("text", [mark_safe("<b>"), lazystr("<b>"), lazystr(mark_safe("<b>"))], ids=range(3))
def test_safe_and_lazy_strings_of_django_arrive_as_text(text: Any) -> None:
    for make in (make_dataclass, make_struct):
        assert deliver(make(str)(amount=text)).amount == "<b>"
    assert deliver({"lines": [text]}) == {"lines": ["<b>"]}


def test_a_strict_model_inside_a_dataclass_arrives() -> None:
    class Strict(BaseModel, strict=True):
        at: datetime

    payload = make_dataclass(Strict)(Strict(at=NOW))
    assert deliver(payload) == payload


def test_a_class_without_its_own_equality_is_compared_by_fields() -> None:
    assert deliver(dataclasses.make_dataclass("Payload", [("amount", int)], eq=False)(5)).amount == 5


@pytest.mark.parametrize("fold", [0, 1])
def test_a_time_in_the_repeated_hour_of_a_clock_change_is_accepted(fold: int) -> None:
    """Python's ``==`` is always false for such a time and one in another zone."""
    moment = datetime(2026, 10, 25, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Berlin"))
    assert deliver(make_dataclass(datetime)(moment)).amount.timestamp() == moment.timestamp()


def test_a_class_with_a_content_type_that_consumers_do_not_decode_is_refused() -> None:
    assert deliver(Card(1), content_type="application/vnd.shop+json") == Card(1)
    with pytest.raises(InvalidEventError, match="application/avro"):
        deliver(Card(1), content_type="application/avro")


NEEDS_DECIMAL_KEYS = pytest.mark.skipif(
    Version(msgspec.__version__) < Version("0.23"), reason="older versions of msgspec reject every Decimal key"
)


@pytest.mark.parametrize(
    "keys",
    [
        (17, "17"),
        (UUID(int=1), str(UUID(int=1))),
        (Currency.EUR, "EUR"),
        pytest.param((Decimal("1.5"), "1.5"), marks=NEEDS_DECIMAL_KEYS),
    ],
)
@pytest.mark.parametrize("wrap", [dict, lambda value: [value], lambda value: make_model(dict)(amount=value)])
def test_keys_that_become_the_same_string_are_rejected_in_a_dict_payload(keys: tuple[Any, ...], wrap: Any) -> None:
    with pytest.raises(SerializationError, match="two keys in field 'quantities"):
        deliver({"quantities": wrap(dict.fromkeys(keys, 2))})
    assert deliver({"quantities": {keys[0]: 2, "other": 5}}) == {"quantities": {keys[-1]: 2, "other": 5}}


class Moment(datetime):
    """Like the classes of freezegun and pendulum."""


class Day(date):
    pass


@pytest.mark.parametrize(
    "text",
    ["2026-01-02T03:04:05", "2026-01-02T03:04:05.000600Z", "2026-01-02T03:04+02:00", "2026-01-02T03:04+00:19:32"],
)
def test_a_subclass_of_datetime_or_date_is_sent_like_the_plain_value(text: str) -> None:
    moment = Moment.fromisoformat(text)
    plain = {"at": datetime.fromisoformat(text), "day": date(2026, 1, 2)}

    assert deliver({"at": moment, "day": Day(2026, 1, 2)}, bytes) == deliver(plain, bytes)
    for annotation in (datetime, Moment):
        payload = dataclasses.make_dataclass("Payload", [("at", annotation)])(moment)
        assert deliver(payload) == payload

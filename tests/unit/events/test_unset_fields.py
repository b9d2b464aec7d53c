"""The fields that a Pydantic model had not set are also unset in the handler, and the body still has all fields."""

import base64
import dataclasses
import json
import random
import zlib
from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, RootModel

from pillarbox import Event, Received, Topic, event_type, upcaster
from pillarbox.core.consumer.handlers.decoding import make_received
from pillarbox.errors import DeserializationError, InvalidEventError
from pillarbox.events.cloudevents import to_binary
from pillarbox.events.event import to_message
from pillarbox.events.message import UNSET_FIELDS, Message, from_wire, to_headers
from pillarbox.events.unset_fields import restore_unset


class Changes(BaseModel):
    name: str | None = None
    email: str | None = None
    age: int | None = None


class Batch(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    first: Changes = Changes()
    items: list[Changes | int] = []
    by_email: dict[str, Changes] = {}
    größe: int = Field(0, alias="Größe")


@dataclasses.dataclass
class Updated:
    changes: Changes


def send(payload: object, **options: Any) -> Message:
    event = Event(payload, **{"type": "customer.updated", **options})
    return to_message(event, Topic("customers"), event_id=uuid4(), occurred_at=datetime.now(UTC))


def receive(message: Message, into: Any) -> Received[Any]:
    arrived = from_wire(to_headers(message), message.payload, source="customers", key=None)
    return make_received(arrived, into, redelivered=False)


def set_fields(model: BaseModel) -> Any:
    return model.model_dump(exclude_unset=True)


def create_unlike_items(count: int) -> list[Any]:
    choose = random.Random(1).sample
    return [Changes(**dict.fromkeys(choose(["name", "email", "age"], 2)[: 1 + n % 2])) for n in range(count)]


@pytest.mark.parametrize(
    "payload",
    [
        Changes(),
        Changes(name="new", email=None),
        Batch(first=Changes(age=None), Größe=0),
        Batch(items=[Changes(name="a"), 7, Changes(name="b"), Changes(age=1, name=None, email=None), Changes()]),
        Batch(by_email={"a@example.com": Changes(name="a"), "": Changes(email=None)}),
        Batch(items=[Changes(age=1)] * 15_000),
        RootModel[list[Batch]]([Batch(first=each) for each in [Changes(age=1)] * 5 + [Changes(name="a")] * 5]),
        RootModel[list[Batch]]([Batch(items=[each]) for each in [Changes(age=1)] * 5 + [Changes(name="a")] * 5]),
        Batch(items=create_unlike_items(5_000)),
        RootModel[list[Changes]]([Changes(name="a"), Changes()]),
    ],
    ids=lambda payload: type(payload).__name__,
)
def test_a_handler_gets_the_same_unset_fields_and_the_body_has_all_fields(payload: BaseModel) -> None:
    message = send(payload, headers={"tenant": "a"})
    event = receive(message, type(payload))

    assert set_fields(event.payload) == set_fields(payload)
    assert event.payload.model_dump() == payload.model_dump()
    assert event.headers == {"tenant": "a"}
    assert json.loads(message.payload) == payload.model_dump(mode="json", by_alias=True)
    assert "example.com" not in str(message.headers)


@pytest.mark.parametrize("wrap", [Updated, dict])
def test_a_model_inside_another_payload_keeps_its_unset_fields(wrap: Any) -> None:
    message = send(wrap(changes=Changes(name="new")))

    assert set_fields(receive(message, Updated).payload.changes) == {"name": "new"}
    assert receive(message, Any).payload == {"changes": {"name": "new", "email": None, "age": None}}


def test_a_payload_without_unset_fields_has_no_header() -> None:
    assert send(Updated(Changes(name=None, email=None, age=None))).headers is None


def test_another_services_class_is_matched_by_the_names_in_json() -> None:
    class Theirs(BaseModel):
        mail: str | None = Field(None, alias="email")
        name: str | None = None

    assert set_fields(receive(send(Changes(name="new")), Theirs).payload) == {"name": "new"}


def test_a_cloudevent_keeps_its_unset_fields() -> None:
    message = send(Changes(name="new"))
    arrived = from_wire(to_binary(to_headers(message), "/shop"), message.payload, source="customers", key=None)

    assert set_fields(make_received(arrived, Changes, redelivered=False).payload) == {"name": "new"}


def test_a_header_that_was_copied_to_another_event_is_ignored() -> None:
    copied_headers = json.loads(send(Changes()).headers or "")
    complete = Changes(name="new", email=None, age=1)

    assert set_fields(receive(send(complete, headers=copied_headers), Changes).payload) == set_fields(complete)


def test_a_field_that_an_upcaster_fills_is_set() -> None:
    @event_type("customer.updated", version=2)
    class Newer(Changes):
        pass

    @upcaster(Newer, version=1)
    def add_age(payload: dict[str, Any]) -> dict[str, Any]:
        return payload | {"age": 18}

    assert set_fields(receive(send(Changes(name="new")), Newer).payload) == {"name": "new", "age": 18}


@pytest.mark.parametrize("outline", ["", "{", "AAAA", "[1]", "[[1]]", '{"":1}', "[" * 5_000])
def test_an_invalid_header_is_a_deserialization_error(outline: str) -> None:
    message = send(Changes())
    headers = json.dumps({UNSET_FIELDS: f"{zlib.crc32(message.payload)} {outline}"})

    with pytest.raises(DeserializationError, match=UNSET_FIELDS):
        receive(message._replace(headers=headers), Changes)


def with_outline(message: Message, outline: bytes) -> Message:
    header = f"{zlib.crc32(message.payload)} {base64.b64encode(zlib.compress(outline)).decode()}"
    return message._replace(headers=json.dumps({UNSET_FIELDS: header}))


def test_an_outline_that_is_out_of_proportion_to_its_payload_is_refused() -> None:
    message = with_outline(send(Changes()), b'{"":[' + b"0," * 500_000 + b"0]}")

    with pytest.raises(DeserializationError, match=UNSET_FIELDS):
        receive(message, Changes)


def test_a_long_outline_of_a_long_payload_is_restored() -> None:
    items = [Changes(name="a"), Changes(age=1)] * 10_000
    received = receive(send(Batch(items=items)), Batch).payload

    assert [item.model_fields_set for item in received.items] == [{"name"}, {"age"}] * 10_000


def test_the_unset_names_are_not_searched_again_for_each_item() -> None:
    comparisons = []

    class Name(str):
        __slots__ = ()
        __hash__ = str.__hash__

        def __eq__(self, other: object) -> bool:
            comparisons.append(other)
            return super().__eq__(other)

    class Item(BaseModel):
        name: str = Field("", validation_alias=Name("title"))

    items = [Item() for _ in range(100)]
    outline = json.dumps([[100, {"": list(map(str, range(1_000)))}]])
    restore_unset(items, b"", f"0 {outline}", was_upcast=False)

    assert len(comparisons) < 1_000


def test_too_many_unlike_models_are_refused_with_a_remedy() -> None:
    with pytest.raises(InvalidEventError, match=r"(?s)unset fields.*model_dump"):
        send(Batch(items=create_unlike_items(24_000)))

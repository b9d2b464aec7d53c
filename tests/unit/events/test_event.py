"""An event is validated and encoded before anything is written. Each error names the field and the limit."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from enum import IntEnum
from typing import Any
from uuid import UUID

import pytest

from pillarbox.errors import (
    AggregateIdMissingError,
    InvalidEventError,
    NoDestinationError,
    PayloadTooLargeError,
    PillarboxError,
    SerializationError,
    UndeclaredEventTypeError,
)
from pillarbox.events.destination import Destination, Exchange, Topic, destinations
from pillarbox.events.event import Event, to_message
from pillarbox.events.message import Message, from_wire, to_headers
from pillarbox.events.types import EventType, declared_type, event_type

ID = UUID("0191f0a0-0000-7000-8000-000000000001")
NOW = datetime(2026, 1, 31, 12, 0, 0, 1, UTC)


@event_type("order.created", version=2)
@dataclass(frozen=True, slots=True)
class OrderCreated:
    total: int


def message(event: Event[Any], **options: Any) -> Message:
    return to_message(event, Topic("orders"), event_id=ID, occurred_at=NOW, **options)


def untyped_event(payload: object = None, **fields: Any) -> Event[Any]:
    return Event(payload, **{"type": "order.created", **fields})


def test_the_message_has_the_events_fields_and_the_destination() -> None:
    event = Event(OrderCreated(5), aggregate=("order", 7), headers={"tenant": "é"})
    assert message(event) == Message(
        str(ID),
        "order.created",
        2,
        "order",
        "7",
        "7",
        NOW,
        '{"tenant":"é"}',
        "application/json",
        b'{"total":5}',
        "orders",
        None,
    )


def test_explicit_fields_override_the_defaults() -> None:
    moment = datetime(2026, 1, 31, 13, 0, tzinfo=timezone(timedelta(hours=1)))
    event_id = UUID(int=5)
    encoded = message(Event(OrderCreated(5), key="k", occurred_at=moment, id=event_id, type="other", version=3))
    assert (encoded.event_id, encoded.event_type, encoded.schema_version, encoded.key) == (
        str(event_id),
        "other",
        3,
        "k",
    )
    assert encoded.occurred_at == moment
    assert encoded.occurred_at.tzinfo is UTC


def test_an_event_without_aggregate_and_key_has_neither() -> None:
    encoded = message(untyped_event({}))
    assert (encoded.aggregate_type, encoded.aggregate_id, encoded.key, encoded.headers) == (None, None, None, None)


@pytest.mark.parametrize("number", [7, "7", ID, 10**100, IntEnum("E", {"A": 7}).A])
def test_an_aggregate_id_is_written_as_text(number: Any) -> None:
    assert message(untyped_event({}, aggregate=("order", number))).aggregate_id == str(number)


def test_bytes_pass_untouched_under_their_content_type() -> None:
    for payload in (b"\x00\xff", bytearray(b"\x00\xff"), memoryview(b"\x00\xff")):
        encoded = message(untyped_event(payload, content_type="application/x-thing"))
        assert (encoded.payload, encoded.content_type) == (b"\x00\xff", "application/x-thing")


@pytest.mark.parametrize(
    ("event", "error", "pattern"),
    [
        (untyped_event({}, type=""), InvalidEventError, "event type is empty"),
        (untyped_event({}, type=5), InvalidEventError, "event type must be a string, got int"),
        (untyped_event({}, type="x" * 256), InvalidEventError, "event type has 256 characters, the limit is 255"),
        (untyped_event({}, type="é" * 128), InvalidEventError, "event type has 256 bytes, but AMQP allows only 255"),
        (untyped_event({}, version=0), InvalidEventError, "positive integer, got 0"),
        (untyped_event({}, version=True), InvalidEventError, "positive integer, got True"),
        (untyped_event({}, version=2**31), InvalidEventError, "positive integer"),
        (
            untyped_event({}, aggregate=("order", None)),
            AggregateIdMissingError,
            r"\('order', None\).*session\.flush\(\)",
        ),
        (
            untyped_event({}, aggregate=("order", "x" * 300)),
            InvalidEventError,
            "aggregate id has 300 characters, the limit is 255",
        ),
        (untyped_event({}, aggregate=("order", "")), InvalidEventError, "aggregate id is empty"),
        (untyped_event({}, aggregate=("order", True)), InvalidEventError, "must be str, int or UUID, got bool"),
        (untyped_event({}, aggregate=("order", 1.5)), InvalidEventError, "must be str, int or UUID, got float"),
        (untyped_event({}, aggregate=("order", 10**5000)), InvalidEventError, "too many digits"),
        (untyped_event({}, aggregate=("order", "a\0b")), InvalidEventError, "aggregate id contains a NUL"),
        (untyped_event({}, aggregate=("order", "\ud800")), InvalidEventError, "aggregate id contains a lone surrogate"),
        (untyped_event({}, aggregate=(5, 5)), InvalidEventError, "aggregate type must be a string, got int"),
        (untyped_event({}, aggregate="order-7"), InvalidEventError, r"must be \(type, id\), got 'order-7'"),
        (untyped_event({}, key="x" * 256), InvalidEventError, "key has 256 characters"),
        (untyped_event({}, key=""), InvalidEventError, "key is empty"),
        (untyped_event({}, key=7), InvalidEventError, "key must be a string, got int"),
        (untyped_event({}, key="k\0"), InvalidEventError, "key contains a NUL"),
        (untyped_event({}, id="no"), InvalidEventError, "event id must be a UUID, got 'no'"),
        (untyped_event({}, id=7), InvalidEventError, "event id must be a UUID, got int"),
        (untyped_event({}, occurred_at=datetime(2026, 1, 1)), InvalidEventError, "with a time zone"),  # noqa: DTZ001
        (untyped_event({}, occurred_at=0), InvalidEventError, "with a time zone, got 0"),
        (
            untyped_event({}, occurred_at=datetime.min.replace(tzinfo=timezone(timedelta(hours=1)))),
            InvalidEventError,
            "out of range when converted to UTC",
        ),
        (untyped_event({}, headers=[("a", "b")]), InvalidEventError, "mapping of strings, got list"),
        (untyped_event({}, headers={"a": 5}), InvalidEventError, "header 'a' must be a string, got int"),
        (untyped_event({}, headers={5: "a"}), InvalidEventError, "header name must be a string"),
        (untyped_event({}, headers={"": "a"}), InvalidEventError, "header name is empty"),
        (untyped_event({}, headers={"a": "\0"}), InvalidEventError, "header 'a' contains a NUL"),
        (untyped_event({}, headers={"eventType": "a"}), InvalidEventError, "'eventType' is reserved for Pillarbox"),
        (
            untyped_event({}, headers={"a": "é" * 9_000}),
            InvalidEventError,
            "headers have 18,008 bytes, the limit is 16,384",
        ),
        (untyped_event(b"x"), InvalidEventError, "is bytes, but the event has no content type"),
        (untyped_event({}, content_type="x" * 256), InvalidEventError, "content type has 256 characters"),
        (
            untyped_event(object()),
            SerializationError,
            "'order.created' cannot be written as JSON: objects of type object",
        ),
        (untyped_event({"x": float("nan")}), SerializationError, "PB-011"),
        (
            untyped_event("x" * 2_000_000),
            PayloadTooLargeError,
            "'order.created' has 2,000,002 bytes, the limit is 1,000,000",
        ),
        (Event({}), UndeclaredEventTypeError, "dict does not declare an event type"),
        (Event({}, version=2), UndeclaredEventTypeError, "PB-015"),
    ],
)
def test_bad_input_is_refused_with_a_code_the_field_and_the_limit(
    event: Any, error: type[PillarboxError], pattern: str
) -> None:
    with pytest.raises(error, match=pattern) as caught:
        message(event)
    assert caught.value.code in str(caught.value)
    assert "Fix: " in str(caught.value)


def test_the_payload_limit_can_be_set_and_counts_bytes() -> None:
    assert message(untyped_event("é" * 4), max_payload_bytes=10).payload == '"éééé"'.encode()
    with pytest.raises(PayloadTooLargeError, match="has 12 bytes, the limit is 10"):
        message(untyped_event("é" * 5), max_payload_bytes=10)


def test_255_four_byte_characters_are_accepted_in_fields_without_a_byte_limit() -> None:
    assert message(untyped_event({}, aggregate=("🛒" * 255, "🛒" * 255), key="🛒" * 255)).key == "🛒" * 255


# Types ------------------------------------------------------------------------------------------------------------


def test_the_decorator_returns_the_class_itself_and_subclasses_do_not_inherit_the_name() -> None:
    class Later(OrderCreated):
        pass

    assert OrderCreated.__name__ == "OrderCreated"
    assert declared_type(OrderCreated) == EventType("order.created", 2)
    with pytest.raises(UndeclaredEventTypeError, match="Later does not declare an event type"):
        declared_type(Later)


@pytest.mark.parametrize(("name", "version"), [("", 1), ("x" * 300, 1), (5, 1), ("x", 0), ("x", "1")])
def test_the_decorator_checks_name_and_version_at_import(name: Any, version: Any) -> None:
    with pytest.raises(InvalidEventError, match="PB-010"):
        event_type(name, version=version)


# Destinations -----------------------------------------------------------------------------------------------------


def test_a_plain_string_is_a_topic_and_several_may_be_given() -> None:
    assert destinations("orders") == (Destination("orders"),)
    assert destinations(Exchange("x", "k")) == (Destination("x", "k"),)
    assert destinations(["orders", Exchange("", "queue"), ("audit",)]) == (  # type: ignore[list-item]
        Destination("orders"),
        Destination("", "queue"),
        Destination("audit"),
    )


@pytest.mark.parametrize("to", ["", " ", [], 5, None, ["a", "a"], Destination("", None), ["a", 5]])
def test_an_empty_or_duplicate_destination_is_refused(to: Any) -> None:
    with pytest.raises(NoDestinationError, match=r"PB-014.*Fix: "):
        destinations(to)


@pytest.mark.parametrize("make", [lambda: Topic(5), lambda: Exchange("", ""), lambda: Exchange(5, "k")])
def test_a_destination_of_the_wrong_kind_is_refused(make: Any) -> None:
    with pytest.raises(NoDestinationError):
        make()


@pytest.mark.parametrize("make", [lambda: Topic("x" * 256), lambda: Exchange("x", "é" * 128), lambda: Topic("a\0")])
def test_a_destination_that_brokers_cannot_accept_is_refused(make: Any) -> None:
    with pytest.raises(InvalidEventError):
        make()


# Wire format ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("headers", [None, {"tenant": "é", "trace": "1"}])
@pytest.mark.parametrize("aggregate", [None, ("order", "7")])
def test_a_message_survives_the_round_trip_through_headers_and_body(headers: Any, aggregate: Any) -> None:
    sent = message(Event(OrderCreated(5), aggregate=aggregate, headers=headers))
    assert from_wire(to_headers(sent), sent.payload, source="orders", key=sent.key) == sent

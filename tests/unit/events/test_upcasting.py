"""Old payloads are upcast one version at a time. Payloads of a newer version are refused."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest

from pillarbox import event_type, upcaster
from pillarbox.core.consumer.handlers.decoding import decode_payload
from pillarbox.errors import DeserializationError, InvalidEventError, NewerSchemaVersionError, UndeclaredEventTypeError
from pillarbox.events.message import Message
from pillarbox.events.types import declared_type


def message_with_version(
    version: int, body: bytes, content_type: str = "application/json", kind: str = "order.created"
) -> Message:
    now = datetime.now(UTC)
    return Message("e-1", kind, version, None, None, None, now, None, content_type, body, "orders", None)


@event_type("order.created", version=4)
@dataclass(frozen=True, slots=True)
class Order:
    amount: Decimal
    currency: str
    lines: int = 1


@upcaster(Order, version=1)
def total_was_a_number_of_cents(payload: dict[str, Any]) -> dict[str, Any]:
    return {"total": f"{payload['cents'] / 100:.2f}"}


@upcaster(Order, version=2)
def all_were_euros(payload: dict[str, Any]) -> dict[str, Any]:
    return {"amount": payload["total"], "currency": "EUR"}


# Version 4 added `lines` with a default, so version 3 needs no upcaster.


@pytest.mark.parametrize(
    ("version", "body"),
    [
        (1, b'{"cents": 1990}'),
        (2, b'{"total": "19.90"}'),
        (3, b'{"amount": "19.90", "currency": "EUR"}'),
        (4, b'{"amount": "19.90", "currency": "EUR", "lines": 1}'),
    ],
)
def test_every_earlier_version_is_upcast_to_the_newest(version: int, body: bytes) -> None:
    assert decode_payload(message_with_version(version, body), Order) == Order(Decimal("19.90"), "EUR", 1)


def test_a_newer_version_is_refused_even_if_its_payload_would_decode() -> None:
    with pytest.raises(
        NewerSchemaVersionError, match=r"has version 5 of 'order.created', but this consumer supports up to 4"
    ):
        decode_payload(message_with_version(5, b'{"amount": "19.90", "currency": "EUR"}'), Order)


def test_a_class_can_accept_newer_versions() -> None:
    @event_type("order.created", version=1, accept_newer=True)
    @dataclass(frozen=True)
    class Tolerant:
        amount: Decimal

    assert decode_payload(message_with_version(9, b'{"amount": "1", "more": 2}'), Tolerant) == Tolerant(Decimal(1))


def test_raw_bodies_plain_json_and_undeclared_types_are_not_upcast() -> None:
    assert decode_payload(message_with_version(1, b'{"cents": 1}'), Any) == {"cents": 1}
    assert decode_payload(message_with_version(9, b"\x00"), bytes) == b"\x00"
    assert decode_payload(message_with_version(9, b'{"cents": 1}'), dict[str, int]) == {"cents": 1}


def test_an_upcaster_that_fails_is_named() -> None:
    with pytest.raises(
        DeserializationError, match=r"total_was_a_number_of_cents from version 1 failed: KeyError: 'cents'"
    ):
        decode_payload(message_with_version(1, b"{}"), Order)
    with pytest.raises(DeserializationError):
        decode_payload(message_with_version(1, b"no json"), Order)


def test_invalid_or_duplicate_upcasters_are_refused() -> None:
    with pytest.raises(InvalidEventError, match="cannot have an upcaster from version 4"):
        upcaster(Order, version=4)
    with pytest.raises(InvalidEventError, match="has an upcaster from version 1"):
        upcaster(Order, version=1)(all_were_euros)
    with pytest.raises(InvalidEventError):
        upcaster(Order, version=0)
    with pytest.raises(UndeclaredEventTypeError):
        upcaster(dict, version=1)
    assert declared_type(Order) == ("order.created", 4)


def test_a_subclass_does_not_inherit_upcasters() -> None:
    @event_type("order.created", version=2)
    @dataclass(frozen=True)
    class Old(Order):
        pass

    with pytest.raises(DeserializationError):
        decode_payload(message_with_version(1, b'{"cents": 1990}'), Old)

"""Bodies and upcasters that would end a consumer, or keep it for hours, are no more than a poison message."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import pytest

from pillarbox import Received, event_type, upcaster
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.consumer.handlers import HandlerRegistry, MalformedMessageError, decode_message, make_handler
from pillarbox.errors import DeserializationError
from pillarbox.events import message as wire

HEADERS: Mapping[str, str] = {wire.ID: "e-1", wire.TYPE: "lifted", wire.OCCURRED_AT: "2026-01-01T00:00:00Z"}


@event_type("lifted", version=3)
@dataclass(frozen=True, slots=True)
class Lifted:
    n: int


@upcaster(Lifted, version=1)
def to_no_json(payload: Any) -> object:
    return object()


def handle_lifted(event: Received[Lifted]) -> None: ...


def handle_plain(event: Received[Any]) -> None: ...


def incoming(body: bytes, **headers: str) -> IncomingMessage:
    return IncomingMessage("orders", {**HEADERS, **headers}, body, None, None, False)


@pytest.fixture
def registry() -> HandlerRegistry:
    found = HandlerRegistry()
    found.add(make_handler(Lifted, handle_lifted, {}))
    found.add(make_handler("plain", handle_plain, {}))
    return found


def test_what_an_upcaster_returns_that_is_no_json_is_its_events_failure(registry: HandlerRegistry) -> None:
    with pytest.raises(DeserializationError, match="result of upcasting version 1"):
        decode_message(incoming(b"{}"), registry)


@pytest.mark.parametrize("event_type", ["plain", "lifted"])
def test_a_body_that_is_nested_too_deeply_to_be_read_is_foreign(registry: HandlerRegistry, event_type: str) -> None:
    with pytest.raises(MalformedMessageError):
        decode_message(incoming(b"[" * 200_000 + b"]" * 200_000, **{wire.TYPE: event_type}), registry)


def test_a_version_far_below_zero_keeps_nobody(registry: HandlerRegistry) -> None:
    with pytest.raises(DeserializationError):
        decode_message(incoming(b"{}", **{wire.VERSION: str(-(10**17))}), registry)

"""Payloads and upcasters that could crash or stall a consumer only fail their own message."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import pytest

from pillarbox import Received, event_type, upcaster
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.handlers.registry import HandlerRegistry, decode_message, make_handler
from pillarbox.errors import DeserializationError, MalformedMessageError
from pillarbox.events import message as wire

HEADERS: Mapping[str, str] = {wire.ID: "e-1", wire.TYPE: "versioned", wire.OCCURRED_AT: "2026-01-01T00:00:00Z"}


@event_type("versioned", version=3)
@dataclass(frozen=True, slots=True)
class Versioned:
    n: int


@upcaster(Versioned, version=1)
def upcast_to_invalid_json(payload: Any) -> object:
    return object()


def handle_versioned(event: Received[Versioned]) -> None: ...


def handle_plain(event: Received[Any]) -> None: ...


def incoming(body: bytes, **headers: str) -> IncomingMessage:
    return IncomingMessage("orders", {**HEADERS, **headers}, body, None, None, False)


@pytest.fixture
def registry() -> HandlerRegistry:
    handlers = HandlerRegistry()
    handlers.add(make_handler(Versioned, handle_versioned, {}))
    handlers.add(make_handler("plain", handle_plain, {}))
    return handlers


def test_upcaster_result_that_is_not_json_is_a_deserialization_error(registry: HandlerRegistry) -> None:
    with pytest.raises(DeserializationError, match="result of upcasting version 1"):
        decode_message(incoming(b"{}"), registry)


@pytest.mark.parametrize("event_type", ["plain", "versioned"])
def test_too_deeply_nested_body_is_malformed(registry: HandlerRegistry, event_type: str) -> None:
    with pytest.raises(MalformedMessageError):
        decode_message(incoming(b"[" * 200_000 + b"]" * 200_000, **{wire.TYPE: event_type}), registry)


def test_very_negative_version_fails_without_stalling(registry: HandlerRegistry) -> None:
    with pytest.raises(DeserializationError):
        decode_message(incoming(b"{}", **{wire.VERSION: str(-(10**17))}), registry)

"""A record as the client gives it, in our terms."""

from __future__ import annotations

from typing import NamedTuple, cast

from confluent_kafka import Message

from ...event.message import PACKED, unpacked
from .offsets import RecordPosition

Headers = list[tuple[str, str | bytes | None]]


class KafkaRecord(NamedTuple):
    """Where a message stands, and the message as the client gave it, for copies."""

    position: RecordPosition
    message: Message
    original: str
    """Where it stood at first, as partition/offset."""


def readable_headers(message: Message) -> Headers:
    """The record's headers; none when the client cannot read them."""
    try:
        found = cast("Headers", message.headers() or [])
    except (SystemError, UnicodeDecodeError):
        # The client's way to say that a header's name is no UTF-8. The others cannot be had without it.
        return []
    return _as_from_a_relay(found) if found and found[-1][0] == PACKED else found


def _as_from_a_relay(headers: Headers) -> Headers:
    """Those of Debezium's stock router, so that traces, retries and dead letters see no difference."""
    *plain, (_, packed) = headers
    try:
        return [*(one for one in plain if one[1] is not None), *unpacked(packed or "{}").items()]
    except ValueError:  # decoding the event refuses them, and sets it aside
        return headers


def text_headers(message: Message) -> dict[str, str]:
    """Headers as text; one without value is left out, and of several of one name the last counts."""
    return {name: _text(value) for name, value in readable_headers(message) if value is not None}


def text_key(message: Message) -> str | None:
    """The key as text."""
    key = message.key()
    return None if key is None else _text(key)


def _text(value: str | bytes) -> str:
    return value if isinstance(value, str) else value.decode("utf-8", "replace")

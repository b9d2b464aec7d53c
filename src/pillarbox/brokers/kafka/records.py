"""A record as the client gives it, in our terms."""

from __future__ import annotations

import gc
import operator
from typing import NamedTuple, cast

from confluent_kafka import Message

from pillarbox.brokers.kafka.offsets import RecordPosition
from pillarbox.events.ids import decode_header
from pillarbox.events.message import KEY, PACKED, unpack_headers

Headers = list[tuple[str, str | bytes | None]]


class KafkaRecord(NamedTuple):
    """Where a message stands, and the message as the client gave it, for copies."""

    position: RecordPosition
    message: Message
    original: str
    """Where it stood at first, as partition/offset."""


def readable_headers(message: Message) -> Headers:
    """Return the record's headers. A name that is not UTF-8 is replaced with U+FFFD."""
    try:
        # The client returns normally with the exception still set. CPython does not check for that in a direct call
        # once it has optimised the call, but it always checks in operator.call().
        found = cast("Headers", operator.call(message.headers) or [])
    except (SystemError, UnicodeDecodeError):
        found = _repair_headers(message)
    return _as_from_a_relay(found) if found and found[-1][0] == PACKED else found


def _repair_headers(message: Message) -> Headers:
    """Replace the client's cached headers after it failed to decode a name.

    confluent-kafka raises once, but caches a list in which that name is a NULL pointer. Reading the name crashes the
    interpreter. ``gc.get_referents`` skips NULL pointers, so it can tell which pairs are affected.
    """
    try:
        cached = cast("Headers", operator.call(message.headers) or [])
    except (SystemError, UnicodeDecodeError):  # this version of the client caches nothing
        return []
    repaired = [pair if len(gc.get_referents(pair)) == 2 else ("\ufffd", pair[1]) for pair in cached]
    message.set_headers(repaired)
    return repaired


def _as_from_a_relay(headers: Headers) -> Headers:
    """Those of Debezium's stock router, so that traces, retries and dead letters see no difference."""
    *plain, (_, packed) = headers
    try:
        return [*(one for one in plain if one[1] is not None), *unpack_headers(packed or "{}").items()]
    except ValueError:  # decoding the event refuses them, and sets it aside
        return headers


def text_headers(message: Message) -> dict[str, str]:
    """Headers as text; one without value is left out, and of several of one name the last counts."""
    return {name: _text(name, value) for name, value in readable_headers(message) if value is not None}


def text_key(message: Message) -> str | None:
    """The key as text."""
    key = message.key()
    return None if key is None else _text(KEY, key)


def _text(name: str, value: str | bytes) -> str:
    return value if isinstance(value, str) else decode_header(name, value)

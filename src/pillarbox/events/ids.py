"""Generate event IDs, and read them from received messages so that consumers can recognize duplicates.

Events from an outbox have a UUID, which consumers use unchanged. Two kinds of events from other producers get a
derived ID instead: events whose ID the inbox table cannot store or compare exactly, and CloudEvents, whose ID is only
unique within their source. A derived ID is the start of the original ID, followed by a hash of the source and the ID.
"""

from __future__ import annotations

import json
import os
import re
import threading
import time
from collections.abc import Mapping
from hashlib import sha256
from typing import Final
from uuid import UUID

from pillarbox.events.cloudevents import NAMES, OUTBOX_SOURCE, PREFIXES, SOURCE, is_cloudevent

MAX_EVENT_ID: Final = 100
"""The width of the inbox's ID column, in characters."""

UNPARSED_AT: Final = "pillarboxUnparsedAt"
"""On a message that the consumer could not parse: the Unix time of its arrival in nanoseconds, to order a replay."""

_COUNTER_BITS: Final = 74  # The UUID fields rand_a (12 bits) and rand_b (62 bits) hold a counter with a random start.
_ID: Final = "id"
_IDENTITY_HEADERS: Final = frozenset({_ID, *(prefix + name for prefix in PREFIXES for name in (_ID, "source"))})
_UNSAFE_CHARACTER: Final = re.compile(r"[^A-Za-z0-9.:/_-]")


class EventIdGenerator:
    """Generates version 7 UUIDs that always increase, even if the clock moves backward (RFC 9562, section 6.2).

    The generator is thread-safe. A forked child process picks a new random counter, so it cannot repeat the parent's
    IDs.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = -1
        self._milliseconds = 0
        self._counter = 0

    def new(self) -> UUID:
        with self._lock:
            now = time.time_ns() // 1_000_000
            if os.getpid() != self._pid:
                self._pid = os.getpid()
                self._milliseconds = 0
            if now > self._milliseconds:
                self._milliseconds = now
                # The counter's top bit starts at 0, so the counter can grow by at least 2**73 before it overflows.
                self._counter = int.from_bytes(os.urandom(10), "big") >> (80 - _COUNTER_BITS + 1)
            else:
                self._counter += 1 + os.urandom(1)[0]
                if self._counter >> _COUNTER_BITS:
                    self._milliseconds += 1
                    self._counter = int.from_bytes(os.urandom(10), "big") >> (80 - _COUNTER_BITS + 1)
            rand_a, rand_b = self._counter >> 62, self._counter & ((1 << 62) - 1)
            version, variant = 0x7, 0b10
            return UUID(int=(self._milliseconds << 80) | (version << 76) | (rand_a << 64) | (variant << 62) | rand_b)


def decode_header(name: str, value: bytes) -> str:
    """Decode a header value as UTF-8.

    Invalid bytes in a header that identifies the event become lone surrogates, so that different IDs stay different.
    In other headers they become U+FFFD, which handlers can store and log.
    """
    return value.decode("utf-8", "surrogateescape" if name.lower() in _IDENTITY_HEADERS else "replace")


def escape_invalid_bytes(text: str) -> str:
    """Make a result of `decode_header` safe to store and print, by writing each lone surrogate as an escape."""
    return text.encode("utf-8", "backslashreplace").decode()


def read_event_id(headers: Mapping[str, str]) -> str:
    """Return the event ID of a message, or an empty string if it has none.

    >>> read_event_id({"id": "e-1"})
    'e-1'
    >>> read_event_id({"ce_specversion": "1.0", "ce_source": "/shop/eu", "ce_id": "1001"})[:5]
    '1001~'
    """
    if not is_cloudevent(headers):
        return storable_id(headers.get(_ID, ""))
    event_id, source = headers[NAMES[_ID]], headers.get(SOURCE)
    # If OUTBOX_SOURCE equals the source, the event came from an outbox, so the event ID is already globally unique.
    if not event_id or source is None or source == headers.get(OUTBOX_SOURCE):
        return storable_id(event_id)
    return _derive_id(event_id, source)


def storable_id(event_id: str) -> str:
    """Return ``event_id`` if every supported database stores and compares it exactly, otherwise a derived ID."""
    # MySQL ignores trailing spaces when it compares text, and PostgreSQL cannot store NUL.
    if len(event_id) <= MAX_EVENT_ID and event_id.isprintable() and event_id == event_id.strip():
        return event_id
    return _derive_id(event_id)


def derive_id_from_content(headers: Mapping[str, str], body: bytes, key: str | None) -> str:
    """Return an ID for a message that has none, so that a redelivery gets the same one."""
    sent_headers = sorted(header for header in headers.items() if header[0] != UNPARSED_AT)
    return f"no-id~{sha256(json.dumps([sent_headers, key]).encode() + body).hexdigest()[:40]}"


def _derive_id(event_id: str, source: str | None = None) -> str:
    # Inboxes store the result, so never change this calculation. Otherwise they would not recognize earlier events.
    digest = sha256(json.dumps([source, event_id]).encode()).hexdigest()
    return f"{_UNSAFE_CHARACTER.sub('_', event_id[:40])}~{digest[:40]}"

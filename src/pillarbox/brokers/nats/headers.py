"""Converts message headers to and from the form that NATS can carry.

A NATS header name must be an ASCII token. A value cannot contain line breaks, and loses surrounding whitespace. If any
header of a message breaks these rules, all of its headers are percent-encoded (RFC 3986), and an extra header marks the
message as escaped. Ordinary headers are sent unchanged, so that any NATS client can read them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from string import whitespace
from typing import Final
from urllib.parse import quote, unquote

from pillarbox.brokers.nats.url import NatsUrl
from pillarbox.events.foreign import BROKER_TIMESTAMP, NATS_SUBJECT
from pillarbox.events.ids import decode_header, escape_invalid_bytes
from pillarbox.events.message import KEY, Message, to_headers

ESCAPED: Final = "pillarbox-escaped"
"""Set to ``yes`` on a message whose header names and values are percent-encoded."""

_NAME: Final = re.compile(r"[!#$%&'*+\-.^_`|~0-9A-Za-z]+")
_ALLOWED_IN_NAME: Final = "!#$&'*+-.^_`|~"
_ALLOWED_IN_VALUE: Final = " !#$&'()*+,-./:;<=>?@[]^_`{|}~\"\\"
_SERVER_PREFIX: Final = "nats-"
"""The prefix of headers that the server acts on. For example, Nats-Rollup empties a stream."""
_LOSSLESS: Final = "surrogateescape"  # the codec error handler that preserves invalid UTF-8
_UNSAFE_IN_VALUE: Final = re.compile(r"[\x00-\x1f\x7f\udc80-\udcff]")

Header = tuple[str, str]


def escape_headers(headers: Sequence[Header]) -> dict[str, str]:
    """Return the headers in their wire form.

    >>> escape_headers([("id", "1"), ("trace", "a")]), escape_headers([("Nats-Rollup", "all")])
    ({'id': '1', 'trace': 'a'}, {'%4Eats-Rollup': 'all', 'pillarbox-escaped': 'yes'})
    """
    if all(_is_safe(name, value) for name, value in headers):
        return dict(headers)
    escaped = {_escaped_name(name): _escaped_value(value) for name, value in headers}
    return {**escaped, ESCAPED: "yes"}


def unescape_headers(headers: Mapping[str, str] | None) -> dict[str, str]:
    """Reverse `escape_headers`, and drop the server's own headers."""
    kept = {name: value for name, value in (headers or {}).items() if not name.lower().startswith(_SERVER_PREFIX)}
    if kept.pop(ESCAPED, None) is not None:
        kept = {unquote(name, errors=_LOSSLESS): unquote(value, errors=_LOSSLESS) for name, value in kept.items()}

    if "".join([*kept, *kept.values()]).isascii():  # the usual case, without function calls for each header
        return kept
    return {_handle_invalid_utf8(name): _handle_invalid_utf8(value, name) for name, value in kept.items()}


def decode_cloudevent_attributes(headers: Mapping[str, str]) -> dict[str, str]:
    """Percent-decode another producer's ``ce-`` headers (NATS Protocol Binding for CloudEvents, section 3.1.3.2)."""
    return {
        name: _handle_invalid_utf8(unquote(value, errors=_LOSSLESS)) if name.lower().startswith("ce-") else value
        for name, value in headers.items()
    }


def parse_header_block(block: bytes) -> dict[str, str]:
    """Parse a raw header block, which has a version line followed by ``Name: value`` lines. The last value wins."""
    headers = {}
    for line in block.decode("utf-8", _LOSSLESS).split("\r\n")[1:]:
        name, colon, value = line.partition(":")
        if not colon:
            continue

        name = name.strip(whitespace)
        if name:
            headers[name] = value.strip(whitespace)

    return headers


def encoded_size(headers: Mapping[str, str]) -> int:
    """Return the size of the header block in bytes. Each header has 4 extra bytes: a colon, a space and CRLF."""
    return len(b"NATS/1.0\r\n\r\n") + sum(len(name) + len(value.encode()) + 4 for name, value in headers.items())


def _handle_invalid_utf8(text: str, name: str = "") -> str:
    return text if text.isascii() else decode_header(name, text.encode("utf-8", _LOSSLESS))


def _is_safe(name: str, value: str) -> bool:
    return (
        _NAME.fullmatch(name) is not None
        and not name.lower().startswith((_SERVER_PREFIX, ESCAPED))
        and value == value.strip()
        and _UNSAFE_IN_VALUE.search(value) is None
    )


def _escaped_name(name: str) -> str:
    escaped = quote(name, safe=_ALLOWED_IN_NAME, errors=_LOSSLESS)
    if escaped.lower().startswith((_SERVER_PREFIX, ESCAPED)):
        escaped = f"%{ord(escaped[0]):02X}{escaped[1:]}"
    return escaped


def _escaped_value(value: str) -> str:
    escaped = quote(value, safe=_ALLOWED_IN_VALUE, errors=_LOSSLESS)
    if escaped.startswith(" "):
        escaped = f"%20{escaped[1:]}"
    if escaped.endswith(" "):
        escaped = f"{escaped[:-1]}%20"
    return escaped


MSG_ID: Final = "Nats-Msg-Id"
EXPECTED_STREAM: Final = "Nats-Expected-Stream"


def text_properties(headers: Mapping[str, str] | None, subject: str, stored_at: float) -> dict[str, str]:
    """Return the server's fields that a consumer may need to identify another producer's message."""
    properties = {BROKER_TIMESTAMP: str(int(stored_at * 1_000)), NATS_SUBJECT: subject}
    if headers and MSG_ID in headers:
        properties[MSG_ID] = escape_invalid_bytes(headers[MSG_ID])
    return properties


def publish_headers(message: Message, subject: str, url: NatsUrl) -> dict[str, str]:
    """Return the wire headers for publishing: the event's headers and key, the message ID, and the expected stream."""
    plain = to_headers(message)
    if message.key is not None:
        plain.append((KEY, message.key))

    headers = escape_headers(plain)
    if url.deduplicate:
        # Include the subject. Otherwise a stream that receives an event on two subjects drops the second message.
        headers[MSG_ID] = quote(f"{message.event_id}:{subject}", safe=":*>/")

    if url.stream is not None:
        headers[EXPECTED_STREAM] = url.stream

    return headers

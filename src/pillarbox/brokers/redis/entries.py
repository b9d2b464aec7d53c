"""The format of stream entries, and the names of the keys that a consumer uses.

An entry has one field for each header, the field ``key`` if the event has an ordering key, and the field ``payload``.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from itertools import chain
from typing import Final

from pillarbox.events.ids import decode_header
from pillarbox.events.message import KEY, Message, to_headers

Fields = Sequence[bytes]
"""The names and values of an entry's fields, alternating."""

_PAYLOAD: Final = b"payload"


def encode_message(message: Message) -> list[bytes]:
    """Return the fields of a message's entry."""
    headers = to_headers(message)
    if message.key is not None:
        headers.append((KEY, message.key))
    return [*map(str.encode, chain.from_iterable(headers)), _PAYLOAD, message.payload]


def decode_entry(fields: Fields) -> tuple[dict[str, str], bytes]:
    """Return the headers and the body. If a header is also named ``payload``, the last such field is the body."""
    pairs = list(zip(fields[::2], fields[1::2], strict=True))
    body = b""
    for index in reversed(range(len(pairs))):
        raw_name, value = pairs[index]
        if raw_name == _PAYLOAD:
            body = value
            del pairs[index]
            break

    headers = {}
    for raw_name, value in pairs:
        name = raw_name.decode("utf-8", "replace")
        headers[name] = decode_header(name, value)

    return headers, body


def identify_entry(entry_id: bytes, fields: Fields) -> str:
    """Return the entry's ID with a hash of its content. A producer can choose the same IDs again in a new stream."""
    digest = sha256(b"\0".join(fields)).hexdigest()[:16]
    return f"{entry_id.decode()}-{digest}"


def group_state_key(stream: str, consumer: str) -> str:
    """Return the name of the hash that lists a consumer's processes and their partitions. See ``fetch.lua``."""
    return f"{stream}.{consumer}.members"


def group_changes_key(stream: str, consumer: str) -> str:
    """Return the name of the stream whose one entry is replaced to wake the consumer's idle processes."""
    return f"{stream}.{consumer}.changes"

"""Reject events that another program wrote wrongly into the outbox, before they reach a publisher.

`add` never writes such a row. A publisher would fail on it in its own way, or send a message that consumers misread.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from datetime import datetime
from typing import Final

import msgspec

from pillarbox.brokers.ordering import withheld_behind
from pillarbox.brokers.publishing import InFlightBatch, InvalidRow, Outcome
from pillarbox.events.message import ORDERED, RESERVED_HEADERS, Message

_FORBIDDEN_HEADERS: Final = RESERVED_HEADERS - {ORDERED}  # `add` itself stores that one with the user's headers.
_decode_headers: Final = msgspec.json.Decoder(dict[str, str]).decode


def find_problem(message: Message) -> str | None:
    """Return what is wrong with an event's columns, or None."""
    if not (message.event_id and message.event_type):
        return "event_id or event_type is empty"
    if not isinstance(message.occurred_at, datetime):  # The store reads an invalid time as None.
        return "occurred_at is not a valid time"
    if message.schema_version < 1:
        return "schema_version is less than 1"

    if message.headers is not None:
        try:
            reserved = _FORBIDDEN_HEADERS.intersection(_decode_headers(message.headers))
            if reserved:
                return f"headers contains the reserved name {min(reserved)!r}"
        except msgspec.DecodeError as error:
            return f"headers is not a JSON object of strings: {error}"

    return None


def begin_valid(
    messages: Sequence[Message],
    unordered: Collection[int],
    begin: Callable[[Sequence[Message], Collection[int]], InFlightBatch],
) -> InFlightBatch:
    """Pass a batch to ``begin``, except for the invalid events and the later events of their keys."""
    if not any(map(find_problem, messages)):
        return begin(messages, unordered)

    failures: dict[int, Outcome] = {}
    blocked: dict[tuple[str, str | None], Outcome] = {}
    for index, message in enumerate(messages):
        is_ordered = message.key is not None and index not in unordered
        key = (message.destination, message.key) if is_ordered else None
        if key in blocked:
            failures[index] = blocked[key]
        elif problem := find_problem(message):
            failures[index] = InvalidRow(f"the row is invalid: {problem}. Correct it, then replay it.", certain=True)
            if key is not None:
                blocked[key] = withheld_behind(message)

    valid = [index for index in range(len(messages)) if index not in failures]
    still_unordered = [position for position, index in enumerate(valid) if index in unordered]
    wait_for_valid = begin([messages[index] for index in valid], still_unordered) if valid else None

    def wait_for_all(timeout: float) -> list[Outcome] | None:
        published = wait_for_valid(timeout) if wait_for_valid else []
        if published is None:
            return None

        outcomes = failures | dict(zip(valid, published, strict=True))
        return [outcomes[index] for index in range(len(messages))]

    return wait_for_all

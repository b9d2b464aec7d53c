"""Track the events that a handler adds, so that the consumer notices an event that the handler only returns.

Only hashes are kept, because a handler without a transaction can add millions of events. They leave out the headers,
which an application's own wrapper of ``add`` may change.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Final
from uuid import uuid4

from pillarbox.errors import EventError
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event, to_message
from pillarbox.events.message import Message
from pillarbox.events.types import find_aggregate, find_destinations

added_events: Final = ContextVar[set[int] | None]("pillarbox_added_events", default=None)
"""Collects the hashes of the events that the current call of a handler adds."""


def record_added(event: Event[object], message: Message) -> None:
    added = added_events.get()
    if added is None:
        return

    added.add(_hash_content(message))
    if _is_complete_event(event.payload):  # The handler may return just the payload, which has no overridden key.
        added.add(hash(message.payload))


def is_lost_event(value: object, added: set[int]) -> bool:
    """Return whether ``value`` is an event, and ``added`` has none with the same type, key and payload."""
    if isinstance(value, Event):
        message = _encode(value)
        return message is None or _hash_content(message) not in added

    if _is_complete_event(value):
        message = _encode(Event(value))
        return message is None or hash(message.payload) not in added

    return False


def _is_complete_event(value: object) -> bool:
    """Return whether the value's class declares an aggregate or a destination, and so is meant to be added as it is."""
    return bool(find_aggregate(type(value)) or find_destinations(type(value)))


def _encode(event: Event[object]) -> Message | None:
    try:
        return to_message(
            event, Destination(""), event_id=uuid4(), occurred_at=datetime.now(UTC), max_payload_bytes=sys.maxsize
        )
    except EventError:  # `add` would have refused it.
        return None


def _hash_content(message: Message) -> int:
    return hash((message.event_type, message.key, message.payload))

"""Track the events that a handler adds, so that the consumer notices an event that the handler only returns.

Only hashes are kept, because a handler without a transaction can add millions of events. They leave out the headers,
which an application's own wrapper of ``add`` may change.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Final
from uuid import uuid4

from pillarbox.errors import EventError
from pillarbox.events.destination import Destination
from pillarbox.events.event import Event, to_message
from pillarbox.events.message import Message

_added: Final = ContextVar[set[int] | None]("pillarbox_added_events", default=None)


@contextmanager
def track_added_events(added: set[int]) -> Iterator[None]:
    """Collect the hashes of the events that this block adds in ``added``."""
    token = _added.set(added)
    try:
        yield
    finally:
        _added.reset(token)


def record_added(message: Message) -> None:
    added = _added.get()
    if added is not None:
        added.add(_hash_content(message))


def is_added(event: Event[object], added: set[int]) -> bool:
    """Return whether ``added`` has an event with the same type, key and payload."""
    try:
        message = to_message(
            event, Destination(""), event_id=uuid4(), occurred_at=datetime.now(UTC), max_payload_bytes=sys.maxsize
        )
    except EventError:  # `add` would have refused it.
        return False
    return _hash_content(message) in added


def _hash_content(message: Message) -> int:
    return hash((message.event_type, message.key, message.payload))

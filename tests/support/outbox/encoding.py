"""Encode a payload as `add` does, without a database."""

from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from pillarbox import Event, Topic
from pillarbox.events.event import to_message
from pillarbox.events.message import Message


def encode(payload: object, **options: Any) -> Message:
    """Return the message that `add` stores."""
    return to_message(Event(payload, **options), Topic("orders"), event_id=uuid4(), occurred_at=datetime.now(UTC))

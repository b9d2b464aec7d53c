"""What tools and metrics read of an outbox."""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple


class Overview(NamedTuple):
    """Counts by state and the age of the oldest event that is not confirmed, in seconds by the database's clock."""

    counts: dict[str, int]
    oldest_age: float | None


class DeadLetter(NamedTuple):
    """An event that was given up. ``state`` is DEAD, or DISCARDED when a person gave it up for good."""

    event_id: str
    event_type: str
    destination: str
    destination_no: int
    attempts: int
    error: str
    error_at: datetime
    replays: int
    state: str = "DEAD"

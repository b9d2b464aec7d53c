"""What a parked event stores about its latest failure."""

from __future__ import annotations

from typing import Literal, NamedTuple

ParkedState = Literal["RETRY", "DEAD", "HELD"]
InboxFailureCause = Literal["no-handler", "effect-in-doubt", "crash-loop", "partial-commit"]


class Failure(NamedTuple):
    """Why an event has failed, and what happens to it next.

    Attributes:
        error: One line that describes the error.
        attempts: The event's number of failed attempts, including this one if it counts.
        delay: The seconds until the next attempt, or None if the event becomes a dead letter.
        holds_key: Whether the later events of the key wait for this event.
        missing_handler: The event type or task that the process has no handler for.
        cause: The kind of failure, if `pillarbox status` has specific advice for it.
        fingerprint: A hash that is equal for events that have failed in the same way.
        min_delay: The seconds after which the event may be tried early, or None if it must wait for ``delay``.
        is_conflict: Whether the error is a deadlock or a serialization failure.
    """

    error: str
    attempts: int
    delay: float | None
    traceback: str = ""
    holds_key: bool = True
    missing_handler: str | None = None
    cause: InboxFailureCause | None = None
    fingerprint: int | None = None
    min_delay: int | None = None
    is_conflict: bool = False

    @property
    def state(self) -> ParkedState:
        return "DEAD" if self.delay is None else "RETRY"

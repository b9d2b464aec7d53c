"""What happens to an event whose type or task has no handler in this process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from pillarbox.consumer.error_text import format_reason
from pillarbox.consumer.handling.handlers import (
    HandlerRegistry,
)
from pillarbox.consumer.jobs import Job
from pillarbox.consumer.outcomes import (
    Finished,
    NextStep,
    Park,
)
from pillarbox.consumer.settings import FailurePolicy
from pillarbox.consumer.stats import ConsumerStats
from pillarbox.db.schema import sanitize_text
from pillarbox.errors import (
    UnknownEventTypeError,
)
from pillarbox.events.limits import MAX_NAME_LENGTH
from pillarbox.inbox.parking import Failure

_MAX_UNKNOWN_TYPES: Final = 1_000


class UnknownTypes:
    """Applies ``on_unknown_type`` and ``unknown_type_wait``. All workers share one instance.

    Attributes:
        first_seen_at: For each event type or task without a handler, the monotonic time at which it first arrived.
    """

    def __init__(
        self,
        name: str,
        handlers: HandlerRegistry,
        policy: FailurePolicy,
        stats: ConsumerStats,
        monotonic: Callable[[], float],
    ) -> None:
        self.first_seen_at: dict[str, float] = {}
        self._name = name
        self._handlers = handlers
        self._policy = policy
        self._stats = stats
        self._monotonic = monotonic

    def choose_step(self, job: Job, name: str, error: UnknownEventTypeError) -> NextStep:
        """Choose the next step for an unknown event type or task. A rolling deployment may be about to add it."""
        policy, now = self._policy, self._monotonic()
        self._handlers.log_unknown_type(name, self._name, policy)
        if policy.on_unknown_type == "raise":
            raise error
        if policy.on_unknown_type == "skip":
            self._stats.increment("unhandled")
            return Finished()
        name = sanitize_text(name)[:MAX_NAME_LENGTH]
        is_tracked = name in self.first_seen_at or len(self.first_seen_at) < _MAX_UNKNOWN_TYPES
        first_seen_at = self.first_seen_at.setdefault(name if is_tracked else "", now)
        remaining = policy.unknown_type_wait - max(now - first_seen_at, job.parked.age if job.parked else 0.0)
        if remaining <= 0:  # It holds no key, because a type that this consumer never handles would stop keys forever.
            return Park(Failure(format_reason(error), job.attempts + 1, None, holds_key=False, cause="no-handler"))
        failure = Failure(format_reason(error), job.attempts, remaining, missing_handler=name, cause="no-handler")
        return Park(failure._replace(holds_key=policy.on_failure == "hold"))

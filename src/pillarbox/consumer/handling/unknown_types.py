"""What happens to an event whose type or task has no handler in this process.

By default, the first rule that applies decides:

1. Another process of this consumer has a handler: wait for that process.
2. This release declares the type, so it lacks the handler on purpose: drop.
3. It is a task, the consumer has had a handler, or the event is in the application's own outbox: wait for a deployment.
4. It is another service's type: drop.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, Literal, NamedTuple

from sqlalchemy import Connection

from pillarbox.consumer.database_outage import describe_database_error
from pillarbox.consumer.error_text import format_reason
from pillarbox.consumer.handling.handlers import HandlerRegistry, Unhandled, UnknownTaskError
from pillarbox.consumer.handling.inbox_connection import InboxConnection
from pillarbox.consumer.handling.own_outbox import OwnOutbox
from pillarbox.consumer.jobs import Job
from pillarbox.consumer.outcomes import Finished, NextStep, Park, Postpone
from pillarbox.consumer.settings import FailurePolicy
from pillarbox.consumer.stats import ConsumerStats
from pillarbox.db.schema import sanitize_text
from pillarbox.errors import UnknownEventTypeError
from pillarbox.events.limits import MAX_NAME_LENGTH
from pillarbox.events.types import DECLARED_NAMES
from pillarbox.inbox import event_types, heartbeats
from pillarbox.inbox.event_types import MAX_TYPES, OTHER_TYPES
from pillarbox.inbox.parking import Failure
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

RESTART_SECONDS: Final = 60.0
"""A process that has stopped counts for this long, because it may be restarting. A scheduled process counts for two
more intervals."""

_DATABASE_RETRY_SECONDS: Final = 1.0
_MAX_COUNTED_TYPES: Final = 100  # Every heartbeat contains the counts.

Unknown = Unhandled | UnknownTaskError
Action = Literal["drop", "wait_for_process", "wait_for_deployment", "raise"]

_LOG_LINES: Final[dict[Action, tuple[int, str]]] = {
    "drop": (logging.INFO, "these events are dropped"),
    "wait_for_process": (logging.INFO, "these events wait for another process, which has one"),
    "wait_for_deployment": (
        logging.WARNING,
        "these events wait up to {wait:g} s for a process that has one, and are then dead-lettered;"
        " to drop them, import the type's @event_type class, or set on_unknown_type='drop'",
    ),
    "raise": (logging.ERROR, "the consumer stops"),
}


class _Decision(NamedTuple):
    """``missing_seconds`` is how long the type has waited for a deployment, if that wait has begun."""

    action: Action
    missing_seconds: float | None = None
    depends_on_event: bool = False  # The next event of this type may be in the application's own outbox.


class UnknownTypes:
    """Applies ``on_unknown_type`` and ``unknown_type_wait``. All workers share one instance.

    Attributes:
        awaited: The types and tasks for which events have waited for a deployment.
        own_outbox: Where to look for the application's own events.
    """

    def __init__(
        self,
        name: str,
        handlers: HandlerRegistry,
        policy: FailurePolicy,
        stats: ConsumerStats,
        monotonic: Callable[[], float],
    ) -> None:
        self.awaited: set[str] = set()
        self.own_outbox = OwnOutbox()
        self._name = name
        self._handlers = handlers
        self._policy = policy
        self._stats = stats
        self._monotonic = monotonic
        self._decisions: dict[tuple[str, str], tuple[float, _Decision]] = {}
        self._lock = threading.Lock()  # guards the next two attributes
        self._dropped = Counter[str]()
        self._logged: set[tuple[str, Action]] = set()

    def record_handlers(self, connection: Connection) -> None:
        """Tell the consumer's other processes and releases which types this process handles."""
        event_types.record_handlers(connection, self._name, self._handlers, self._handlers.can_handle)

    def count_dropped(self) -> dict[str, int]:
        """Return the number of dropped events of each type."""
        with self._lock:
            return dict(self._dropped)

    def raise_unless_dropped(self, unknown: Unknown, source: str, inbox: InboxConnection) -> None:
        """Raise UnknownEventTypeError (PB-048) if a running consumer would not drop the event."""
        if self._decide(unknown, source, inbox).action != "drop":
            raise self._make_error(unknown)

    def choose_step(self, job: Job, unknown: Unknown, inbox: InboxConnection) -> NextStep:
        """Choose the next step for an event of an unknown type or task."""
        name, policy = _name_of(unknown), self._policy
        try:
            action, missing_seconds, _ = self._decide_with_cache(job, unknown, inbox)
        except Exception as error:  # noqa: BLE001 - a custom connection hook may raise anything
            reason = describe_database_error(error)
            return Postpone(_DATABASE_RETRY_SECONDS, f"the event type {name!r} cannot be looked up: {reason}")
        self._log_and_count(name, action)
        if action == "drop":
            return Finished()
        if action == "raise":
            raise self._make_error(unknown)
        reason = format_reason(self._make_error(unknown))
        delay = RESTART_SECONDS if missing_seconds is None else policy.unknown_type_wait - missing_seconds
        if delay <= 0:  # It holds no key, because a type that this consumer never handles would stop keys forever.
            return Park(Failure(reason, job.attempts + 1, None, holds_key=False, cause="no-handler"))
        failure = Failure(reason, job.attempts, delay, missing_handler=name, cause="no-handler")
        return Park(failure._replace(holds_key=policy.on_failure == "hold"))

    def _decide_with_cache(self, job: Job, unknown: Unknown, inbox: InboxConnection) -> _Decision:
        """Reuse a decision only for events that arrived before it. A new process may have started since then."""
        name, source, now = _name_of(unknown), job.incoming.source, self._monotonic()
        if (cached := self._decisions.get((name, source))) and cached[0] > job.queued_at:
            must_look_up = cached[1].depends_on_event
            if not (must_look_up and self._may_be_own_event(unknown, inbox)):
                return cached[1]
        decision = self._decide(unknown, source, inbox)
        if decision.action == "wait_for_deployment" and decision.missing_seconds is None:
            seconds = inbox.write(partial(event_types.record_missing, consumer=self._name, name=name))
            decision = decision._replace(missing_seconds=seconds)
        if len(self._decisions) >= MAX_TYPES:
            self._decisions.clear()
        self._decisions[name, source] = now, decision
        return decision

    def _decide(self, unknown: Unknown, source: str, inbox: InboxConnection) -> _Decision:
        name, setting = _name_of(unknown), self._policy.on_unknown_type
        if setting in ("drop", "raise"):
            return _Decision(setting)
        record = inbox.read(partial(event_types.read, consumer=self._name, name=name))
        if record and record.had_handler and inbox.read(partial(self._has_other_process, name=name, source=source)):
            return _Decision("wait_for_process")
        if setting == "auto" and isinstance(unknown, Unhandled):
            if name in DECLARED_NAMES:
                return _Decision("drop")
            if not (record or self._may_be_own_event(unknown, inbox)):
                return _Decision("drop", depends_on_event=bool(self.own_outbox.tables))
        return _Decision("wait_for_deployment", record.missing_seconds if record else None)

    def _has_other_process(self, connection: Connection, name: str, source: str) -> bool:
        crash_seconds = max(RESTART_SECONDS, self._policy.unknown_type_wait)
        return any(
            beat.age < (RESTART_SECONDS if beat.report.stopped else crash_seconds) + 2 * (beat.report.interval or 0)
            for beat in heartbeats.read(connection, consumer=self._name)
            if name in beat.report.event_types and source in beat.report.sources
        )

    def _may_be_own_event(self, unknown: Unknown, inbox: InboxConnection) -> bool:
        return isinstance(unknown, UnknownTaskError) or self.own_outbox.may_contain(unknown.event_id, inbox)

    def _make_error(self, unknown: Unknown) -> UnknownEventTypeError:
        if isinstance(unknown, UnknownTaskError):
            return unknown
        return UnknownEventTypeError(f"The consumer {self._name!r} has no handler for {_name_of(unknown)!r}.")

    def _log_and_count(self, name: str, action: Action) -> None:
        with self._lock:
            if action == "drop":
                has_room = name in self._dropped or len(self._dropped) < _MAX_COUNTED_TYPES
                self._dropped[name if has_room else OTHER_TYPES] += 1
                self._stats.increment("unhandled")
            if (name, action) in self._logged or len(self._logged) >= MAX_TYPES:
                return
            self._logged.add((name, action))
        if action == "wait_for_deployment":
            self.awaited.add(name)
        level, consequence = _LOG_LINES[action]
        consequence = consequence.format(wait=self._policy.unknown_type_wait)
        _log.log(level, "consumer %s has no handler for %r: %s", self._name, name, consequence)


def _name_of(unknown: Unknown) -> str:
    return sanitize_text(unknown.event_type if isinstance(unknown, Unhandled) else unknown.name)[:MAX_NAME_LENGTH]

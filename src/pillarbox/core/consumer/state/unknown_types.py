"""What happens to an event whose type or task has no handler in this process.

The first rule that applies decides:

1. Another process of this consumer has a handler: wait for that process.
2. The consumer ignores the type, or ``on_unknown_type`` is "drop" and it has never had a handler for the type: drop.
3. Otherwise, wait for a deployment. After ``unknown_type_wait``, the event becomes a dead letter like any other.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Literal, NamedTuple

from sqlalchemy import Connection

from pillarbox.core.consumer.handlers.registry import HandlerRegistry, Unhandled
from pillarbox.core.consumer.reporting.error_reporting import describe_database_error, format_reason
from pillarbox.core.consumer.reporting.stats import ConsumerStats
from pillarbox.core.consumer.scheduling.jobs import Done, Job, Park, Postpone, WorkerResult
from pillarbox.core.consumer.settings import FailurePolicy
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import event_types, heartbeats
from pillarbox.core.inbox.sql.event_types import MAX_TYPES, OTHER_TYPES
from pillarbox.db.schema import sanitize_text
from pillarbox.errors import UnknownEventTypeError, UnknownTaskError
from pillarbox.events.limits import MAX_NAME_LENGTH
from pillarbox.support.text.commands import format_ignore_call
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

RESTART_SECONDS: Final = 60.0
"""A process that has stopped counts for this long, because it may be restarting. A scheduled process counts for two
more intervals."""

_DATABASE_RETRY_SECONDS: Final = 1.0
_MAX_COUNTED_TYPES: Final = 100  # Every heartbeat contains the counts.

WithoutHandler = Unhandled | UnknownTaskError
NextAction = Literal["ignore", "drop", "wait_for_process", "wait_for_deployment", "dead_letter"]
_DISCARDING_ACTIONS: Final = ("ignore", "drop")


class _Decision(NamedTuple):
    """The action for an unknown type.

    ``missing_seconds`` is how long the type has waited for a deployment, if that wait has begun.
    """

    action: NextAction
    missing_seconds: float | None = None


class UnknownTypes:
    """Applies these rules for one consumer. All workers share one instance."""

    def __init__(
        self,
        name: str,
        handlers: HandlerRegistry,
        policy: FailurePolicy,
        stats: ConsumerStats,
        monotonic: Callable[[], float],
    ) -> None:
        self._name = name
        self._handlers = handlers
        self._policy = policy
        self._stats = stats
        self._monotonic = monotonic
        self._decisions: dict[tuple[str, str], tuple[float, _Decision]] = {}
        self._lock = threading.Lock()  # guards the next two attributes
        self._dropped = Counter[str]()
        self._logged: set[tuple[str, NextAction]] = set()

    def record_handlers(self, connection: Connection) -> None:
        """Tell the consumer's other processes and releases which types this process handles or ignores."""
        event_types.record_handlers(connection, self._name, self._handlers, self._handlers.can_handle)

    def count_dropped(self) -> dict[str, int]:
        """Return the number of dropped events of each type."""
        with self._lock:
            return dict(self._dropped)

    def can_finish(self, connection: Connection, name: str, sources: Sequence[str]) -> bool:
        """Return whether this process would handle or drop the events that wait for a handler of this name."""
        if self._handlers.can_handle(name):
            return True

        # The first condition saves the queries for most names.
        may_drop = self._policy.on_unknown_type == "drop" or self._handlers.ignores(name, had_handler=False)
        return may_drop and self._decide(connection, name, sources).action in _DISCARDING_ACTIONS

    def raise_unless_dropped(self, unknown: WithoutHandler, source: str, inbox: OwnStatements) -> None:
        """Raise UnknownEventTypeError (PB-048) if a running consumer would not drop the event."""
        name = _name_of(unknown)
        decision = inbox.read(partial(self._decide, name=name, sources=[source]))
        if decision.action not in _DISCARDING_ACTIONS:
            raise self._make_error(name)

    def choose_outcome(self, job: Job, unknown: WithoutHandler, inbox: OwnStatements) -> WorkerResult:
        """Choose the outcome for an event of an unknown type or task."""
        name = _name_of(unknown)
        policy = self._policy
        try:
            action, missing_seconds = self._decide_with_cache(job, name, inbox)
        except Exception as error:  # noqa: BLE001 - a custom connection hook may raise anything
            reason = describe_database_error(error)
            return Postpone(_DATABASE_RETRY_SECONDS, f"the event type {name!r} cannot be looked up: {reason}")

        delay = RESTART_SECONDS if missing_seconds is None else policy.unknown_type_wait - missing_seconds
        is_expired = action == "wait_for_deployment" and delay <= 0
        self._log_and_count(name, "dead_letter" if is_expired else action)
        if action in _DISCARDING_ACTIONS:
            return Done(is_dropped=True)

        reason = format_reason(self._make_error(name))
        if is_expired:
            failure = Failure(reason, job.attempts + 1, delay=None, cause="no-handler")
        else:
            failure = Failure(reason, job.attempts, delay, missing_handler=name, cause="no-handler")

        return Park(failure._replace(holds_key=policy.keep_order))

    def _decide_with_cache(self, job: Job, name: str, inbox: OwnStatements) -> _Decision:
        """Decide what happens to the event, and record the decision.

        A decision is reused only for events that arrived before it, because a new process may have started since then.
        """
        source = job.incoming.source
        now = self._monotonic()

        cached = self._decisions.get((name, source))
        if cached:
            decided_at, decision = cached
            if decided_at > job.queued_at:
                return decision

        decision = inbox.read(partial(self._decide, name=name, sources=[source]))
        if decision.action == "wait_for_deployment" and decision.missing_seconds is None:
            seconds = inbox.write(partial(event_types.record_missing, consumer=self._name, name=name))
            decision = decision._replace(missing_seconds=seconds)

        if len(self._decisions) >= MAX_TYPES:
            self._decisions.clear()

        self._decisions[name, source] = now, decision
        return decision

    def _decide(self, connection: Connection, name: str, sources: Sequence[str]) -> _Decision:
        record = event_types.read(connection, self._name, name)
        had_handler = bool(record and record.had_handler)
        is_ignored = self._handlers.ignores(name, had_handler=had_handler)
        may_be_task = is_ignored and self._handlers.has_task is not None
        if had_handler or may_be_task:
            for report in self._list_processes(connection, sources):
                # Processes do not report their tasks, so any running process may have a task that it does not ignore.
                may_have_task = may_be_task and not report.stopped and name not in report.ignored
                if name in report.event_types or may_have_task:
                    return _Decision("wait_for_process")

        if is_ignored:
            return _Decision("ignore")
        if self._policy.on_unknown_type == "drop" and not had_handler and self._handlers.has_task is None:
            return _Decision("drop")
        return _Decision("wait_for_deployment", record.missing_seconds if record else None)

    def _list_processes(self, connection: Connection, sources: Sequence[str]) -> list[heartbeats.Report]:
        """Return the reports of the consumer's current and recent processes that read one of the sources."""
        crash_seconds = max(RESTART_SECONDS, self._policy.unknown_type_wait)
        reports = []
        for beat in heartbeats.read(connection, consumer=self._name):
            report = beat.report
            max_age = RESTART_SECONDS if report.stopped else crash_seconds
            max_age += 2 * (report.interval or 0)
            if beat.age < max_age and any(source in report.sources for source in sources):
                reports.append(report)

        return reports

    def _make_error(self, name: str) -> UnknownEventTypeError:
        return UnknownEventTypeError(
            f"The consumer {self._name!r} has no handler for {name!r}.",
            fix="Deploy the handler, or import its module in the consumer's process. If the consumer does not need"
            f" these events, add {format_ignore_call(name)}. That also discards the events that are waiting."
            " After either fix, replay the dead letters instead of discarding them.",
        )

    def _log_and_count(self, name: str, action: NextAction) -> None:
        with self._lock:
            if action in _DISCARDING_ACTIONS:
                has_room = name in self._dropped or len(self._dropped) < _MAX_COUNTED_TYPES
                counted_as = name if has_room else OTHER_TYPES
                self._dropped[counted_as] += 1
                self._stats.increment("unhandled")

            if (name, action) in self._logged or len(self._logged) >= MAX_TYPES:
                return

            self._logged.add((name, action))

        if action == "wait_for_deployment":
            template = "events wait up to %g s for a handler, and then become dead letters: %s"
            _log.error(template, self._policy.unknown_type_wait, format_reason(self._make_error(name)))
        elif action == "dead_letter":
            template = "events are dead-lettered (logged once for each type; see `pillarbox failures list`): %s"
            _log.error(template, format_reason(self._make_error(name)))
        elif action == "drop":
            template = "consumer %s has no handler for %r, and drops these events; to confirm, add %s"
            _log.warning(template, self._name, name, format_ignore_call(name))
        elif action == "ignore":
            _log.info("consumer %s ignores %r: these events are dropped", self._name, name)
        else:
            template = "consumer %s has no handler for %r: these events wait for a current or recent process with one"
            _log.info(template, self._name, name)


def _name_of(unknown: WithoutHandler) -> str:
    name = unknown.event_type if isinstance(unknown, Unhandled) else unknown.name
    return sanitize_text(name)[:MAX_NAME_LENGTH]

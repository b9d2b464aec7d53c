"""A consumer's health checks, tracing spans and log of handled events."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from types import MappingProxyType
from typing import Final, NamedTuple

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core import tracing
from pillarbox.core.consumer.handlers.registry import DecodedEvent
from pillarbox.core.consumer.scheduling.jobs import NeedsRecord
from pillarbox.core.consumer.transactions.inbox_transaction import (
    Applied,
    BatchResult,
    DatabaseFailure,
    Failed,
    PartlyCommitted,
)
from pillarbox.events.cloudevents import to_plain
from pillarbox.events.message import OCCURRED_AT
from pillarbox.support.process.background_work import application_work
from pillarbox.support.process.health import Health, HealthCause
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

# How long the consumer's loop, or a handler that has timed out, may be stuck before it is not ready or not live.
NOT_READY_AFTER_SECONDS: Final = 60.0
NOT_LIVE_AFTER_SECONDS: Final = 300.0

HAS_ERRORS: Final = "the consumer has an error; see its log or run `pillarbox status`"
"""Reported instead of the errors themselves, because their messages can quote an event."""


@dataclass(slots=True)
class Instruments:
    """Wraps the inbox transaction in a tracing span, measures its duration, and logs the handled events.

    ``observe_duration`` receives the seconds that each transaction took. Any worker may call this callback.
    """

    consumer: str
    broker_scheme: str
    observe_duration: Callable[[float], None] | None = None

    def observe(self, events: Sequence[DecodedEvent], apply: Callable[[], BatchResult]) -> BatchResult:
        started_at = time.perf_counter()
        with application_work():
            results = self._apply_in_span(events, apply) if tracing.is_enabled() else apply()

        seconds = time.perf_counter() - started_at
        if self.observe_duration is not None:
            self.observe_duration(seconds)

        if _log.isEnabledFor(logging.DEBUG) and isinstance(results, dict):
            handled = [events[index] for index, result in results.items() if isinstance(result, Applied | NeedsRecord)]
            self._log_handled(handled, seconds)

        return results

    def _log_handled(self, events: Sequence[DecodedEvent], seconds: float) -> None:
        batch = f" (a batch of {len(events)})" if len(events) > 1 else ""
        for event in events:
            # Error trackers store a record's arguments, and the event object has the key and the payload.
            description = str(event)
            _log.debug("consumer %s handled %s in %.1f ms%s", self.consumer, description, seconds * 1000, batch)

    def _apply_in_span(self, events: Sequence[DecodedEvent], apply: Callable[[], BatchResult]) -> BatchResult:
        from pillarbox.core.tracing.spans import mark_failed, start_process_span

        # The span uses only the ID, source and headers, which are the same in all calls for an event.
        first_calls = [event.calls[0] for event in events]
        received = [received_event for _handler, received_event in first_calls]

        with start_process_span(self.broker_scheme, self.consumer, received) as span:
            results = apply()
            outcomes = results.values() if isinstance(results, dict) else [results]
            for result in outcomes:
                if isinstance(result, Failed | PartlyCommitted | DatabaseFailure):
                    # The error message may contain personal data, so record only the exception type.
                    mark_failed(span, type(result.error).__qualname__)

            return results


# Health


class LoopState(NamedTuple):
    """A snapshot of the consumer loop.

    Attributes:
        seconds_since_poll: The time since the loop last polled the broker, or None while the consumer is connecting.
        errors: The current errors of the database and the broker. Empty strings are ignored.
        buffered: The messages that are fetched, but neither finished nor parked.
        running: The messages that are in a handler. The key is different for each attempt.
        seconds_overdue: The longest time for which a handler has kept running although it was interrupted.
        free_workers: The workers that could run the backlog of another process.
        seconds_behind: For how long this process has had a backlog that it could share, or 0.
        cause: The cause of an outage, if it is known.
    """

    seconds_since_poll: float | None
    errors: Sequence[str]
    buffered: Sequence[IncomingMessage] = ()
    running: Mapping[object, IncomingMessage] = MappingProxyType({})
    seconds_overdue: float = 0.0
    free_workers: int = 0
    seconds_behind: float = 0.0
    cause: HealthCause | None = None


def evaluate_health(state: LoopState, now: datetime, *, running: bool, paused: bool) -> Health:
    """Return liveness and readiness. An outage affects only readiness, and a pause affects neither.

    >>> evaluate_health(LoopState(301.0, []), datetime.now(), running=True, paused=False)[:3]
    (False, False, ('the consumer has not polled for 301 s',))
    """
    seconds_since_poll = state.seconds_since_poll or 0.0
    errors = tuple(error for error in state.errors if error)
    problems = [HAS_ERRORS] if errors else []
    if not running:
        problems = ["the consumer is not running"]
    elif state.seconds_since_poll is None and not problems:
        problems = ["the consumer is starting"]
    elif seconds_since_poll > NOT_READY_AFTER_SECONDS:
        problems.append(f"the consumer has not polled for {seconds_since_poll:.0f} s")

    if state.seconds_overdue > NOT_READY_AFTER_SECONDS:
        problems.append(f"a handler is still running {state.seconds_overdue:.0f} s after it was interrupted")

    live = running and max(seconds_since_poll, state.seconds_overdue) <= NOT_LIVE_AFTER_SECONDS
    ages = [event_age(incoming, now) for incoming in state.buffered]
    lag = max([0.0, *ages])
    details = {"paused": paused, "buffered": len(state.buffered), "lag_seconds": lag}
    cause = state.cause if errors else None
    return Health(live=live, ready=not problems, problems=tuple(problems), details=details, errors=errors, cause=cause)


def event_age(incoming: IncomingMessage, now: datetime) -> float:
    try:
        occurred_at = datetime.fromisoformat(to_plain(incoming.headers)[OCCURRED_AT])
        return (now - occurred_at).total_seconds()
    except (KeyError, ValueError, TypeError):  # a malformed message, which the processor reports
        return 0.0

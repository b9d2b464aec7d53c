"""Compute the overview's pipeline: the stages from the application to the handlers. These functions do no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from pillarbox.ops.dashboard.overview import measure_handled
from pillarbox.ops.queries.snapshot import LATE_SECONDS, Facts
from pillarbox.ops.status.monitor import Status
from pillarbox.support.text.i18n import gettext, ngettext

# The stage that each cause stops. Any other cause, such as a dead letter, belongs to the outbox.
_CAUSES_BY_STAGE: Final = {
    "relays": {"no-relay", "relay-stalled", "crash-loop", "backlog", "wrong-broker", "debezium-unconfirmed"},
    "broker": {
        *("broker-unavailable", "broker-changed", "destination-missing", "destination-rejects", "too-few-replicas"),
        *("destination-unconsumed", "queue-discards", "queue-unordered"),
    },
    "consumers": {"consumer-down", "consumer-shared", "consumer-behind", "consumer-missed-events", "consumer-paused"},
    "handlers": {
        *("handler-stuck", "effects-in-doubt", "consumer-failing", "consumer-retries"),
        *("consumer-dead-letters", "consumer-held-keys", "consumer-parked-limit", "consumer-drops-events"),
    },
}
_STAGE_BY_CAUSE: Final = {cause: stage for stage, causes in _CAUSES_BY_STAGE.items() for cause in causes}
_CAUSES_THAT_LEAVE_EVENTS_IN_BROKER: Final = {
    "consumer-down",
    "consumer-behind",
    "consumer-paused",
    "handler-stuck",
    "destination-unconsumed",
}


@dataclass(frozen=True, slots=True)
class Stage:
    """One step of the pipeline.

    Attributes:
        value: The stage's main number with its unit, or None if the stage is not visible.
        severity: The severity of the stage's worst finding, or an empty string.
        is_waiting: True if events are waiting here for longer than they should. `value` is then their number.
    """

    label: str
    value: str | None
    severity: str = ""
    is_waiting: bool = False


def count_consumers_with_problems(status: Status) -> int:
    """Count the consumers that are the subject of a warning or a critical finding."""
    causes = {*_CAUSES_BY_STAGE["consumers"], *_CAUSES_BY_STAGE["handlers"], "queue-discards", "queue-unordered"}
    subjects = {each.subject for each in status.findings if each.cause in causes and each.severity != "notice"}
    names = {consumer.name for consumer in status.facts.all_consumers}
    return len(subjects & (names | {effects.consumer for effects in status.facts.effects_in_doubt}))


def build_pipeline(status: Status) -> list[Stage]:
    facts = status.facts
    findings = status.findings
    severities = {_STAGE_BY_CAUSE.get(finding.cause, "outbox"): finding.severity for finding in reversed(findings)}
    by_name = {consumer.name: consumer for consumer in facts.consumers}
    lags = [consumer.in_broker for consumer in facts.consumers if consumer.in_broker is not None]
    lags += [finding.events or 0 for finding in findings if finding.cause == "destination-unconsumed"]
    instances = [consumer.instances for consumer in by_name.values() if consumer.instances is not None]
    is_unread = any(finding.events and finding.cause in _CAUSES_THAT_LEAVE_EVENTS_IN_BROKER for finding in findings)
    relays = None if facts.active_relay_count is None else _running(facts.active_relay_count)
    added = None if "rate" in facts.read_errors else _format_traffic(facts.write_rate, facts.added_last_hour)
    producer = [
        Stage(gettext("Application"), added),
        Stage(
            gettext("Outbox"),
            _waiting(facts.relay_counts.waiting or 0) if facts.backlog else None,
            severities.get("outbox", ""),
            is_waiting=bool(findings) and (facts.relay_counts.oldest_age or 0.0) > LATE_SECONDS,
        ),
        Stage(gettext("Relays"), "Debezium" if facts.mode == "debezium" else relays, severities.get("relays", "")),
    ]
    return [
        *(producer if facts.has_outbox else ()),
        Stage(
            gettext("Broker"),
            _waiting(sum(lags)) if lags else None,
            severities.get("broker", ""),
            is_waiting=is_unread and any(lags),
        ),
        Stage(gettext("Consumers"), _running(sum(instances)) if instances else None, severities.get("consumers", "")),
        _build_handlers_stage(facts, severities),
    ]


def _build_handlers_stage(facts: Facts, severities: Mapping[str, str]) -> Stage:
    """Show the parked events if a problem keeps them waiting, and otherwise the handled events."""
    label = gettext("Handlers")
    severity = severities.get("handlers", "")

    waiting = sum(parked.count("RETRY", "HELD") for parked in facts.parked)
    has_problem = "handlers" in severities or "consumers" in severities
    if waiting and has_problem:
        return Stage(label, _waiting(waiting), severity, is_waiting=True)

    has_heartbeats = any(consumer.heartbeats for consumer in facts.consumers)
    return Stage(label, _format_traffic(*measure_handled(facts)) if has_heartbeats else None, severity)


def _waiting(events: int) -> str:
    return ngettext("{n:,} event", "{n:,} events", events)


def _running(processes: int) -> str:
    return gettext("{count:,} running", count=processes)


def _format_traffic(rate: float, in_last_hour: int | None) -> str:
    """A quiet site learns more from a total than from a rate."""
    if rate < 1 and in_last_hour is not None:
        return gettext("{count:,} in the last hour", count=in_last_hour)
    number = f"{rate:.1f}" if 0 < rate < 10 else f"{rate:,.0f}"
    return gettext("{rate} per second", rate=number)

"""Compute the overview's pipeline: the stages from the application to the handlers. These functions do no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from pillarbox.ops.dashboard.overview import measure_handled
from pillarbox.ops.sql.snapshot import LATE_SECONDS, Facts
from pillarbox.ops.status.causes import CAUSES, ConsumerCause
from pillarbox.ops.status.monitor import Status
from pillarbox.support.text.i18n import gettext, ngettext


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
    subjects = set()
    for finding in status.findings:
        if isinstance(CAUSES[finding.cause], ConsumerCause) and finding.severity != "notice":
            subjects.add(finding.subject)

    names = {consumer.name for consumer in status.facts.all_consumers}
    names.update(effects.consumer for effects in status.facts.effects_in_doubt)
    return len(subjects & names)


def build_pipeline(status: Status) -> list[Stage]:
    severities: dict[str, str] = {}
    for finding in status.findings:  # The worst finding comes first.
        severities.setdefault(CAUSES[finding.cause].stage, finding.severity)

    stages = []
    if status.facts.has_outbox:
        stages += _build_producer_stages(status, severities)
    stages.append(_build_broker_stage(status, severities))
    stages.append(_build_consumers_stage(status.facts, severities))
    stages.append(_build_handlers_stage(status.facts, severities))
    return stages


def _build_producer_stages(status: Status, severities: Mapping[str, str]) -> list[Stage]:
    facts = status.facts
    added = None
    if "rate" not in facts.read_errors:
        added = _format_traffic(facts.write_rate, facts.added_last_hour)

    waiting = _waiting(facts.relay_counts.waiting or 0) if facts.backlog else None
    is_late = bool(status.findings) and (facts.relay_counts.oldest_age or 0.0) > LATE_SECONDS

    relays = None
    if facts.mode == "debezium":
        relays = "Debezium"
    elif facts.active_relay_count is not None:
        relays = _running(facts.active_relay_count)

    return [
        Stage(gettext("Application"), added),
        Stage(gettext("Outbox"), waiting, severities.get("outbox", ""), is_waiting=is_late),
        Stage(gettext("Relays"), relays, severities.get("relays", "")),
    ]


def _build_broker_stage(status: Status, severities: Mapping[str, str]) -> Stage:
    findings = status.findings
    lags = [consumer.in_broker for consumer in status.facts.consumers if consumer.in_broker is not None]
    lags += [finding.events or 0 for finding in findings if finding.cause == "destination-unconsumed"]
    waiting = _waiting(sum(lags)) if lags else None

    is_unread = any(finding.events and CAUSES[finding.cause].impact == "delays-fetching" for finding in findings)
    return Stage(gettext("Broker"), waiting, severities.get("broker", ""), is_waiting=is_unread and any(lags))


def _build_consumers_stage(facts: Facts, severities: Mapping[str, str]) -> Stage:
    by_name = {consumer.name: consumer for consumer in facts.consumers}
    instances = [consumer.instances for consumer in by_name.values() if consumer.instances is not None]
    running = _running(sum(instances)) if instances else None
    return Stage(gettext("Consumers"), running, severities.get("consumers", ""))


def _build_handlers_stage(facts: Facts, severities: Mapping[str, str]) -> Stage:
    """Show the parked events if a problem keeps them waiting, and otherwise the handled events."""
    label = gettext("Handlers")
    severity = severities.get("handlers", "")

    waiting = sum(parked.count("RETRY", "HELD") for parked in facts.parked)
    has_problem = "handlers" in severities or "consumers" in severities
    if waiting and has_problem:
        return Stage(label, _waiting(waiting), severity, is_waiting=True)

    has_heartbeats = any(consumer.heartbeats for consumer in facts.consumers)
    if not has_heartbeats:
        return Stage(label, None, severity)

    rate, in_last_hour = measure_handled(facts)
    return Stage(label, _format_traffic(rate, in_last_hour), severity)


def _waiting(events: int) -> str:
    return ngettext("{n:,} event", "{n:,} events", events)


def _running(processes: int) -> str:
    return gettext("{count:,} running", count=processes)


def _format_traffic(rate: float, in_last_hour: int | None) -> str:
    """Format the rate. Below one event per second, format the last hour's total, which is more informative."""
    if rate < 1 and in_last_hour is not None:
        return ngettext("{n:,} event in the last hour", "{n:,} events in the last hour", in_last_hour)

    number = f"{rate:.1f}" if 0 < rate < 10 else f"{rate:,.0f}"
    return gettext("{rate} events per second", rate=number)

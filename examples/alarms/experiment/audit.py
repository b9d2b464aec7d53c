"""Audit every alarm by comparing event IDs in the devices' flash memory, the database, Kafka and the SMS gateway."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from typing import Any
from uuid import UUID, uuid5

from pillarbox_lab.sandboxes.kafka import read_committed
from pillarbox_lab.verdict import Tally, tally_outcomes

from .. import settings
from .system import System


@dataclass(frozen=True, slots=True)
class AuditResult:
    """The audit result. ``out_of_order`` counts alarms that were notified after a later alarm of the same device."""

    tallies: Mapping[str, Tally]
    out_of_order: int

    @property
    def passed(self) -> bool:
        """Whether no alarm was lost, duplicated, invented or out of order."""
        return all(stage.is_consistent for stage in self.tallies.values()) and not self.out_of_order


def audit(system: System) -> AuditResult:
    """Audit a drained system. The records in a consumer's topic are a lower bound for its deliveries."""
    reports = system.simulation_rows("SELECT id, device FROM reports, controls WHERE device < devices ORDER BY number")
    alarms = system.rows("SELECT id, device, state, at FROM alarms ORDER BY number")
    stored = [alarm.id for alarm in alarms]
    recovered = {alarm.id for alarm in alarms if alarm.state == "recovered"}

    events = {key for (key,) in system.rows("SELECT event_id FROM pillarbox_event")}
    escalations = {key for (key,) in system.rows("SELECT event_id FROM pillarbox_rules_event")}
    decided = [key for (key,) in system.rows("SELECT alarm FROM decisions")]
    phone = [key for (key,) in system.simulation_rows("SELECT id FROM notified ORDER BY number")]
    published = _event_ids_in_topic(system, "alarms")
    escalated = _event_ids_in_topic(system, "escalations")

    raised = [key for key in published if key not in recovered]
    notified_alarms = [key for key in phone if key not in escalations]
    notified_escalations = [key for key in phone if key in escalations]

    reported = [key for key, _ in reports]
    counted = _counted_ids(system, alarms)
    tallies = {
        "service": tally_outcomes(reported, events=len(events), published=published, applied=stored, deliveries=None),
        "notification": tally_outcomes(
            stored, events=len(events), published=published, applied=notified_alarms, deliveries=len(published)
        ),
        "statistics": tally_outcomes(
            stored, events=len(events), published=published, applied=counted, deliveries=len(published)
        ),
        "rules": tally_outcomes(
            set(stored) - recovered,
            events=len(events - recovered),
            published=raised,
            applied=decided,
            deliveries=len(raised),
        ),
        "escalations": tally_outcomes(
            _expected_escalations(alarms),
            events=len(escalations),
            published=escalated,
            applied=notified_escalations,
            deliveries=len(escalated),
        ),
    }
    return AuditResult(tallies, _out_of_order(reports, notified_alarms))


def _event_ids_in_topic(system: System, topic: str) -> list[str]:
    config = settings.kafka_config(system.servers.kafka)
    return [str(record.event_id) for record in read_committed(config, f"{system.name}.{topic}")]


def _counted_ids(system: System, alarms: Iterable[Any]) -> list[str]:
    """Map the totals, which have no IDs, back to alarm IDs. A total that is too high repeats an ID."""
    ids = defaultdict(list)
    for alarm in alarms:
        ids[alarm.device, alarm.state].append(alarm.id)

    counted: list[str] = []
    for device, state, times in system.rows("SELECT device, state, times FROM totals"):
        candidates = ids[device, state] or [f"ghost {device} {state}"]
        counted.extend(islice(cycle(candidates), times))
    return counted


def _expected_escalations(alarms: Iterable[Any]) -> list[str]:
    """Compute the expected escalation IDs from the alarms, independently of the rule engine."""
    expected = []
    last = dict[int, float]()
    for alarm in alarms:
        if alarm.state == "raised":
            if alarm.device in last and alarm.at - last[alarm.device] <= 60:
                expected.append(str(uuid5(UUID(alarm.id), "escalated")))
            last[alarm.device] = alarm.at

    return expected


def _out_of_order(reports: Sequence[tuple[str, int]], notified_alarms: Iterable[str]) -> int:
    positions = {key: (device, position) for position, (key, device) in enumerate(reports)}
    late = 0
    latest = defaultdict[int, int](int)
    for key in notified_alarms:
        if key not in positions:
            continue

        device, position = positions[key]
        if position < latest[device]:
            late += 1
        else:
            latest[device] = position

    return late

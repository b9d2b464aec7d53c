"""The account by event id, from the devices' flash, the database, Kafka and the phone. No service is asked."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from typing import Any
from uuid import UUID, uuid5

from pillarbox_lab.sandboxes.kafka import read_committed
from pillarbox_lab.verdict import Tally, tally

from .. import settings
from .system import System


@dataclass(frozen=True, slots=True)
class Account:
    """``out_of_order``: alarms that reached the phone after a later one of their device."""

    tallies: Mapping[str, Tally]
    out_of_order: int

    @property
    def holds(self) -> bool:
        """Whether nothing is amiss."""
        return all(one.balanced for one in self.tallies.values()) and not self.out_of_order


def account(system: System) -> Account:
    """Of a system that is drained. A consumer's deliveries are the records in its topic: it was handed no fewer."""
    reports = system.world("SELECT id, device FROM reports, controls WHERE device < devices ORDER BY number")
    alarms = system.rows("SELECT id, device, state, at FROM alarms ORDER BY number")
    stored, recovered = [one.id for one in alarms], {one.id for one in alarms if one.state == "recovered"}
    events = {key for (key,) in system.rows("SELECT event_id FROM outbox_event")}
    escalations = {key for (key,) in system.rows("SELECT event_id FROM rules_outbox_event")}
    decided = [key for (key,) in system.rows("SELECT alarm FROM decisions")]
    phone = [key for (key,) in system.world("SELECT id FROM notified ORDER BY number")]
    published, escalated = _topic(system, "alarms"), _topic(system, "escalations")
    raised = [key for key in published if key not in recovered]
    told, urged = [key for key in phone if key not in escalations], [key for key in phone if key in escalations]
    tallies = {
        "service": tally([key for key, _ in reports], len(events), published, stored, None),
        "notification": tally(stored, len(events), published, told, len(published)),
        "statistics": tally(stored, len(events), published, _counted(system, alarms), len(published)),
        "rules": tally(set(stored) - recovered, len(events - recovered), raised, decided, len(raised)),
        "escalations": tally(_due_escalations(alarms), len(escalations), escalated, urged, len(escalated)),
    }
    return Account(tallies, _out_of_order(reports, told))


def _topic(system: System, topic: str) -> list[str]:
    config = settings.kafka_config(system.servers.kafka)
    return [str(one.event_id) for one in read_committed(config, f"{system.name}.{topic}")]


def _counted(system: System, alarms: Iterable[Any]) -> list[str]:
    """Totals have no ids, so they are dealt out to their alarms: one too many names an alarm twice."""
    ids = defaultdict(list)
    for one in alarms:
        ids[one.device, one.state].append(one.id)
    return [
        key
        for device, state, times in system.rows("SELECT device, state, times FROM totals")
        for key in islice(cycle(ids[device, state] or [f"ghost {device} {state}"]), times)
    ]


def _due_escalations(alarms: Iterable[Any]) -> list[str]:
    """The rule, worked out again from the alarms alone."""
    due, last = [], dict[int, float]()
    for one in alarms:
        if one.state == "raised":
            if one.device in last and one.at - last[one.device] <= 60:
                due.append(str(uuid5(UUID(one.id), "escalated")))
            last[one.device] = one.at
    return due


def _out_of_order(reports: Sequence[tuple[str, int]], told: Iterable[str]) -> int:
    places = {key: (device, place) for place, (key, device) in enumerate(reports)}
    late, latest = 0, defaultdict[int, int](int)
    for device, place in (places[key] for key in told if key in places):
        late += place < latest[device]
        latest[device] = max(place, latest[device])
    return late

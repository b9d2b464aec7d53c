"""Follow one event from its commit, through the broker, to each consumer."""

from __future__ import annotations

from dataclasses import dataclass

from pillarbox.events.ids import is_derived_id
from pillarbox.ops.search.find import parse_event_id
from pillarbox.ops.search.trace.collect import TraceFacts, collect_facts
from pillarbox.ops.search.trace.timeline import Step, Verdict, build_timeline, build_verdict
from pillarbox.ops.sql.systems import Systems

__all__ = ["Step", "Trace", "TraceFacts", "Verdict", "trace"]


@dataclass(frozen=True, slots=True)
class Trace:
    """An event's verdict (the overall conclusion) and timeline, and the facts that both are based on."""

    verdict: Verdict
    timeline: tuple[Step, ...]
    facts: TraceFacts

    @classmethod
    def from_facts(cls, facts: TraceFacts) -> Trace:
        return cls(build_verdict(facts), build_timeline(facts), facts)


def trace(systems: Systems, event_id: str) -> Trace:
    """Trace an event without changing anything.

    If a server cannot be queried, the trace lists that server in `facts.gaps` instead of raising an error.

    Raises:
        InvalidEventIdError: The event ID is neither a UUID nor derived from another producer's ID (PB-077).
    """
    if not is_derived_id(event_id):
        event_id = parse_event_id(event_id)
    return Trace.from_facts(collect_facts(systems, event_id))

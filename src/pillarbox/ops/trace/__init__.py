"""One event from its commit to each consumer: :mod:`.facts` asks the places, :mod:`.story` says what that means."""

from __future__ import annotations

from dataclasses import dataclass

from pillarbox.ops.find import event_id_of
from pillarbox.ops.places import Places
from pillarbox.ops.trace.facts import Facts, gather
from pillarbox.ops.trace.story import Step, Verdict, build_timeline, build_verdict

__all__ = ["Facts", "Step", "Trace", "Verdict", "trace"]


@dataclass(frozen=True, slots=True)
class Trace:
    """``facts`` has the event, its content, its neighbours, and the ``gaps``: places that did not answer."""

    verdict: Verdict
    timeline: tuple[Step, ...]
    facts: Facts


def trace(places: Places, event_id: str) -> Trace:
    """Follow one event. Only reads; raises nothing for a server, and InvalidEventIdError (PB-077) for what is no UUID."""
    facts = gather(places, event_id_of(event_id))
    return Trace(build_verdict(facts), build_timeline(facts), facts)

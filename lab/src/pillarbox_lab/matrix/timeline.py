"""What happened in a cell: the points that its processes reached, what the lab did to them, and how they ended."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from pillarbox_lab.model import Actor, EventId, Exit, Facts, NotVisible, Row, TimelineEntry
from pillarbox_lab.points import POINT_DESCRIPTIONS
from pillarbox_lab.processes import Process


@dataclass(slots=True)
class Timeline:
    """Of one cell: its ``processes``, and what the lab did."""

    processes: list[Process] = field(default_factory=list)
    moments: list[TimelineEntry] = field(default_factory=list)

    def fault(self, process: Process, what: str, event_id: EventId | None = None) -> None:
        """The lab has done this to the process."""
        self.note(Actor(process.role), f"{what} ({process.role} {process.pid})", event_id)

    def note(self, lane: Actor, what: str, event_id: EventId | None = None) -> None:
        """A fault of the lab's making."""
        self.moments.append(TimelineEntry(time.time(), lane, what, event_id, kind="fault"))

    @property
    def exits(self) -> tuple[Exit, ...]:
        """How the processes ended, in the order in which they did."""
        found = [process.exit for process in self.processes if process.exit is not None]
        return tuple(sorted(found, key=lambda one: one.at))

    def whole(self, seen: Iterable[TimelineEntry]) -> tuple[TimelineEntry, ...]:
        """All of it in the order of time, with what was ``seen`` in the servers."""
        reached = (moment for process in self.processes for moment in _points(process))
        return tuple(sorted([*self.moments, *seen, *reached], key=lambda one: one.at))


def _points(process: Process) -> Iterator[TimelineEntry]:
    for reached in process.reached:
        meaning = POINT_DESCRIPTIONS.get(reached.point)
        if meaning is not None:
            yield TimelineEntry(reached.at, meaning.actor, meaning.text, reached.event_id)
    if process.exit is not None:
        how = f"{process.role} {process.pid} ends: {process.exit.cause}"
        yield TimelineEntry(process.exit.at, Actor(process.role), how, kind="end")


def seen_in_servers(
    facts: tuple[Facts, ...], database_offset: float, broker_offset: float | NotVisible
) -> Iterator[TimelineEntry]:
    """What the servers' own timestamps tell, on the lab's clock. Without a known offset the broker's tell nothing."""
    for one in facts:
        yield from _row(one, one.business, Actor.DATABASE, "alarm row", database_offset)
        outbox = one.outbox if isinstance(one.outbox, Row) else None
        yield from _row(one, outbox, Actor.DATABASE, "outbox row", database_offset)
        for row in one.history:
            yield from _row(one, row, Actor.RELAY, row.table, database_offset)
        for consumer, rows in (*one.inbox_records.items(), *one.effects.items()):
            for row in rows:
                yield from _row(one, row, Actor.CONSUMER, f"{row.table} of {consumer}", database_offset)
        if isinstance(one.records, NotVisible) or isinstance(broker_offset, NotVisible):
            continue
        for record in one.records:
            if record.at is not None:
                at = record.at - broker_offset
                yield TimelineEntry(at, Actor.BROKER, f"record {record.position}", one.event_id, source="broker")


def _row(one: Facts, row: Row | None, lane: Actor, what: str, offset: float) -> Iterator[TimelineEntry]:
    if row is not None and row.at is not None:
        yield TimelineEntry(row.at - offset, lane, what, one.event_id, source="database")

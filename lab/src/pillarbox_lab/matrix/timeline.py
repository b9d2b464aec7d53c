"""Builds the timeline of a *cell*, which is one test of one strategy with one fault.

A timeline lists injected faults, process exits, server timestamps and the named steps (*points*) that were reached.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from pillarbox.support.text.i18n import gettext
from pillarbox_lab.model import ACTOR_NAMES, Actor, EventId, Exit, Facts, NotVisible, Row, TimelineEntry
from pillarbox_lab.points import POINT_DESCRIPTIONS
from pillarbox_lab.processes import Process


@dataclass(slots=True)
class Timeline:
    """Records a cell's processes and the faults that the lab injected."""

    processes: list[Process] = field(default_factory=list)
    faults: list[TimelineEntry] = field(default_factory=list)

    def record_process_fault(self, process: Process, text: str, event_id: EventId | None = None) -> None:
        actor = Actor(process.role)
        description = gettext("{fault} ({actor} {pid})", fault=text, actor=ACTOR_NAMES[actor], pid=process.pid)
        self.record_fault(actor, description, event_id)

    def record_fault(self, actor: Actor, text: str, event_id: EventId | None = None) -> None:
        self.faults.append(TimelineEntry(time.time(), actor, text, event_id, kind="fault"))

    @property
    def exits(self) -> tuple[Exit, ...]:
        """The exits of the processes, in chronological order."""
        exits = [process.exit for process in self.processes if process.exit is not None]
        return tuple(sorted(exits, key=lambda process_exit: process_exit.at))

    def entries(self, from_servers: Iterable[TimelineEntry]) -> tuple[TimelineEntry, ...]:
        """Return all entries, including ``from_servers``, in chronological order."""
        from_processes = (entry for process in self.processes for entry in _process_entries(process))
        return tuple(sorted([*self.faults, *from_servers, *from_processes], key=lambda entry: entry.at))


def _process_entries(process: Process) -> Iterator[TimelineEntry]:
    for reached in process.reached:
        description = POINT_DESCRIPTIONS.get(reached.point)
        if description is not None:
            yield TimelineEntry(reached.at, description.actor, description.text, reached.event_id)

    if process.exit is not None:
        actor = Actor(process.role)
        cause = process.exit.cause
        text = gettext("{actor} {pid} exits: {cause}", actor=ACTOR_NAMES[actor], pid=process.pid, cause=cause)
        yield TimelineEntry(process.exit.at, actor, text, kind="end")


def server_entries(
    facts: tuple[Facts, ...], database_offset: float, broker_offset: float | NotVisible
) -> Iterator[TimelineEntry]:
    """Yield entries for the timestamps of rows and records, converted to the lab's clock.

    `facts` has the stored rows and records of each event. The two offsets are clock offsets: the server's time minus
    the lab's time, in seconds. Broker records are skipped if the lab could not read the records or the broker's clock.
    """
    for event in facts:
        yield from _row_entries(event, event.business, Actor.DATABASE, gettext("alarm row"), database_offset)
        outbox = event.outbox if isinstance(event.outbox, Row) else None
        yield from _row_entries(event, outbox, Actor.DATABASE, gettext("outbox row"), database_offset)
        for row in event.history:
            yield from _row_entries(event, row, Actor.RELAY, row.table, database_offset)

        for consumer, rows in (*event.inbox_records.items(), *event.effects.items()):
            for row in rows:
                text = gettext("{table} of {consumer}", table=row.table, consumer=consumer)
                yield from _row_entries(event, row, Actor.CONSUMER, text, database_offset)

        if isinstance(event.records, NotVisible) or isinstance(broker_offset, NotVisible):
            continue

        for record in event.records:
            if record.at is not None:
                at = record.at - broker_offset
                text = gettext("record {position}", position=record.position)
                yield TimelineEntry(at, Actor.BROKER, text, event.event_id, source="broker")


def _row_entries(event: Facts, row: Row | None, actor: Actor, text: str, offset: float) -> Iterator[TimelineEntry]:
    if row is not None and row.at is not None:
        yield TimelineEntry(row.at - offset, actor, text, event.event_id, source="database")

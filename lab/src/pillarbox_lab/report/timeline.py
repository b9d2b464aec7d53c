"""Build the sequence diagram of one event: a table with one column per actor, in which time runs downward.

An *actor* is a process or server, such as the relay or the broker. A `CellResult` is the result of one lab test.
The rows are evenly spaced, because the time gaps range from microseconds to many seconds. Long gaps get a label.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Final

from pillarbox_lab.model import Actor, CellResult, EventId, TimelineEntry

MAX_ROWS: Final = 60  # an event that is retried many times can have far more entries

_MIN_LABELED_GAP_SECONDS: Final = 0.5
_PROCESS_ACTORS: Final = frozenset({Actor.APPLICATION, Actor.RELAY, Actor.CONSUMER})


@dataclass(frozen=True, slots=True)
class DiagramRow:
    """One row of the diagram.

    Attributes:
        entry: The step or fault that the row shows.
        occurrences: The number of identical consecutive entries that the row stands for.
        elapsed: The formatted time since the first row.
        gap: The seconds since the previous row, or None if the gap is too short for a label.
        active: The actors that are working on the event at this time.
    """

    entry: TimelineEntry
    occurrences: int
    elapsed: str
    gap: float | None
    active: frozenset[Actor]


def build_diagram(cell: CellResult, event_id: EventId) -> tuple[list[DiagramRow], int]:
    """Return the rows of an event's diagram, and the number of further rows that were omitted."""
    merged = list(_merge_repeats(entries_for_event(cell, event_id)))
    entries = [entry for entry, _ in merged[:MAX_ROWS]]
    active_rows = {actor: _active_rows(actor, entries) for actor in Actor}
    rows = []
    for index, (entry, occurrences) in enumerate(merged[:MAX_ROWS]):
        gap = entry.at - entries[max(0, index - 1)].at
        active = frozenset(actor for actor in Actor if index in active_rows[actor])
        elapsed = _format_elapsed(entry.at - entries[0].at)
        rows.append(DiagramRow(entry, occurrences, elapsed, gap if gap >= _MIN_LABELED_GAP_SECONDS else None, active))

    return rows, len(merged) - len(rows)


def entries_for_event(cell: CellResult, event_id: EventId) -> list[TimelineEntry]:
    """Return an event's timeline entries in chronological order, together with the shared entries that affect it.

    A shared entry has no event ID. Examples are a kill, a process exit and a step of a relay's batch.
    """
    own_entries = [entry for entry in cell.timeline if entry.event_id == event_id]
    if not own_entries:
        return []
    start = min(entry.at for entry in own_entries)
    ends = {actor: _end_of_involvement(cell, actor, own_entries) for actor in Actor}
    shared = [entry for entry in cell.timeline if entry.event_id is None and start <= entry.at <= ends[entry.actor]]
    return sorted([*own_entries, *shared], key=lambda entry: entry.at)


def _end_of_involvement(cell: CellResult, actor: Actor, own_entries: list[TimelineEntry]) -> float:
    """Return the time of the actor's first process exit since its last entry for the event.

    If there is no such exit, return the time of that entry. If the event has no entry for this actor, return the time
    of the event's last entry.
    """
    times = [entry.at for entry in own_entries if entry.actor is actor]
    if not times:
        return max(entry.at for entry in own_entries)
    last = max(times)
    exits = [entry.at for entry in cell.timeline if entry.actor is actor and entry.kind == "end" and entry.at >= last]
    return min(exits, default=last)


def _merge_repeats(entries: list[TimelineEntry]) -> Iterator[tuple[TimelineEntry, int]]:
    """Replace consecutive identical shared steps with the first one and their count."""
    for _, group in groupby(entries, key=lambda entry: (entry.actor, entry.description, entry.event_id, entry.kind)):
        repeats = list(group)
        if repeats[0].event_id is None and repeats[0].kind == "step":
            yield repeats[0], len(repeats)
        else:
            yield from ((entry, 1) for entry in repeats)


def _active_rows(actor: Actor, entries: Sequence[TimelineEntry]) -> set[int]:
    """Return the indexes of the rows in which an actor is working on the event.

    These are the rows from each of the actor's entries to its next entry. If the actor is a process, the rows between a
    fault or an exit and the next entry are excluded.
    """
    indexes = [index for index, entry in enumerate(entries) if entry.actor is actor]
    return {
        index
        for first, last in pairwise(indexes)
        if actor not in _PROCESS_ACTORS or entries[first].kind == "step"
        for index in range(first, last + 1)
    }


def _format_elapsed(seconds: float) -> str:
    if seconds < 0.00005:  # would be shown as "+0.0 ms"
        return "0"
    if seconds < 1:
        return f"+{seconds * 1000:.1f} ms"
    return f"+{seconds:.2f} s" if seconds < 100 else f"+{seconds:.0f} s"

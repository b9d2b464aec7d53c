"""A consumer's effects outside its database, as facts beside its rows: records in a second topic, and SMS."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from pillarbox_lab.consumers import WAY
from pillarbox_lab.consumers.forwarding import CAUSE, SMS
from pillarbox_lab.matrix.running_cell import RunningCell
from pillarbox_lab.model import Facts, Row


def effects_of(way: str) -> tuple[str, ...]:
    """The names under which a way's effects are counted: each is to happen once.

    >>> effects_of("C2"), effects_of("C4")
    (('C2',), ('C4', 'C4.output', 'C4.sms'))
    """
    return tuple(way if one == "row" else f"{way}.{one}" for one in WAY[way].effects)


def with_other_effects(cell: RunningCell, facts: tuple[Facts, ...]) -> tuple[Facts, ...]:
    """The same facts, and what else the cell's consumers did about each event."""
    effects: dict[str | None, dict[str, tuple[Row, ...]]] = {one.event_id: dict(one.effects) for one in facts}
    for event_id, row in _other_effects(cell):
        name = f"{cell.key.strategy}.{row.table}"
        effects[event_id][name] = (*effects[event_id].get(name, ()), row)
    return tuple(replace(one, effects=effects[one.event_id]) for one in facts)


def _other_effects(cell: RunningCell) -> Iterator[tuple[str | None, Row]]:
    for record in () if cell.output is None else cell.output.records():
        yield record.headers[CAUSE], Row("output", {"place": record.position})
    for process in cell.timeline.processes:
        for one in process.reached:
            if one.point == SMS:
                yield one.event_id, Row("sms", {"from": f"{process.role} {process.pid}"})

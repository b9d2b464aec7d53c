"""The inbox tables for one key, and the statements that read and change them at READ COMMITTED."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple


class Hold(NamedTuple):
    """A hold with a ``claim`` is ``due`` after its lease has expired."""

    claim: str
    due: bool


DUE, DEAD = Hold("", due=True), Hold("", due=False)


class Parked(NamedTuple):
    position: int
    event: int
    state: str


class Tables(NamedTuple):
    """Events are numbered from 0 in the order of the key. ``records`` is the inbox."""

    hold: Hold | None = None
    parked: tuple[Parked, ...] = ()
    records: frozenset[int] = frozenset()


# Statements are dataclasses, because tuples of different classes can be equal.


class Read:
    """Returns the committed rows of these tables, with the transaction's own changes. It takes no lock."""

    def __init__(self, *tables: str) -> None:
        self.tables = tables


class LockHold:
    """``SELECT ... FOR UPDATE``. It returns the hold, and locks nothing if there is none."""


@dataclass(frozen=True)
class InsertHold:
    """An upsert. With ``locks_existing=False``, it is ``ON CONFLICT DO NOTHING`` instead."""

    hold: Hold
    locks_existing: bool


@dataclass(frozen=True)
class UpdateHold:
    hold: Hold


@dataclass(frozen=True)
class DeleteHold:
    pass


@dataclass(frozen=True)
class InsertEvent:
    row: Parked


@dataclass(frozen=True)
class SetState:
    event: int
    state: str


@dataclass(frozen=True)
class DeleteEvents:
    events: frozenset[int]


@dataclass(frozen=True)
class InsertRecord:
    """Returns ``"new"``, ``"duplicate"`` or ``"held"``. With ``nowait``, it returns ``"locked"`` instead of waiting."""

    event: int
    unless_held: bool = False
    nowait: bool = False


@dataclass(frozen=True)
class Commit:
    """``effect`` is the event whose handler wrote in this transaction, and ``released`` the token whose claim ends."""

    effect: int | None = None
    released: str = ""


class Rollback:
    pass


Change = InsertHold | UpdateHold | DeleteHold | InsertEvent | SetState | DeleteEvents | InsertRecord


def apply_changes(tables: Tables, changes: Iterable[Change]) -> Tables:
    hold, parked, records = tables
    for change in changes:
        match change:
            case InsertHold():
                hold = hold or change.hold
            case UpdateHold():
                hold = hold and change.hold
            case DeleteHold():
                hold = None
            case InsertEvent(row):
                parked = tuple(sorted((*parked, row)))
            case SetState(event, state):
                parked = tuple(row._replace(state=state) if row.event == event else row for row in parked)
            case DeleteEvents(events):
                parked = tuple(row for row in parked if row.event not in events)
            case InsertRecord(event):
                records |= {event}
    return Tables(hold, parked, records)

"""Looking at dead letters: a page of them, their reasons, all about one. :mod:`.replay` sends them again."""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db.clock import aware
from pillarbox.db.raw_sql import chunked
from pillarbox.db.transactions import Transactions
from pillarbox.ops.overview import DeadLetter
from pillarbox.ops.replay import BATCH
from pillarbox.ops.sql import events, inspect
from pillarbox.ops.sql.dead import PAGE, DeadFilter, DeadRow, dead_rows
from pillarbox.ops.sql.deliveries import deliveries_of
from pillarbox.ops.sql.inspect import DeadLetterDetails
from pillarbox.ops.sql.replay import discard as discard_in_transaction

__all__ = [
    "DeadFilter",
    "DeadLetter",
    "DeadLetterDetails",
    "DeadLetterPage",
    "DeadReason",
    "DeadReasons",
    "by_reason",
    "details",
    "discard",
    "look_up",
    "page",
    "reason_id",
]

_NUMBERS: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|\d[\d,.]*")
_MOST_REASONS: Final = 1_000


class DeadLetterPage(NamedTuple):
    """Letters in the order in which they died first; ``next`` is where the following page begins, None at the end."""

    letters: list[DeadLetter]
    next: str | None


def page(connection: Connection, which: DeadFilter, *, limit: int, after: str | None = None) -> DeadLetterPage:
    """``limit`` letters behind the event ``after``, a few more when an event has several destinations.

    Work without its event (``row:<number>`` in place of the event id) is shown when nothing narrows the choice.
    """
    letters = inspect.dead_letters(connection, limit, after, which=None if which == DeadFilter() else which)
    return DeadLetterPage(letters, letters[-1].event_id if len(letters) >= limit else None)


def details(connection: Connection, event_id: str) -> DeadLetterDetails:
    """The message, its dead deliveries and its replays. DeadLetterNotFoundError (PB-050) when no delivery of it is dead."""
    return inspect.dead_letter(connection, event_id)


# By reason --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DeadReason:
    """Dead letters of one type and destination whose errors differ in numbers and ids at most.

    ``error`` and ``event_id`` are those of the first; ``common`` is what all their errors begin with, for a filter.
    ``event_type`` is None where the events are gone.
    """

    count: int
    event_type: str | None
    destination: str
    first_at: datetime
    last_at: datetime
    error: str
    event_id: str
    common: str


@dataclass(frozen=True, slots=True)
class DeadReasons:
    """The commonest first. Unless ``complete``, they are those of the oldest ``counted`` letters only."""

    reasons: tuple[DeadReason, ...]
    counted: int
    complete: bool


def reason_id(error: str) -> str:
    """A short name, the same for errors that differ in numbers and ids only."""
    return hashlib.sha256(_NUMBERS.sub("#", error).encode()).hexdigest()[:16]


def by_reason(connection: Connection, which: DeadFilter, *, seconds: float = 0.15) -> DeadReasons:
    """Dead letters in groups. It reads a page, and more for ``seconds`` or until it has a thousand groups."""
    deadline, counted, complete = time.monotonic() + seconds, 0, True
    groups: dict[tuple[str | None, str, str], DeadReason] = {}
    for row in dead_rows(connection, which, with_orphans=True):
        if len(groups) >= _MOST_REASONS or (counted >= PAGE and time.monotonic() > deadline):
            complete = False
            break
        name = (row.event_type, row.goes_to.name, reason_id(row.error))
        groups[name], counted = _with(groups.get(name), row), counted + 1
    return DeadReasons(tuple(sorted(groups.values(), key=lambda one: -one.count)), counted, complete)


def _with(group: DeadReason | None, row: DeadRow) -> DeadReason:
    at = aware(row.error_at)
    if group is None:
        return DeadReason(1, row.event_type, row.goes_to.name, at, at, row.error, row.name, row.error)
    common = os.path.commonprefix([group.common, row.error])  # noqa: RUF071 - these are no paths
    times = min(at, group.first_at), max(at, group.last_at)
    return DeadReason(group.count + 1, group.event_type, group.destination, *times, group.error, group.event_id, common)


# By name ----------------------------------------------------------------------------------------------------------


class Named(NamedTuple):
    """What names say: those of no dead letter, with what became of the event; those of a letter whose event is gone
    (``row:<number>``), which can only be discarded; and those of events whose work is gone, as good as dead letters."""

    not_dead: dict[str, str]
    without_event: list[str]
    without_work: list[str]


def look_up(connection: Connection, names: Sequence[str]) -> Named:
    """What is to be had by these names."""
    found = {row.name: row.event_id for row in dead_rows(connection, names)}
    states: dict[str, set[str]] = {name: set() for name in names if name not in found}
    for one in deliveries_of(connection, events.named(connection, [*states])):
        states.setdefault(one.event.event_id, set()).add(one.state.lower())
    return Named(
        {name: " and ".join(sorted(its)) or "no such event" for name, its in states.items() if its != {"orphan"}},
        [name for name in names if name in found and found[name] is None],
        [name for name, its in states.items() if its == {"orphan"}],
    )


def discard(tables: Transactions, names: Sequence[str], *, by: str, reason: str) -> int:
    """Give these dead letters or orphans up for good; returns how many deliveries. What waited behind them goes on."""
    some = partial(discard_in_transaction, by=by, reason=reason)
    return sum(tables.write(partial(some, event_ids=part)) for part in chunked(names, BATCH))

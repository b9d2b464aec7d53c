"""Replaying or discarding dead letters: they are counted first, and exactly those are taken."""

from __future__ import annotations

import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Final

from sqlalchemy import Connection

from pillarbox.clock import Clock, SystemClock
from pillarbox.db.clock import aware
from pillarbox.db.transactions import Transactions
from pillarbox.ops.sql.dead import PAGE, DeadFilter, DeadRow, dead_rows, may_have_arrived, numbered_rows
from pillarbox.ops.sql.deliveries import DeliveryState, deliveries_of
from pillarbox.ops.sql.events import numbered
from pillarbox.ops.sql.replay import check_name, discard_rows, replay_rows

BATCH: Final = 200
"""Deliveries in one transaction; fewer when the rate is lower, so that each second has its share."""
_LOOK_EVERY: Final = 0.2

Pause = Callable[[float], None]


@dataclass(frozen=True, slots=True)
class Counted:
    """Dead letters as they were when somebody counted them, ten bytes each; ``len`` says how many.

    ``died_by`` is when the last of them died. Given to :func:`count`, it names what is left of this set later, or in
    another process: nothing that has died since, or died again. ``may_have_arrived``: so many of them were sent before
    without an answer.
    """

    ids: Sequence[int] = field(repr=False)
    dests: Sequence[int] = field(repr=False)
    died_by: datetime | None
    may_have_arrived: int

    def __len__(self) -> int:
        return len(self.ids)

    def __getitem__(self, part: slice) -> Counted:
        return replace(self, ids=self.ids[part], dests=self.dests[part])


def count(connection: Connection, which: DeadFilter | Sequence[str], *, died_by: datetime | None = None) -> Counted:
    """The dead letters of a filter or of these event ids; with ``died_by``, those that were dead by then."""
    rows = (row for row in dead_rows(connection, which) if died_by is None or aware(row.error_at) <= died_by)
    return count_rows(connection, rows)


def count_rows(connection: Connection, found: Iterable[DeadRow]) -> Counted:
    """The same of rows that the caller has chosen."""
    ids, dests, last, doubtful, rows = array("q"), array("h"), None, 0, iter(found)
    while page := list(islice(rows, PAGE)):
        ids.extend(row.id for row in page)
        dests.extend(row.destination_no for row in page)
        newest = aware(max(row.error_at for row in page))
        last = max(newest, last or newest)
        doubtful += may_have_arrived(connection, page)
    return Counted(ids, dests, last, doubtful)


def replay(
    tables: Transactions,
    letters: Counted,
    *,
    by: str,
    reason: str,
    rate: float = 500.0,
    clock: Clock | None = None,
    pause: Pause = time.sleep,
) -> Iterator[int]:
    """Send them again, ``rate`` a second (0: no limit); yields the number of deliveries after each committed batch.

    One that somebody else has replayed or discarded meanwhile is passed over, even if it is dead again. Ending it early
    leaves what was yielded replayed and the rest dead. ConfigError (PB-001) when ``by`` is empty or too long.
    """
    check_name(by)
    time_source = clock or SystemClock()
    for part in _parts(letters, BATCH if rate <= 0 else max(1, min(BATCH, int(rate)))):
        began = time_source.monotonic()  # of each batch: after a stall it does not hurry to catch up
        if moved := tables.write(partial(_change, letters=part, how=partial(replay_rows, by=by, reason=reason))):
            yield moved
            if rate > 0:
                pause(max(0.0, began + moved / rate - time_source.monotonic()))


def discard(tables: Transactions, letters: Counted, *, by: str, reason: str) -> int:
    """Give them up for good; returns how many deliveries. What waited behind them goes on."""
    check_name(by)
    how = partial(discard_rows, by=by, reason=reason)
    return sum(tables.write(partial(_change, letters=part, how=how)) for part in _parts(letters, BATCH))


def unsent_first(tables: Transactions, letters: Counted, seconds: float) -> DeliveryState | None:
    """After a replay of ``letters[:1]``, wait for the broker's word. None: it was sent; else where it stands."""
    deadline = time.monotonic() + seconds
    while True:
        found = tables.read(lambda c: deliveries_of(c, numbered(c, [letters.ids[0]])))
        one = next((one for one in found if one.destination_no == letters.dests[0]), None)
        if one is None or one.state == "SENT":  # with `keep = 0`, an event goes when it is sent
            return None
        if one.state in ("DEAD", "DISCARDED") or time.monotonic() > deadline:
            return one
        time.sleep(_LOOK_EVERY)


def _parts(letters: Counted, size: int) -> Iterator[Counted]:
    return (letters[start : start + size] for start in range(0, len(letters), size))


def _change(connection: Connection, letters: Counted, how: Callable[[Connection, Sequence[DeadRow]], int]) -> int:
    assert letters.died_by is not None
    wanted = set(zip(letters.ids, letters.dests, strict=True))
    rows = numbered_rows(connection, letters.ids)
    return how(
        connection, [r for r in rows if (r.id, r.destination_no) in wanted and aware(r.error_at) <= letters.died_by]
    )

"""What a pruner would do now: found by the same statements, without locks, and changing nothing."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db import clock
from pillarbox.db.event_rows import ENDED, PruneDialect, dialect_of
from pillarbox.db.inspection import detect_capabilities
from pillarbox.db.raw_sql import fetch
from pillarbox.db.transactions import Transactions
from pillarbox.ops.sql import inspect
from pillarbox.retention.policy import Keep
from pillarbox.retention.selection import Bounds, bounds, ended_after, receipts_after, removable, removable_ended

_PAGE: Final = 1_000


class StateCount(NamedTuple):
    """Deliveries in a state, the age in seconds of the oldest (SENT: since it was sent; None: no age), and how many
    whole events among them would go."""

    deliveries: int
    oldest_age: float | None
    would_go: int


class Preview(NamedTuple):
    """By state; the events that would go altogether; the batches that takes."""

    states: dict[str, StateCount]
    events: int
    batches: int


def preview(tables: Transactions, keep: Keep, *, batch: int) -> Preview:
    """Count. It walks once along the old receipts, in short reads of 1,000 events each."""
    dialect = dialect_of(tables.read(detect_capabilities))
    limits = tables.read(partial(bounds, dialect=dialect, keep=keep))
    going = {
        "SENT": _sent(tables, dialect, limits)
        + (tables.read(partial(old_events, bounds=limits)) if limits.ranges else 0)
    }
    if keep.dead is not None:
        going |= {state: _ended(tables, dialect, state, limits) for state in ENDED}
    counts = tables.read(inspect.overview).counts
    ages = tables.read(_oldest)
    states = {state: StateCount(count, ages.get(state), going.get(state, 0)) for state, count in counts.items()}
    return Preview(states, sum(going.values()), sum(-(-count // batch) for count in going.values()))


def _sent(tables: Transactions, dialect: PruneDialect, limits: Bounds) -> int:
    def page(connection: Connection, after: int) -> tuple[int, int | None]:
        seen = receipts_after(connection, dialect, after, limits, _PAGE)
        found = removable(connection, dialect, seen, limits, lock=False)
        return len(found.events), seen[-1].id if len(seen) == _PAGE else None

    return _walked(tables, page)


def _ended(tables: Transactions, dialect: PruneDialect, state: str, limits: Bounds) -> int:
    def page(connection: Connection, after: int) -> tuple[int, int | None]:
        rows = ended_after(connection, dialect, state, after, limits, _PAGE)
        ids = sorted({number for number, old in rows if old})
        found = removable_ended(connection, dialect, ids, limits, lock=False)
        return len(found.events), rows[-1][0] if len(rows) >= _PAGE else None

    return _walked(tables, page)


def _walked(tables: Transactions, page: Callable[..., tuple[int, int | None]]) -> int:
    total = 0
    after: int | None = 0
    while after is not None:
        count, after = tables.read(partial(page, after=after))
        total += count
    return total


def _oldest(connection: Connection) -> dict[str, float]:
    parked = clock.age(connection, "MIN(error_at)")
    sent = clock.age(connection, "sent_at")
    rows = [
        *fetch(connection, f"SELECT state, {parked} FROM outbox_parked GROUP BY state"),
        *fetch(connection, f"SELECT 'SENT', {sent} FROM outbox_receipt ORDER BY id, destination_no LIMIT 1"),
    ]
    return {state: float(age) for state, age in rows if age is not None}


def old_events(connection: Connection, bounds: Bounds) -> int:
    """How many events in ranges a run with these bounds would remove."""
    sql = (
        f"SELECT SUM(LEAST(last_id + 1, {bounds.end:d}) - first_id) FROM outbox_range"
        f" WHERE last_id <= {bounds.end:d} AND sent_at <= '{bounds.sent_until}'"
    )
    return int(fetch(connection, sql)[0][0] or 0)

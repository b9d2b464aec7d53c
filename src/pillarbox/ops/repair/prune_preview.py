"""Count the events that a pruner would delete now. This uses the pruner's queries, without locks or changes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.core.retention.consumer_delays import Waits
from pillarbox.core.retention.sql.archive import require_no_other_archive
from pillarbox.core.retention.sql.selection import (
    PruneScope,
    find_prunable_dead,
    find_prunable_sent,
    read_scope,
    scan_dead_letters,
    scan_receipts,
)
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.sql.facts import count_deliveries, read_oldest_ages
from pillarbox.support.config.models import RetentionConfig

_PAGE_SIZE: Final = 1_000


class StateCount(NamedTuple):
    """The deliveries in one state.

    Attributes:
        deliveries: The number of deliveries.
        oldest_age: The age of the oldest delivery in seconds, or None if unknown. For SENT, the time since publishing.
        would_delete: The number of events in this state that would be deleted.
    """

    deliveries: int
    oldest_age: float | None
    would_delete: int


class Preview(NamedTuple):
    """The counts by state, the total number of events that would be deleted, and the number of batches needed."""

    states: dict[str, StateCount]
    events: int
    batches: int


def preview(database: Transactions, retention: RetentionConfig, waits: Waits | None = None) -> Preview:
    """Count the events whose retention period has expired, in short reads of 1,000 events each.

    ``waits`` says by how much consumers extend that period.
    """
    database.read(partial(require_no_other_archive, retention=retention))
    scope = database.read(partial(read_scope, retention=retention, waits=waits))
    prunable = {"SENT": _sum_pages(database, partial(_count_sent_page, scope=scope))}
    for state in scope.expiring_states:
        prunable[state] = _sum_pages(database, partial(_count_dead_page, state=state, scope=scope))

    counts = database.read(count_deliveries)
    ages = database.read(read_oldest_ages)
    states = {state: StateCount(count, ages.get(state), prunable.get(state, 0)) for state, count in counts.items()}
    batches = sum(-(-count // retention.batch) for count in prunable.values())  # The division rounds up.
    return Preview(states, events=sum(prunable.values()), batches=batches)


def _sum_pages(database: Transactions, count_page: Callable[..., tuple[int, int | None]]) -> int:
    """Add up the counts of all pages. `count_page` returns (count, last row ID). The ID is None on the last page."""
    total = 0
    after: int | None = 0
    while after is not None:
        count, after = database.read(partial(count_page, after=after))
        total += count
    return total


def _count_sent_page(connection: Connection, after: int, scope: PruneScope) -> tuple[int, int | None]:
    page = scan_receipts(connection, after, scope, _PAGE_SIZE)
    events = find_prunable_sent(connection, page, scope, lock=False).events
    if len(page) != _PAGE_SIZE:
        return len(events), None
    return len(events), page[-1].id


def _count_dead_page(connection: Connection, after: int, state: str, scope: PruneScope) -> tuple[int, int | None]:
    page = scan_dead_letters(connection, state, after, scope, _PAGE_SIZE)
    ids = sorted({row_id for row_id, is_expired in page if is_expired})
    events = find_prunable_dead(connection, ids, scope, lock=False).events
    if len(page) != _PAGE_SIZE:
        return len(events), None

    last_id, _ = page[-1]
    return len(events), last_id

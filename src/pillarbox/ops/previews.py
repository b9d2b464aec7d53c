"""Show which deliveries a dashboard action would affect. Nothing here changes the database.

A delivery is one event for one destination. After a delivery fails, a hold blocks the later deliveries with the same
key, which are then "held".
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from sqlalchemy import Connection

from pillarbox.db.orphans import find_known_orphans
from pillarbox.db.transactions import Transactions
from pillarbox.ops.dead_letters import DeadLetterSnapshot, build_snapshot, reason_id
from pillarbox.ops.sql import events, holds
from pillarbox.ops.sql.dead_letters import DeadLetterFilter, DeadLetterRow, iter_dead_rows
from pillarbox.ops.sql.deliveries import DeliveryState, find_orphans_in_window, read_deliveries, read_row_ids_due_next
from pillarbox.ops.sql.holds import HeldKey
from pillarbox.ops.sql.repair import ordering_key_of

MAX_DELIVERIES: Final = 2_000
MAX_HELD_COUNTED: Final = 10_000
MAX_EXAMPLES: Final = 8
_MAX_ROWS_SCANNED: Final = 50_000
_SEARCH_TIMEOUT: Final = 2.0


@dataclass(frozen=True, slots=True)
class DeadLetterPreview:
    """The dead letters that a replay or discard would affect.

    Attributes:
        content: The headers and payload of the first example.
        held_events: The number of deliveries (not events) that the dead letters block.
        held_keys: The number of distinct keys among the held deliveries.
    """

    letters: DeadLetterSnapshot
    examples: Sequence[DeadLetterRow]
    content: events.EventContent | None
    held_events: int
    held_keys: int


def preview_dead_letters(
    connection: Connection, selection: DeadLetterFilter | Sequence[str], destination: str, reason: str
) -> DeadLetterPreview:
    """Preview a destination's oldest dead letters.

    If `reason` is not empty, include only the dead letters whose error has that `reason_id`.
    """
    scanned = islice(iter_dead_rows(connection, selection), _MAX_ROWS_SCANNED)
    matches = (row for row in scanned if row.destination.name == destination and reason in ("", reason_id(row.error)))
    rows = list(islice(matches, MAX_DELIVERIES))
    held = holds.read_held_rows(connection, map(ordering_key_of, rows), MAX_HELD_COUNTED)
    content = events.read_content(connection, rows[0].id) if rows else None
    held_keys = len({key for key, _ in held})
    return DeadLetterPreview(build_snapshot(connection, rows), rows[:MAX_EXAMPLES], content, len(held), held_keys)


def preview_hold(connection: Connection, key: str, destination: str) -> tuple[HeldKey | None, list[DeliveryState]]:
    """Return the hold on a key and its first deliveries: the one that failed, followed by those held behind it."""
    hold = next(iter(holds.read_holds_on_key(connection, key, destination)), None)
    if hold is None:
        return None, []
    held = holds.read_held_rows(connection, holds.find_by_key(connection, key, destination), MAX_EXAMPLES)
    rows = {
        *events.get_by_event_ids(connection, [hold.head_event_id or ""]),
        *events.get_by_row_ids(connection, [row_id for _, row_id in held]),
    }
    deliveries = read_deliveries(connection, sorted(rows))
    return hold, [delivery for delivery in deliveries if delivery.destination.name == destination]


def preview_orphans(transactions: Transactions) -> list[DeliveryState]:
    """Return the oldest orphans, which are deliveries that are neither queued nor published.

    The search covers only the range of row IDs in which `find_known_orphans` finds orphans.
    """
    known_orphans, deadline = transactions.read(find_known_orphans), time.monotonic() + _SEARCH_TIMEOUT
    row_ids = range(known_orphans.first_id, known_orphans.last_id + 1) if known_orphans else range(0)
    orphans: list[DeliveryState] = []
    for _, batch in events.scan_oldest_first(transactions, row_ids, find_orphans_in_window):
        orphans += sorted(batch)
        if len(orphans) >= MAX_DELIVERIES or time.monotonic() > deadline:
            break
    return orphans[:MAX_DELIVERIES]


def list_due_next(connection: Connection, state: str, limit: int = 25) -> list[DeliveryState]:
    """Return the deliveries in `state` ("RETRY" or "SCHEDULED") that are due first."""
    row_ids = read_row_ids_due_next(connection, state, limit)
    rows = sorted(events.get_by_row_ids(connection, row_ids), key=lambda event: row_ids.index(event.id))
    return [delivery for delivery in read_deliveries(connection, rows) if delivery.state == state]

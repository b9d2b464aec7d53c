"""What an action would take, and what would follow from it. Nothing here changes anything."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from sqlalchemy import Connection

from pillarbox.db.transactions import Transactions
from pillarbox.ops.dead_letters import reason_id
from pillarbox.ops.replay import Counted, count_rows
from pillarbox.ops.sql import events, holds, one_event, waiting
from pillarbox.ops.sql.dead import DeadFilter, DeadRow, dead_rows
from pillarbox.ops.sql.deliveries import DeliveryState, deliveries_of
from pillarbox.ops.sql.holds import HeldKey
from pillarbox.ops.sql.orphan_watch import known_orphans
from pillarbox.ops.sql.replay import ordering_key_of
from pillarbox.ops.sql.requeue import orphans_in
from pillarbox.ops.windows import oldest_first

MOST: Final = 2_000
"""Deliveries in one preview."""
MOST_BEHIND: Final = 10_000
EXAMPLES: Final = 8
_SEARCHED: Final = 50_000
_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True)
class DeadPreview:
    """``content`` is that of the first example. ``behind``: deliveries that wait for them, of so many ``keys``."""

    letters: Counted
    examples: Sequence[DeadRow]
    content: one_event.Content | None
    behind: int
    keys: int


def dead(connection: Connection, which: DeadFilter | Sequence[str], destination: str, reason: str) -> DeadPreview:
    """The oldest dead letters for a destination; with ``reason``, those whose errors have this :func:`.reason_id`."""
    found = (row for row in islice(dead_rows(connection, which), _SEARCHED) if row.goes_to.name == destination)
    rows = list(islice((row for row in found if reason in ("", reason_id(row.error))), MOST))
    behind = waiting.held_behind(connection, map(ordering_key_of, rows), MOST_BEHIND)
    content = one_event.content(connection, rows[0].id) if rows else None
    return DeadPreview(count_rows(connection, rows), rows[:EXAMPLES], content, len(behind), len(dict(behind)))


def hold(connection: Connection, key: str, destination: str) -> tuple[HeldKey | None, list[DeliveryState]]:
    """The hold of a key, and its first events: the head, then those behind it."""
    found = next((one for one in holds.held_keys(connection, destination, 4, key) if one.key == key), None)
    if found is None:
        return None, []
    behind = waiting.held_behind(connection, holds.streams_of_key(connection, key, destination), EXAMPLES)
    rows = {
        *events.named(connection, [found.head_event_id or ""]),
        *events.numbered(connection, [n for _, n in behind]),
    }
    return found, [one for one in deliveries_of(connection, sorted(rows)) if one.destination.name == destination]


def orphans(tables: Transactions) -> list[DeliveryState]:
    """The oldest of the orphans that a diagnosis knows of."""
    known, found, deadline = tables.read(known_orphans), list[DeliveryState](), time.monotonic() + _SECONDS
    for _, some in oldest_first(tables, range(known.first_id, known.last_id + 1) if known else range(0), orphans_in):
        found += sorted(some)
        if len(found) >= MOST or time.monotonic() > deadline:
            break
    return found[:MOST]


def due_next(connection: Connection, state: str, limit: int = 25) -> list[DeliveryState]:
    """The deliveries in RETRY or SCHEDULED whose time comes first."""
    ids = waiting.due_next(connection, state, limit)
    rows = sorted(events.numbered(connection, ids), key=lambda one: ids.index(one.id))
    return [one for one in deliveries_of(connection, rows) if one.state == state]

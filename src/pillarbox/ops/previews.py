"""Show which deliveries a dashboard action would affect. Nothing here changes the database."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from sqlalchemy import Connection

from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.inspection import has_table
from pillarbox.db.queries.orphans import find_known_orphans
from pillarbox.db.schema import inbox_hold
from pillarbox.ops.dead_letters import (
    ConsumerSnapshot,
    DeadLetter,
    DeadLetterGroups,
    DeadLetterSnapshot,
    build_snapshot,
    from_outbox_row,
    from_parked_row,
    group_by_reason,
    list_consumers_with_dead_letters,
    reason_id,
)
from pillarbox.ops.holds import HeldPage, list_holds
from pillarbox.ops.sql import consumer_dead_letters, events, holds
from pillarbox.ops.sql.dead_letters import DeadLetterFilter, iter_dead_rows
from pillarbox.ops.sql.deliveries import DeliveryState, find_orphans_in_window, read_deliveries, read_row_ids_due_next
from pillarbox.ops.sql.holds import HeldKey
from pillarbox.ops.sql.repair import ordering_key_of
from pillarbox.schemas.payloads import format_as_json

MAX_DELIVERIES: Final = 2_000
MAX_HELD_COUNTED: Final = 10_000
MAX_EXAMPLES: Final = 8
MAX_GROUPS_SHOWN: Final = 50
_PAYLOAD_PREVIEW_BYTES: Final = 2_048
_MAX_ROWS_SCANNED: Final = 50_000
_SEARCH_TIMEOUT: Final = 2.0


@dataclass(frozen=True, slots=True)
class DeadLetterPreview:
    """The dead letters that a replay or discard would affect.

    Attributes:
        content: The headers and payload of the first example.
        held_events: The number of deliveries (not events) that the dead letters block.
        held_keys: The number of distinct keys among the held deliveries.
        traceback: The traceback of the first example, if a consumer's handler failed.
    """

    letters: DeadLetterSnapshot
    examples: Sequence[DeadLetter]
    content: events.EventContent | None
    held_events: int
    held_keys: int
    traceback: str = ""


def preview_dead_letters(
    connection: Connection,
    selection: DeadLetterFilter | Sequence[str],
    destination: str,
    reason: str,
    consumer: str | None = None,
) -> DeadLetterPreview:
    """Preview a destination's oldest dead letters.

    If `reason` is not empty, include only the dead letters whose error has that `reason_id`.
    """
    if consumer is not None:
        return _preview_for_consumer(connection, consumer, selection, reason)
    scanned = islice(iter_dead_rows(connection, selection), _MAX_ROWS_SCANNED)
    matches = (row for row in scanned if row.destination.name == destination and reason in ("", reason_id(row.error)))
    rows = list(islice(matches, MAX_DELIVERIES))
    held = holds.read_held_rows(connection, map(ordering_key_of, rows), MAX_HELD_COUNTED)
    content = events.read_content(connection, rows[0].id) if rows else None
    held_keys = len({key for key, _ in held})
    examples = [from_outbox_row(row) for row in rows[:MAX_EXAMPLES]]
    return DeadLetterPreview(build_snapshot(connection, rows), examples, content, len(held), held_keys)


def _preview_for_consumer(
    connection: Connection, consumer: str, selection: DeadLetterFilter | Sequence[str], reason: str
) -> DeadLetterPreview:
    scanned = consumer_dead_letters.iter_dead_rows(connection, consumer, selection)  # A consumer limits their number.
    rows = list(islice((row for row in scanned if reason in ("", reason_id(row.error))), MAX_DELIVERIES))
    held = consumer_dead_letters.count_held(connection, consumer, [row.key_hash for row in rows])
    content, traceback = None, ""
    if rows and (message := consumer_dead_letters.read_message(connection, consumer, rows[0].event_id)):
        as_json = format_as_json(message.content_type, message.payload)
        shown = (as_json or message.payload)[:_PAYLOAD_PREVIEW_BYTES]
        json_size = len(as_json) if as_json else None
        content = events.EventContent(message.content_type, message.headers, len(message.payload), shown, json_size)
        traceback = "".join(consumer_dead_letters.read_tracebacks(connection, consumer, [message.event_id]).values())
    examples = [from_parked_row(row, consumer) for row in rows[:MAX_EXAMPLES]]
    return DeadLetterPreview(ConsumerSnapshot.of(consumer, rows), examples, content, sum(held), len(held), traceback)


@dataclass(frozen=True, slots=True)
class ConsumerReasons:
    """A consumer's dead letters grouped by error, with the tracebacks of the groups' examples by event ID."""

    groups: DeadLetterGroups
    tracebacks: Mapping[str, str]


def group_for_consumers(connection: Connection, timeout: float) -> list[ConsumerReasons]:
    """Group the dead letters of each consumer in this database. `timeout` applies to each consumer."""
    results = []
    for consumer in list_consumers_with_dead_letters(connection):
        groups = group_by_reason(connection, DeadLetterFilter(), timeout=timeout, consumer=consumer)
        examples = [group.event_id for group in groups.reasons[:MAX_GROUPS_SHOWN]]
        results.append(ConsumerReasons(groups, consumer_dead_letters.read_tracebacks(connection, consumer, examples)))
    return results


def list_consumer_holds(connection: Connection, limit: int) -> list[HeldPage]:
    """Return the oldest holds of each consumer in this database, which does not need to have an inbox."""
    consumers = consumer_dead_letters.list_consumers(connection) if has_table(connection, inbox_hold.name) else []
    return [list_holds(connection, destination=None, limit=limit, consumer=name) for name in consumers]


def preview_hold(
    connection: Connection, key: str, destination: str, consumer: str | None = None
) -> tuple[HeldKey | None, list[DeliveryState]]:
    """Return the hold on a key. For the relay, also return the delivery that failed and the first ones behind it."""
    if consumer is not None:
        page = list_holds(connection, destination=destination, limit=1, key=key, consumer=consumer)
        return next(iter(page.keys), None), []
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
    """Return the oldest orphans.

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

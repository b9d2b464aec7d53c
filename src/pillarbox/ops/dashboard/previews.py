"""Show which deliveries a dashboard action would affect. Nothing here changes the database."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.relay.sql.repair.changes import ordering_key_of
from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.sql import events
from pillarbox.db.sql.deliveries import (
    DeliveryState,
    find_orphans_in_window,
    read_deliveries,
    read_row_ids_due_next,
)
from pillarbox.db.sql.orphans import find_known_orphans
from pillarbox.effects.sql.records import find_steps_in_doubt
from pillarbox.events.partitions import UNORDERED
from pillarbox.ops.repair import effects
from pillarbox.ops.repair.actions import FailureSnapshot, prepend_held, record_rows
from pillarbox.ops.sql import consumer_failures, holds, inbox
from pillarbox.ops.sql.failure_groups import (
    FailureGroups,
    FailureSummary,
    Selection,
    group_failures,
    iter_rows,
    summarize,
)

MAX_DELIVERIES: Final = 2_000
MAX_HELD_COUNTED: Final = 10_000
MAX_GROUPED: Final = 1_000
MAX_EXAMPLES: Final = 8
MAX_GROUPS_SHOWN: Final = 50
_PAYLOAD_PREVIEW_BYTES: Final = 2_048
_MAX_ROWS_SCANNED: Final = 50_000
_SEARCH_TIMEOUT: Final = 2.0


@dataclass(frozen=True, slots=True)
class FailurePreview:
    """The failures that a replay or discard would affect.

    Attributes:
        groups: All of the failures, grouped by error.
        held: The held events in `snapshot`, counted by consumer, destination and type.
        content: The headers and payload of the first example.
        held_events: The number of deliveries (not events) that the failures block.
        held_keys: The number of distinct keys among the held deliveries.
        released: The number of dead letters that later events of their keys may have overtaken.
        traceback: The traceback of the first example, if a consumer's handler failed.
        in_doubt: The number of failures that have an effect in doubt.
        correctable: The effects of the first example whose result an operator has entered.
    """

    snapshot: FailureSnapshot
    examples: Sequence[FailureSummary]
    groups: FailureGroups
    held: Counter[tuple[str | None, str, str]]
    content: events.EventContent | None = None
    held_events: int = 0
    held_keys: int = 0
    released: int = 0
    traceback: str = ""
    in_doubt: int = 0
    correctable: Sequence[inbox.EffectRow] = ()


def preview_failures(
    connection: Connection,
    consumer: str | None,
    selection: Selection,
    only: Callable[[FailureSummary], bool],
    with_held: bool,
) -> FailurePreview:
    """Preview the oldest failures of a consumer or of the relay, for which `only` returns True.

    `with_held` adds the events that are held behind them. Those come first, so a failure that does not fit within
    `MAX_DELIVERIES` keeps holding the rest.
    """
    scanned = islice(iter_rows(connection, consumer, selection), None if consumer else _MAX_ROWS_SCANNED)
    rows = list(islice((row for row in scanned if only(summarize(row))), MAX_DELIVERIES))
    selected = prepend_held(connection, rows) if with_held else rows
    snapshot, grouper = record_rows(connection, consumer, islice(selected, MAX_DELIVERIES))

    preview = FailurePreview(snapshot, list(map(summarize, rows[:MAX_EXAMPLES])), grouper.result(), grouper.held)
    if not rows:
        return preview
    if consumer:
        return _add_consumer_details(connection, preview, consumer, rows)

    held = holds.read_held_rows(connection, map(ordering_key_of, rows), MAX_HELD_COUNTED)
    return replace(
        preview,
        content=events.read_content(connection, rows[0].id),
        held_events=len(held),
        held_keys=len({key for key, _ in held}),
        released=holds.count_released(connection, rows),
    )


def _add_consumer_details(
    connection: Connection, preview: FailurePreview, consumer: str, rows: Sequence[consumer_failures.ConsumerFailureRow]
) -> FailurePreview:
    event_id = rows[0].event_id
    content = None
    if message := consumer_failures.read_message(connection, consumer, event_id):
        shown = message.payload[:_PAYLOAD_PREVIEW_BYTES]
        content = events.EventContent(message.content_type, message.headers, len(message.payload), shown)

    held = consumer_failures.count_held(connection, consumer, [row.key_hash for row in rows])
    stopped_by_doubt = [row for row in rows if row.cause == "effect-in-doubt"]
    calls = [call for call in inbox.find_effects(connection, event_id) if call.consumer == consumer]
    return replace(
        preview,
        content=content,
        held_events=sum(held),
        held_keys=len(held),
        released=sum(row.key is not None and row.key_hash >= UNORDERED for row in rows),
        traceback=consumer_failures.read_tracebacks(connection, consumer, [event_id]).get(event_id, ""),
        in_doubt=sum(bool(find_steps_in_doubt(connection, consumer, row.event_id)) for row in stopped_by_doubt),
        correctable=[call for call in calls if effects.find_correctable(connection, call.effect_id)],
    )


@dataclass(frozen=True, slots=True)
class ConsumerReasons:
    """A consumer's failures grouped by error, with the tracebacks of the groups' examples by event ID."""

    groups: FailureGroups
    tracebacks: Mapping[str, str]


def group_for_consumers(connection: Connection) -> list[ConsumerReasons]:
    """Group the failures of each consumer in this database."""
    results = []
    for consumer in consumer_failures.list_consumers(connection):
        groups = group_failures(connection, consumer, FailureFilter(), limit=MAX_GROUPED)
        examples = [group.event_id for group in groups.reasons[:MAX_GROUPS_SHOWN]]
        results.append(ConsumerReasons(groups, consumer_failures.read_tracebacks(connection, consumer, examples)))
    return results


def preview_orphans(transactions: Transactions) -> list[DeliveryState]:
    """Return the oldest orphans.

    The search covers only the range of row IDs in which `find_known_orphans` finds orphans.
    """
    known_orphans = transactions.read(find_known_orphans)
    deadline = time.monotonic() + _SEARCH_TIMEOUT
    row_ids = range(known_orphans.first_id, known_orphans.last_id + 1) if known_orphans else range(0)

    orphans: list[DeliveryState] = []
    for _, batch in events.scan_oldest_first(transactions, row_ids, find_orphans_in_window):
        orphans += sorted(batch)
        if len(orphans) >= MAX_DELIVERIES or time.monotonic() > deadline:
            break

    return orphans[:MAX_DELIVERIES]


def list_scheduled(connection: Connection) -> list[DeliveryState]:
    """Return the scheduled deliveries that are due first."""
    row_ids = read_row_ids_due_next(connection, "SCHEDULED", limit=25)
    rows = sorted(events.get_by_row_ids(connection, row_ids), key=lambda event: row_ids.index(event.id))
    return [delivery for delivery in read_deliveries(connection, rows) if delivery.state == "SCHEDULED"]

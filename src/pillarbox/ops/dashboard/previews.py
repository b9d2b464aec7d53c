"""Show which deliveries a dashboard action would affect. Nothing here changes the database."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.relay.sql.repair.changes import ordering_key_of
from pillarbox.core.relay.sql.repair.failures import FailureFilter, iter_failed_rows
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.sql import events
from pillarbox.db.sql.deliveries import (
    DeliveryState,
    find_orphans_in_window,
    read_deliveries,
    read_row_ids_due_next,
)
from pillarbox.db.sql.orphans import find_known_orphans
from pillarbox.events.partitions import UNORDERED
from pillarbox.ops.repair.actions import ConsumerSnapshot, FailureSnapshot, RelayFailureSnapshot
from pillarbox.ops.sql import consumer_failures, holds
from pillarbox.ops.sql.audit import name_events
from pillarbox.ops.sql.failure_groups import (
    FailureGroups,
    FailureSummary,
    Grouper,
    from_outbox_row,
    from_parked_row,
    group_consumer_failures,
    reason_id,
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
        named_events: The first event IDs and the number of the others, for the audit log.
        content: The headers and payload of the first example.
        held_events: The number of deliveries (not events) that the failures block.
        held_keys: The number of distinct keys among the held deliveries.
        released: The number of dead letters that later events of their keys may have overtaken.
        traceback: The traceback of the first example, if a consumer's handler failed.
    """

    snapshot: FailureSnapshot
    examples: Sequence[FailureSummary]
    groups: FailureGroups
    named_events: str
    content: events.EventContent | None
    held_events: int
    held_keys: int
    released: int
    traceback: str = ""


def preview_relay_failures(
    connection: Connection, selection: FailureFilter | Sequence[str], destination: str, reason: str
) -> FailurePreview:
    """Preview a destination's oldest failures.

    If `reason` is not empty, include only the failures whose error has that `reason_id`.
    """
    scanned = islice(iter_failed_rows(connection, selection), _MAX_ROWS_SCANNED)
    matches = (row for row in scanned if row.destination.name == destination and reason in ("", reason_id(row.error)))
    rows = list(islice(matches, MAX_DELIVERIES))

    held = holds.read_held_rows(connection, map(ordering_key_of, rows), MAX_HELD_COUNTED)
    content = events.read_content(connection, rows[0].id) if rows else None
    held_keys = len({key for key, _ in held})
    failures = [from_outbox_row(row) for row in rows]
    return FailurePreview(
        snapshot=RelayFailureSnapshot.of(connection, rows),
        examples=failures[:MAX_EXAMPLES],
        groups=_group(failures),
        named_events=name_events([failure.event_id for failure in failures]),
        content=content,
        held_events=len(held),
        held_keys=held_keys,
        released=holds.count_released(connection, rows),
    )


def preview_consumer_failures(
    connection: Connection, consumer: str, selection: FailureFilter | Sequence[str], reason: str
) -> FailurePreview:
    """Like `preview_relay_failures`, for a consumer."""
    scanned = consumer_failures.iter_failed_rows(connection, consumer, selection)  # A consumer limits their number.
    matches = (row for row in scanned if reason in ("", reason_id(row.error)))
    rows = list(islice(matches, MAX_DELIVERIES))
    held = consumer_failures.count_held(connection, consumer, [row.key_hash for row in rows])

    content = None
    traceback = ""
    message = consumer_failures.read_message(connection, consumer, rows[0].event_id) if rows else None
    if message:
        shown = message.payload[:_PAYLOAD_PREVIEW_BYTES]
        content = events.EventContent(message.content_type, message.headers, len(message.payload), shown)
        traceback = "".join(consumer_failures.read_tracebacks(connection, consumer, [message.event_id]).values())

    failures = [from_parked_row(row) for row in rows]
    return FailurePreview(
        snapshot=ConsumerSnapshot.of(consumer, rows),
        examples=failures[:MAX_EXAMPLES],
        groups=_group(failures),
        named_events=name_events([failure.event_id for failure in failures]),
        content=content,
        held_events=sum(held),
        held_keys=len(held),
        released=sum(row.key is not None and row.key_hash >= UNORDERED for row in rows),
        traceback=traceback,
    )


def _group(failures: Sequence[FailureSummary]) -> FailureGroups:
    grouper = Grouper()
    for failure in failures:
        grouper.add(failure)
    return grouper.result()


@dataclass(frozen=True, slots=True)
class ConsumerReasons:
    """A consumer's failures grouped by error, with the tracebacks of the groups' examples by event ID."""

    groups: FailureGroups
    tracebacks: Mapping[str, str]


def group_for_consumers(connection: Connection) -> list[ConsumerReasons]:
    """Group the failures of each consumer in this database."""
    results = []
    for consumer in consumer_failures.list_consumers(connection):
        groups = group_consumer_failures(connection, consumer, FailureFilter(), limit=MAX_GROUPED)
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

"""Find the events that can be deleted safely.

A receipt *expires* after the retention period. An event can be deleted when every destination has an expired receipt,
unless the event has been requeued, or a consumer of a destination may not have had it. If dead letters have a retention
period, a destination may have an expired dead letter (discarded or not) instead of an expired receipt.

To avoid deadlocks, these queries and all other code lock rows in the order: hold, parked row, event, receipt.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from functools import cache
from typing import Final, NamedTuple

from sqlalchemy import Connection, bindparam, text, update

from pillarbox.core.relay.sql.statements import HOLDS, PARKED
from pillarbox.core.relay.store import EVERY_KEY, OrderingKey
from pillarbox.core.retention.consumer_delays import Waits
from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.dialects.base import KeyIndex
from pillarbox.db.raw_sql import chunked, fetch, fetch_value
from pillarbox.db.schema import outbox_hold
from pillarbox.db.sql.event_rows import (
    DEAD_STATES,
    EVENTS,
    IDS_PER_STATEMENT,
    PARKED_BY_STATE,
    WAITING_STATES,
    EventSummary,
    as_keys,
    delete_rows,
    detect_lock_clause,
    find_existing_ids,
    find_queued_ids,
    parse_more_destinations,
    quote_states,
    read_events,
    read_highest_id,
    read_partition_count,
)
from pillarbox.support.config.models import RetentionConfig

_LONGEST_DELAY: Final = 30 * 365 * 86_400.0  # Databases have no infinite interval.
_KEYS_PER_STATEMENT: Final = 250
_MAX_READY_ROWS: Final = 500  # `_find_holds_with_ready_rows` reads at most this many rows per partition.

_PARKED_KEY_COLUMNS: Final = ", ".join(PARKED.columns)
_HOLDS_BY_KEY_HASH: Final = KeyIndex("pillarbox_hold", ("partition_no", "key_hash"))
_HOLD_KEY_COLUMNS: Final = ", ".join(HOLDS.columns)
_BLOCKS_PARKED_ROWS: Final = (
    "EXISTS (SELECT 1 FROM pillarbox_parked p WHERE p.partition_no = t.partition_no AND p.key_hash = t.key_hash"
    " AND p.destination_hash = t.destination_hash AND p.id <> t.head_id"
    f" AND p.state IN ({quote_states(WAITING_STATES)}))"
)


class PruneScope(NamedTuple):
    """The limits of one pruning run, which are determined when it starts.

    Attributes:
        sent_until: Receipts up to this timestamp have expired.
        dead_until: Dead and discarded deliveries up to this timestamp have expired. None keeps all of them.
        highest_id: The highest row ID. That event is never deleted, because MySQL 5.7 and older MariaDB versions would
            reuse its ID after a restart.
        end_id: Events with this row ID or a higher one are too recent to have an expired receipt.
        partitions: The number of partitions of the outbox.
        lock_clause: The SQL clause that locks rows.
        has_canceled: Whether there are canceled events.
        keep: The retention period, in seconds.
        waits: How much longer each destination's consumers need its events. None if no consumer was measured.
    """

    sent_until: str
    dead_until: str | None
    highest_id: int
    end_id: int
    partitions: int
    lock_clause: str
    has_canceled: bool = False
    keep: float = 0.0
    waits: Waits | None = None

    @property
    def is_parked_row_expired(self) -> str:
        """SQL that is 1 for a dead, discarded or canceled row that has expired, and otherwise 0.

        Applications cancel events routinely, so a canceled event has the same retention period as a published one.
        """
        is_dead_expired = "1 = 0" if self.dead_until is None else f"error_at <= '{self.dead_until}'"
        return (
            f"CASE WHEN state = 'CANCELED' AND error_at <= '{self.sent_until}'"
            f" OR state <> 'CANCELED' AND {is_dead_expired} THEN 1 ELSE 0 END"
        )

    @property
    def expiring_states(self) -> Sequence[str]:
        """The states of the parked rows that can expire."""
        states = []
        if self.dead_until is not None:
            states += ["DEAD", "DISCARDED"]
        if self.has_canceled:
            states.append("CANCELED")
        return tuple(states)


class ReceiptSummary(NamedTuple):
    """The receipts of one event.

    Attributes:
        id: The event's row ID.
        receipts: The number of receipts.
        is_contiguous: Whether their destination numbers start at 0 and have no gap.
        is_expired: Whether all of them have expired.
    """

    id: int
    receipts: int
    is_contiguous: bool
    is_expired: bool


class PrunableSent(NamedTuple):
    """Published events that can be deleted.

    Attributes:
        events: The events, in the order of their row IDs.
        dangling: Leftover receipts of events that no longer exist, as a mapping from row ID to number of receipts.
        awaited: The number of other candidates that stay for a consumer.
    """

    events: list[EventSummary]
    dangling: dict[int, int]
    awaited: int


class ParkedKey(NamedTuple):
    """The primary key of a parked row."""

    partition_no: int
    key_hash: int
    id: int
    destination_no: int


class PrunableDead(NamedTuple):
    """Dead and discarded events that can be deleted, and the rows that belong to them.

    Attributes:
        events: The events, in the order of their row IDs.
        dangling: The row IDs whose event was deleted manually. The other attributes include their remaining rows.
        parked: The parked rows to delete.
        receipts: For each row ID, the number of destinations whose receipts have to be deleted.
        holds: The holds to release, each with the row ID of the dead letter that caused it.
    """

    events: list[EventSummary]
    dangling: list[int]
    parked: list[ParkedKey]
    receipts: dict[int, int]
    holds: dict[OrderingKey, int]


def read_oldest_age(connection: Connection) -> float:
    """Return the age of the oldest event that a run could delete, or -1 if there is none. This takes one query."""
    rows = fetch(connection, f"SELECT {clock.age(connection, 'recorded_at')} FROM pillarbox_event ORDER BY id LIMIT 2")
    if len(rows) < 2:
        return -1.0  # The newest event is never deleted.

    (oldest_age,) = rows[0]
    return float(oldest_age) if oldest_age >= 0 else math.inf  # A negative age comes from a wrong clock.


def read_scope(connection: Connection, retention: RetentionConfig, waits: Waits | None = None) -> PruneScope:
    """Return the limits of a run that starts now, by the database's clock."""
    delay = waits.for_all() if waits else 0.0
    sent_until = _read_time_ago(connection, retention.keep + min(delay, _LONGEST_DELAY))
    dead_until = None if retention.keep_dead is None else _read_time_ago(connection, retention.keep_dead)
    highest_id = read_highest_id(connection)
    return PruneScope(
        sent_until=sent_until,
        dead_until=dead_until,
        highest_id=highest_id,
        end_id=_find_first_id_after(connection, sent_until, highest_id),
        partitions=read_partition_count(connection),
        lock_clause=detect_lock_clause(connection),
        has_canceled=bool(fetch(connection, "SELECT 1 FROM pillarbox_parked WHERE state = 'CANCELED' LIMIT 1")),
        keep=retention.keep,
        waits=waits,
    )


def _read_time_ago(connection: Connection, seconds: float) -> str:
    dialect = dialect_of(connection)
    time_sql = dialect.now_plus(f"{-seconds:.6f}")
    timestamp = fetch_value(connection, f"SELECT {dialect.cast_to_text(time_sql)}")
    return timestamp.decode("ascii") if isinstance(timestamp, bytes) else str(timestamp)


def _find_first_id_after(connection: Connection, timestamp: str, highest_id: int) -> int:
    """Return the row ID of the first event recorded after ``timestamp``. Events from there on cannot have expired.

    ``recorded_at`` has no index, so this is a binary search with about 25 lookups. Slow transactions put IDs and times
    slightly out of order, so a few seconds' worth of events may have to wait for the next run. A timestamp in the
    future comes from a wrong clock. Such an event is treated as old, so that later events can still be pruned.
    """
    now = _read_time_ago(connection, 0.0)
    is_recent = f"recorded_at > '{timestamp}' AND recorded_at <= '{now}'"

    low = 0
    high = highest_id
    while low < high:
        middle = (low + high) // 2
        rows = fetch(
            connection,
            f"SELECT id, CASE WHEN {is_recent} THEN 1 ELSE 0 END FROM pillarbox_event"
            f" WHERE id > {middle:d} ORDER BY id LIMIT 1",
        )
        if not rows:
            high = middle
            continue

        row_id, row_is_recent = rows[0]
        if row_is_recent:
            high = middle
        else:
            low = max(middle + 1, min(row_id, high))

    return min(highest_id, low + 1)


# Published events


def scan_receipts(connection: Connection, after: int, scope: PruneScope, limit: int) -> list[ReceiptSummary]:
    """Summarize the receipts of the next ``limit`` events above the row ID ``after``.

    This reads one range of the receipts' primary key, so unpublished events add no cost.
    """
    rows = fetch(
        connection,
        "SELECT id, COUNT(*),"
        " CASE WHEN MIN(destination_no) = 0 AND MAX(destination_no) = COUNT(*) - 1 THEN 1 ELSE 0 END,"
        f" CASE WHEN MAX(sent_at) <= '{scope.sent_until}' THEN 1 ELSE 0 END"
        f" FROM pillarbox_receipt{dialect_of(connection).force_index()}"
        f" WHERE id > {after:d} AND id < {scope.end_id:d} GROUP BY id ORDER BY id LIMIT {limit:d}",
    )
    return [
        ReceiptSummary(row_id, count, bool(contiguous), bool(expired)) for row_id, count, contiguous, expired in rows
    ]


def find_prunable_sent(
    connection: Connection, candidates: Sequence[ReceiptSummary], scope: PruneScope, *, lock: bool
) -> PrunableSent:
    """Return the candidates that can be deleted now.

    With ``lock``, the events stay locked until the transaction ends, and events that are already locked are left out.
    """
    receipt_counts = {
        summary.id: summary.receipts
        for summary in candidates
        if summary.is_expired and summary.is_contiguous and summary.id < scope.highest_id
    }
    awaited = _find_awaited_ids(connection, sorted(receipt_counts), scope)
    ids = sorted(receipt_counts.keys() - awaited)

    lock_clause = scope.lock_clause if lock else ""
    events = read_events(connection, ids, lock=lock_clause)
    queued = find_queued_ids(connection, ids, scope.partitions)

    with_all_receipts = [event for event in events if event.destinations == receipt_counts[event.id]]
    finished = [event for event in with_all_receipts if event.id not in queued]

    missing_ids = set(ids) - {event.id for event in events}
    dangling = _find_deleted_ids(connection, missing_ids - queued)
    return PrunableSent(finished, {row_id: receipt_counts[row_id] for row_id in dangling}, awaited=len(awaited))


def _find_awaited_ids(connection: Connection, ids: Sequence[int], scope: PruneScope) -> set[int]:
    """Return the row IDs of the published events that stay for a consumer of one of their destinations."""
    if scope.waits is None:
        return set()

    dialect = dialect_of(connection)
    receipts = f"pillarbox_receipt r{dialect.force_index()}"
    age = f"SELECT MIN({clock.age(connection, 'r.sent_at')}) FROM {receipts} WHERE r.id = t.id"
    columns = f"id, destination, more_destinations, ({age})"

    awaited = set()
    for chunk in chunked(ids, IDS_PER_STATEMENT):
        rows = fetch(connection, dialect.select_by_keys(EVENTS, columns, as_keys(chunk)))
        wait_of = cache(scope.waits.for_destination)
        for row_id, first, more, seconds in rows:
            names = [first, *(destination.name for destination in parse_more_destinations(more) or ())]
            if seconds is not None and float(seconds) < scope.keep + max(map(wait_of, names)):
                awaited.add(row_id)

    return awaited


def _find_deleted_ids(connection: Connection, ids: set[int]) -> list[int]:
    """Return the row IDs whose event was deleted. SKIP LOCKED also omits locked events, so this reads without locks."""
    return sorted(ids - find_existing_ids(connection, sorted(ids)))


# Dead and discarded events


def scan_dead_letters(
    connection: Connection, state: str, after: int, scope: PruneScope, limit: int
) -> list[tuple[int, bool]]:
    """Return ``(row ID, is expired)`` for the next ``limit`` parked rows in ``state``."""
    may_have_expired = f" AND id < {scope.end_id:d}" if state == "CANCELED" else ""
    rows = fetch(
        connection,
        f"SELECT id, {scope.is_parked_row_expired}"
        f" FROM pillarbox_parked{dialect_of(connection).force_index('pillarbox_parked_state')}"
        f" WHERE state = '{state}' AND id > {after:d}{may_have_expired} ORDER BY id LIMIT {limit:d}",
    )
    return [(row_id, bool(is_expired)) for row_id, is_expired in rows]


def find_prunable_dead(connection: Connection, ids: Sequence[int], scope: PruneScope, *, lock: bool) -> PrunableDead:
    """Return the events in ``ids`` whose deliveries are all published, dead or discarded, and have all expired.

    A dead letter that holds back later events is kept regardless of its age, because an operator still has to replay,
    skip or discard it. With ``lock``, the holds, parked rows and events stay locked until the transaction ends.
    """
    lock_clause = scope.lock_clause if lock else ""
    parked = _read_expired_parked(connection, [row_id for row_id in ids if row_id < scope.highest_id], scope)
    blocking, unused_holds = _check_holds(connection, parked, lock_clause)
    if lock:
        parked = lock_parked(connection, parked, scope)

    ids = sorted(parked)
    events = read_events(connection, ids, lock=lock_clause)
    in_use = find_queued_ids(connection, ids, scope.partitions, WAITING_STATES) | blocking
    in_use |= _find_awaited_ids(connection, ids, scope)
    receipts = _read_expired_receipts(connection, ids, scope)

    finished = []
    for event in events:
        if event.id in in_use:
            continue

        dead_destinations = {key.destination_no for key in parked[event.id]}
        expired_destinations = dead_destinations | receipts[event.id]
        if expired_destinations == set(range(event.destinations)):
            finished.append(event)

    missing_ids = parked.keys() - {event.id for event in events}
    dangling = _find_deleted_ids(connection, missing_ids - in_use)

    prunable = {event.id for event in finished}
    prunable.update(dangling)
    return PrunableDead(
        events=finished,
        dangling=dangling,
        parked=sorted(key for row_id in prunable for key in parked[row_id]),
        receipts={row_id: max(receipts[row_id]) + 1 for row_id in prunable if receipts[row_id]},
        holds={hold: row_id for hold, row_id in unused_holds.items() if row_id in prunable},
    )


def delete_parked(connection: Connection, keys: Sequence[ParkedKey]) -> None:
    """Delete parked rows that `find_prunable_dead` has locked."""
    delete_rows(connection, PARKED, keys, _KEYS_PER_STATEMENT)


def release_holds(connection: Connection, holds: Sequence[OrderingKey]) -> None:
    """Release holds that `find_prunable_dead` has locked.

    The mode "drain" tells the partition's relay to publish the blocked events, and then to delete the hold.
    """
    if not holds:
        return

    statement = update(outbox_hold).values(mode="drain", due_at=text(dialect_of(connection).now))
    conditions = [outbox_hold.c[name] == bindparam(f"key_{name}") for name in OrderingKey._fields]
    parameters = [{f"key_{name}": value for name, value in hold._asdict().items()} for hold in holds]
    connection.execute(statement.where(*conditions), parameters)


def _read_expired_parked(connection: Connection, ids: Sequence[int], scope: PruneScope) -> dict[int, set[ParkedKey]]:
    """Return the dead and discarded rows by row ID. An event is left out if one of those rows has not expired."""
    dialect = dialect_of(connection)
    columns = f"{_PARKED_KEY_COLUMNS}, {scope.is_parked_row_expired}"
    parked: dict[int, set[ParkedKey]] = defaultdict(set)
    recent: set[int] = set()

    # An event that was canceled after the scope was read is kept, because its canceled rows are missing here.
    states = [state for state in DEAD_STATES if state != "CANCELED" or scope.has_canceled]
    for chunk in chunked(sorted(set(ids)), IDS_PER_STATEMENT):
        for state in states:
            sql = dialect.select_by_keys(PARKED_BY_STATE, columns, as_keys(chunk), where=f"state = '{state}'")
            for *values, is_expired in fetch(connection, sql):
                key = ParkedKey(*values)
                parked[key.id].add(key)
                if not is_expired:
                    recent.add(key.id)

    return {row_id: keys for row_id, keys in parked.items() if row_id not in recent}


def lock_parked(
    connection: Connection, parked: dict[int, set[ParkedKey]], scope: PruneScope
) -> dict[int, set[ParkedKey]]:
    """Lock the parked rows. Keep only events whose rows could all be locked, and are still dead and expired.

    Since a row was read, an operator may have replayed it, and it may have become a dead letter again.
    """
    # The expiry is a column, because MariaDB 10.2 evaluates that CASE wrongly in the WHERE clause of a single key.
    columns = f"{_PARKED_KEY_COLUMNS}, {scope.is_parked_row_expired}"
    is_dead = f"state IN ({quote_states(DEAD_STATES)})"
    locked: dict[int, set[ParkedKey]] = defaultdict(set)
    all_keys = sorted(key for keys in parked.values() for key in keys)
    for chunk in chunked(all_keys, _KEYS_PER_STATEMENT):
        sql = dialect_of(connection).select_by_keys(PARKED, columns, chunk, where=is_dead, lock=scope.lock_clause)
        for *values, is_expired in fetch(connection, sql):
            key = ParkedKey(*values)
            if is_expired:
                locked[key.id].add(key)

    return {row_id: keys for row_id, keys in locked.items() if keys == parked[row_id]}


def _read_expired_receipts(connection: Connection, ids: Sequence[int], scope: PruneScope) -> dict[int, set[int]]:
    """Return the destination numbers with an expired receipt, by row ID."""
    dialect = dialect_of(connection)
    receipts: dict[int, set[int]] = defaultdict(set)
    for chunk in chunked(ids, IDS_PER_STATEMENT):
        sql = (
            f"SELECT id, destination_no FROM pillarbox_receipt{dialect.force_index()}"
            f" WHERE {dialect.id_in(chunk)} AND sent_at <= '{scope.sent_until}'"
        )
        for row_id, destination_no in fetch(connection, sql):
            receipts[row_id].add(destination_no)

    return receipts


def _check_holds(
    connection: Connection, parked: dict[int, set[ParkedKey]], lock_clause: str
) -> tuple[set[int], dict[OrderingKey, int]]:
    """Find the holds that these dead letters have caused, and lock those that block nothing.

    A hold on a whole destination (``EVERY_KEY``) always counts as blocking, because it affects every ordering key.

    Returns:
        The row IDs of the dead letters that block other events, and a mapping from each hold that blocks nothing to
        the row ID of its dead letter.
    """
    dialect = dialect_of(connection)
    hold_key_prefixes = set()
    for keys in parked.values():
        for key in keys:
            hold_key_prefixes.add((key.partition_no, key.key_hash))
            hold_key_prefixes.add((key.partition_no, EVERY_KEY))

    columns = f"{_HOLD_KEY_COLUMNS}, head_id, CASE WHEN {_BLOCKS_PARKED_ROWS} THEN 1 ELSE 0 END"
    blocking: set[int] = set()
    candidates: dict[OrderingKey, int] = {}
    for chunk in chunked(sorted(hold_key_prefixes), _KEYS_PER_STATEMENT):
        rows = fetch(connection, dialect.select_by_keys(_HOLDS_BY_KEY_HASH, columns, chunk))
        for *values, head_id, blocks_parked_rows in rows:
            if head_id not in parked:
                continue

            hold = OrderingKey(*values)
            if blocks_parked_rows or hold.key_hash == EVERY_KEY:
                blocking.add(head_id)
            else:
                candidates[hold] = head_id

    unused_holds = _lock_holds(connection, sorted(candidates), lock_clause) if lock_clause else set(candidates)
    unused_holds -= _find_holds_with_ready_rows(connection, unused_holds)
    blocking.update(head_id for hold, head_id in candidates.items() if hold not in unused_holds)

    releasable = {hold: head_id for hold, head_id in candidates.items() if head_id not in blocking}
    return blocking, releasable


def _lock_holds(connection: Connection, holds: Sequence[OrderingKey], lock_clause: str) -> set[OrderingKey]:
    locked: set[OrderingKey] = set()
    for chunk in chunked(holds, _KEYS_PER_STATEMENT):
        sql = dialect_of(connection).select_by_keys(HOLDS, _HOLD_KEY_COLUMNS, chunk, lock=lock_clause)
        locked.update(map(OrderingKey._make, fetch(connection, sql)))
    return locked


def _find_holds_with_ready_rows(connection: Connection, holds: Collection[OrderingKey]) -> set[OrderingKey]:
    """Return the holds whose key has ready rows. These are new events that the hold is about to block.

    A partition with a long backlog is not searched completely. To be safe, all holds of such a partition are returned.
    """
    if not holds:
        return set()

    partition_nos = sorted({hold.partition_no for hold in holds})
    queries = [
        f"SELECT * FROM (SELECT partition_no, key_hash FROM pillarbox_ready{dialect_of(connection).force_index()}"
        f" WHERE partition_no = {partition_no:d} LIMIT {_MAX_READY_ROWS:d}) AS r{partition_no:d}"
        for partition_no in partition_nos
    ]
    rows = fetch(connection, " UNION ALL ".join(queries))

    row_counts = Counter(partition_no for partition_no, _ in rows)
    ready_keys = set(rows)
    too_long = {partition_no for partition_no, count in row_counts.items() if count >= _MAX_READY_ROWS}
    return {hold for hold in holds if hold.partition_no in too_long or (hold.partition_no, hold.key_hash) in ready_keys}

"""Look up, lock and delete events by row ID. The pruner, the relay and the operators' tools share these queries."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import starmap
from typing import Annotated, Final, NamedTuple

import msgspec
from sqlalchemy import Connection

from pillarbox.db.dialects import dialect_of
from pillarbox.db.dialects.base import KeyIndex, Keys
from pillarbox.db.inspection import detect_capabilities
from pillarbox.db.raw_sql import chunked, fetch, fetch_value
from pillarbox.events.destination import Destination
from pillarbox.events.limits import MAX_NAME_LENGTH

IDS_PER_STATEMENT: Final = 1_000
"""The most IDs in one statement.

Longer lists are slow to parse, and make MySQL scan the table (see ``range_optimizer_max_mem_size``).
"""

WAITING_STATES: Final = ("RETRY", "SCHEDULED", "HELD")
"""The states of parked deliveries that a relay will still publish. A HELD delivery waits for an earlier event."""

DEAD_STATES: Final = ("DEAD", "DISCARDED", "CANCELED")
"""The states of parked deliveries that no relay will publish. An operator can replay only those that are DEAD."""

ERASED_CONTENT_TYPE: Final = "application/x-pillarbox-erased"
"""The content type of an event whose payload was erased. Such an event must never be published."""

_MAX_GAP: Final = 16
_Name = Annotated[str, msgspec.Meta(max_length=MAX_NAME_LENGTH, pattern=r"^[^\0]*$")]  # It must fit into a column.
_decode_destinations: Final = msgspec.json.Decoder(list[tuple[_Name, _Name | None]]).decode

PARKED_BY_STATE: Final = KeyIndex("pillarbox_parked", ("id",), "pillarbox_parked_state")
EVENTS: Final = KeyIndex("pillarbox_event", ("id",))
_RECEIPTS: Final = KeyIndex("pillarbox_receipt", ("id", "destination_no"))
_ATTEMPTS: Final = KeyIndex("pillarbox_attempt", ("id",))
_REPAIRS: Final = KeyIndex("pillarbox_repair", ("seq",))
_REPAIRS_BY_EVENT: Final = KeyIndex("pillarbox_repair", ("id",), "pillarbox_repair_event")


class EventSummary(NamedTuple):
    """An event's row ID, its number of destinations (0 if the list is malformed), and its payload size in bytes."""

    id: int
    destinations: int
    size: int


def read_highest_id(connection: Connection) -> int:
    """Return the highest row ID of a committed event, or 0 if the table is empty."""
    return int(fetch_value(connection, "SELECT MAX(id) FROM pillarbox_event") or 0)


def read_partition_count(connection: Connection) -> int:
    return int(fetch_value(connection, "SELECT partitions FROM pillarbox_meta WHERE singleton = 1"))


def detect_lock_clause(connection: Connection) -> str:
    """Return the clause that locks rows before they are deleted.

    The clause skips locked rows if the server supports that. Otherwise the engine's lock timeout limits the wait.
    """
    return dialect_of(connection).for_update(skip_locked=detect_capabilities(connection).skip_locked)


def read_events(connection: Connection, ids: Sequence[int], *, lock: str = "") -> list[EventSummary]:
    """Return the events with these row IDs, which must be in ascending order.

    ``lock`` is a clause from `detect_lock_clause`. To avoid deadlocks, all code locks events in ascending order.
    """
    dialect = dialect_of(connection)
    columns = f"id, more_destinations, {dialect.byte_length('payload')}"
    events: list[EventSummary] = []
    for chunk in chunked(ids, IDS_PER_STATEMENT):
        rows = fetch(connection, dialect.select_by_keys(EVENTS, columns, as_keys(chunk), lock=lock))
        for row_id, more_destinations, size in rows:
            events.append(EventSummary(row_id, count_destinations(more_destinations), size))

    return sorted(events)


def find_existing_ids(connection: Connection, ids: Sequence[int]) -> set[int]:
    """Return the row IDs in ``ids`` that have an event, including events that another transaction has locked."""
    dialect = dialect_of(connection)
    sql = f"SELECT id FROM pillarbox_event{dialect.force_index()} WHERE "
    existing: set[int] = set()
    for chunk in chunked(ids, IDS_PER_STATEMENT):
        existing.update(row_id for (row_id,) in fetch(connection, sql + dialect.id_in(chunk)))
    return existing


def find_queued_ids(
    connection: Connection, ids: Sequence[int], partitions: int, states: Sequence[str] = WAITING_STATES + DEAD_STATES
) -> set[int]:
    """Return the row IDs in ``ids`` that have a ready row, or a parked row in one of ``states``.

    ``ids`` must be in ascending order.

    One statement reads both tables. Two statements could both miss a delivery that moves from one table to the other.
    """
    dialect = dialect_of(connection)
    queued: set[int] = set()
    for id_ranges in chunked(group_ids(ids), dialect.max_id_ranges):
        sql = dialect.select_queued_ids(id_ranges, partitions, quote_states(states))
        queued.update(row_id for (row_id,) in fetch(connection, sql))
    return queued.intersection(ids)


def delete_events(connection: Connection, ids: Sequence[int]) -> int:
    """Delete events together with their replay and attempt history. Return the number of deleted events."""
    if not ids:
        return 0

    dialect = dialect_of(connection)
    replays: list[tuple[int, ...]] = []
    for chunk in chunked(ids, IDS_PER_STATEMENT):
        replays += fetch(connection, dialect.select_by_keys(_REPAIRS_BY_EVENT, "seq", as_keys(chunk)))
    delete_rows(connection, _REPAIRS, sorted(replays))

    # Most events never had a failed attempt. One cheap range lookup usually shows that there is nothing to delete.
    if fetch(connection, f"SELECT id FROM pillarbox_attempt WHERE id BETWEEN {min(ids):d} AND {max(ids):d} LIMIT 1"):
        delete_rows(connection, _ATTEMPTS, as_keys(ids))

    return delete_rows(connection, EVENTS, as_keys(ids))


def delete_receipts(connection: Connection, counts: Mapping[int, int]) -> int:
    """Delete receipts and return how many were deleted. ``counts`` maps each row ID to its number of destinations."""
    keys = [(row_id, destination_no) for row_id in sorted(counts) for destination_no in range(counts[row_id])]
    return delete_rows(connection, _RECEIPTS, keys)


def delete_rows(connection: Connection, index: KeyIndex, keys: Keys, per_statement: int = IDS_PER_STATEMENT) -> int:
    """Delete the rows with these keys, which must be in ascending order. Return the number of deleted rows."""
    deleted = 0
    for chunk in chunked(keys, per_statement):
        sql = dialect_of(connection).delete_by_keys(index, chunk)
        deleted += connection.exec_driver_sql(sql).rowcount
    return deleted


def count_destinations(more_destinations: str | None) -> int:
    """Return an event's number of destinations, or 0 if its ``more_destinations`` column is malformed.

    >>> count_destinations(None), count_destinations('[["audit", null]]'), count_destinations("{")
    (1, 2, 0)
    """
    others = parse_more_destinations(more_destinations)
    return 0 if others is None else 1 + len(others)


def parse_more_destinations(more_destinations: str | bytes | None) -> list[Destination] | None:
    """Return the destinations after an event's first one, or None if another program wrote the column wrongly."""
    if more_destinations is None:
        return []

    try:
        return list(starmap(Destination, _decode_destinations(more_destinations)))
    except msgspec.DecodeError:
        return None


def group_ids(ids: Sequence[int]) -> list[tuple[int, int]]:
    """Group ascending IDs into inclusive ranges. A new range starts when two IDs differ by `_MAX_GAP` or more.

    This keeps the number of ranges small without including many unrelated rows.

    >>> group_ids([1, 2, 5, 100])
    [(1, 5), (100, 100)]
    """
    if not ids:
        return []
    if ids[-1] - ids[0] == len(ids) - 1:
        return [(ids[0], ids[-1])]

    ranges = [(ids[0], ids[0])]
    for row_id in ids[1:]:
        first, last = ranges[-1]
        if row_id - last < _MAX_GAP:
            ranges[-1] = (first, row_id)
        else:
            ranges.append((row_id, row_id))

    return ranges


def count_within_bytes(sizes: Sequence[int], limit: int) -> int:
    """Return the length of the longest prefix of ``sizes`` that fits into ``limit`` bytes.

    The first item is always included, even if it exceeds the limit.
    """
    total = 0
    for count, size in enumerate(sizes):
        total += size
        if total > limit and count:
            return count
    return len(sizes)


def estimate_count_within_bytes(sizes: Sequence[int], limit: int) -> int:
    """Return how many items of this average size fit into ``limit`` bytes, but at least one. Needs at least one size.

    MySQL reads a whole payload to get its size. A batch should therefore not examine more rows than it can take.

    >>> estimate_count_within_bytes([100, 300], 1_000)
    5
    """
    return max(1, limit * len(sizes) // max(1, sum(sizes)))


def as_keys(ids: Iterable[int]) -> list[tuple[int]]:
    """Convert row IDs to keys with one column."""
    return [(row_id,) for row_id in ids]


def quote_states(states: Sequence[str]) -> str:
    """Format state names as a list of SQL literals."""
    return ",".join(f"'{state}'" for state in states)


def destination_of(
    destination_no: int, first_name: str | None, routing_key: str | None, more_destinations: str | None
) -> Destination:
    """Return an event's destination with this number, or one with an empty name if the number is invalid.

    ``first_name`` is the event's ``destination`` column. The last two arguments are the columns with those names.
    """
    if destination_no == 0:
        return Destination(first_name or "", routing_key)
    return find_other_destination(destination_no, more_destinations) or Destination("")


def find_other_destination(destination_no: int, more_destinations: str | bytes | None) -> Destination | None:
    """Return the destination with this number, which is not 0. Return None if the event has no such destination."""
    others = parse_more_destinations(more_destinations) or ()
    return others[destination_no - 1] if 0 < destination_no <= len(others) else None

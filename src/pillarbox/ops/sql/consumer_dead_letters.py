"""Read and repair a consumer's dead letters and holds, which are in the tables `inbox_parked` and `inbox_hold`.

Every change goes through `pillarbox.inbox.parking.act`, so the caller's transaction must be READ COMMITTED.
A consumer's source (a topic or queue) takes the place of the relay's destination in filters and results.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple

from sqlalchemy import ColumnElement, Connection, func, or_, select, type_coerce
from sqlalchemy.types import NullType

from pillarbox.db.clock import aware
from pillarbox.db.dialects import with_index
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import inbox_hold, inbox_parked, inbox_repair
from pillarbox.errors import DeadLetterNotFoundError
from pillarbox.events.cloudevents import to_plain
from pillarbox.events.message import CONTENT_TYPE
from pillarbox.events.partitions import UNORDERED
from pillarbox.inbox import parking
from pillarbox.ops.sql.dead_letters import PAGE_SIZE, DeadLetterFilter
from pillarbox.ops.sql.events import RepairRecord
from pillarbox.ops.sql.holds import HeldKey

_parked: Final = inbox_parked.c
_hold: Final = inbox_hold.c
_replay: Final = inbox_repair.c
# Compare this column with its own unconverted values. SQLite stores it as text, in another format than SQLAlchemy's.
_PARKED_AT: Final = type_coerce(_parked.parked_at, NullType())
_STATE_INDEX: Final = "inbox_parked_state"
_REPLAY_COUNT: Final = (
    select(func.count())
    .where(_replay.event_id == _parked.event_id, _replay.consumer == _parked.consumer, _replay.action == "replay")
    .scalar_subquery()
)
_SELECT_ROWS: Final = select(
    *_parked["event_id", "event_type", "source", "attempts", "error", "failed_at", "state", "key_hash"],
    _REPLAY_COUNT.label("replays"),
    _PARKED_AT.label("position"),
    _parked.cause,
)


class ParkedRow(NamedTuple):
    """A row of `inbox_parked` without its contents. `position` is an opaque value that sorts rows by age."""

    event_id: str
    event_type: str | None
    source: str
    attempts: int
    error: str
    error_at: datetime | None
    state: str
    key_hash: int
    replays: int
    position: Any
    cause: str | None


class ParkedMessage(NamedTuple):
    """The contents of a parked event, which may be malformed. `headers` is a JSON object with all its headers."""

    event_id: str
    event_type: str | None
    aggregate_type: str | None
    aggregate_id: str | None
    key: str | None
    source: str
    origin: str
    parked_at: datetime
    headers: str
    content_type: str
    payload: bytes


def list_consumers(connection: Connection, state: parking.ParkedState | None = None) -> list[str]:
    """Return the consumers that have parked events, optionally only those with events in this state."""
    query = with_index(select(_parked.consumer), inbox_parked, _STATE_INDEX).distinct()
    return sorted(connection.scalars(query.where(_parked.state.in_([state] if state else parking.STATES))))


def read_rows(connection: Connection, consumer: str, event_ids: Sequence[str]) -> list[ParkedRow]:
    """Return those of the events that are parked, in any state, oldest first."""
    query = with_index(_SELECT_ROWS, inbox_parked, "inbox_parked_event").where(_parked.consumer == consumer)
    pages = (query.where(_parked.event_id.in_(ids)) for ids in chunked(event_ids, PAGE_SIZE))
    return _to_sorted_rows([row for page in pages for row in connection.execute(page)])


def iter_dead_rows(
    connection: Connection, consumer: str, selection: DeadLetterFilter | Sequence[str], after: str | None = None
) -> Iterator[ParkedRow]:
    """Yield the dead letters that match a filter or have these event IDs, oldest first.

    Raises:
        DeadLetterNotFoundError: The event `after`, which a filter's results should follow, is not parked (PB-050).
    """
    if not isinstance(selection, DeadLetterFilter):
        yield from (row for row in read_rows(connection, consumer, selection) if row.state == "DEAD")
        return
    is_dead, filters = (_parked.state == "DEAD", _parked.consumer == consumer), _filter_conditions(selection)
    start, remaining = None, list[ColumnElement[bool]]()
    if after is not None:
        if not (found := read_rows(connection, consumer, [after])):
            raise DeadLetterNotFoundError(f"Cannot continue after {after!r}: {consumer} has no such dead letter.")
        start, remaining = _sort_key(found[0]), [found[0].position <= _PARKED_AT]
    while True:
        # Each page is a range of the index, so that the server neither sorts nor filters all dead letters at once.
        times = with_index(select(_PARKED_AT), inbox_parked, _STATE_INDEX).where(*is_dead, *remaining)
        end = connection.scalar(times.order_by(_parked.parked_at).offset(PAGE_SIZE - 1).limit(1))
        page = with_index(_SELECT_ROWS, inbox_parked, _STATE_INDEX).where(*is_dead, *remaining, *filters)
        rows = _to_sorted_rows(connection.execute(page if end is None else page.where(end >= _PARKED_AT)).all())
        yield from (row for row in rows if start is None or _sort_key(row) > start)
        if end is None:
            return
        remaining = [end < _PARKED_AT]


def _filter_conditions(criteria: DeadLetterFilter) -> list[ColumnElement[bool]]:
    values = (
        (_parked.event_type, criteria.event_type),
        (_parked.source, criteria.destination),
        (_parked.message_key, None if criteria.key is None else json.dumps(criteria.key)),
    )
    conditions = [column == value for column, value in values if value is not None]
    if criteria.error is not None:
        conditions.append(_parked.error.contains(criteria.error, autoescape=True))
    return conditions


def _to_sorted_rows(rows: Sequence[Any]) -> list[ParkedRow]:
    return sorted(
        (ParkedRow(*row)._replace(error_at=row.failed_at and aware(row.failed_at)) for row in rows), key=_sort_key
    )


def _sort_key(row: ParkedRow) -> tuple[Any, str]:
    return row.position, row.event_id


def read_message(connection: Connection, consumer: str, event_id: str) -> ParkedMessage | None:
    query = select(inbox_parked).where(_parked.event_id == event_id, _parked.consumer == consumer)
    if (row := connection.execute(query).first()) is None:
        return None
    return ParkedMessage(
        event_id,
        row.event_type,
        row.aggregate_type,
        row.aggregate_id,
        json.loads(row.message_key),
        row.source,
        row.origin,
        aware(row.parked_at),
        row.headers,
        to_plain(json.loads(row.headers)).get(CONTENT_TYPE, ""),
        bytes(row.payload),
    )


def read_tracebacks(connection: Connection, consumer: str, event_ids: Sequence[str]) -> dict[str, str]:
    query = select(_parked.event_id, _parked.traceback).where(_parked.event_id.in_(event_ids))
    return {row.event_id: row.traceback for row in connection.execute(query.where(_parked.consumer == consumer))}


def read_repairs(connection: Connection, consumer: str, event_id: str) -> list[RepairRecord]:
    """Return what operators have done to an event, oldest first."""
    query = select(inbox_repair).where(_replay.event_id == event_id, _replay.consumer == consumer)
    return [
        RepairRecord(0, row.action, aware(row.acted_at), row.acted_by, row.reason, row.attempts, row.error)
        for row in connection.execute(query.order_by(_replay.seq))
    ]


def is_discarded(connection: Connection, consumer: str, event_id: str) -> bool:
    query = select(_replay.seq).where(_replay.event_id == event_id, _replay.consumer == consumer)
    return connection.scalar(query.where(_replay.action.in_(("discard", "erase"))).limit(1)) is not None


def lock_rows(connection: Connection, consumer: str, event_ids: Sequence[str]) -> list[ParkedRow]:
    """Lock the holds of these events, and return the events' rows, which then cannot change."""
    holds = parking.lock_holds(
        connection, consumer, {row.key_hash for row in read_rows(connection, consumer, event_ids)}
    )
    return [row for row in read_rows(connection, consumer, event_ids) if row.key_hash in holds]


# Holds


def find_holds(connection: Connection, consumer: str, source: str | None, key: str | None) -> list[int]:
    """Return the hashes of the holds, oldest first. For an event that holds no key, `key` is its event ID."""
    conditions = [_hold.consumer == consumer] + ([] if source is None else [_hold.source == source])
    if key is not None:
        sources = connection.scalars(select(_hold.source).where(*conditions).distinct())
        hashes = [parking.hash_event_id(key), *(parking.hash_key(name, key) for name in sources)]
        conditions.append(_hold.key_hash.in_(hashes))
    # A dead letter without a key also has a row in `inbox_hold`, but nothing can wait behind it.
    conditions.append(or_(_hold.due_at.is_not(None), _hold.key_hash < UNORDERED))
    return [*connection.scalars(select(_hold.key_hash).where(*conditions).order_by(_hold.since, _hold.key_hash))]


def read_holds(connection: Connection, consumer: str, hashes: Sequence[int]) -> list[HeldKey]:
    """Return those of the holds that still exist, in the order of `hashes`."""
    holds = {}
    for page in chunked(hashes, PAGE_SIZE):
        heads = parking.read_first_events(connection, consumer, page, "p.event_id, p.state, p.message_key, p.error")
        sizes = _count_events(connection, consumer, page)
        query = select(inbox_hold).where(_hold.key_hash.in_(heads.keys() & sizes), _hold.consumer == consumer)
        for row in connection.execute(query):
            event_id, state, key, error = heads[row.key_hash]
            holds[row.key_hash] = HeldKey(
                None,
                json.loads(key) if row.key_hash < UNORDERED else event_id,
                row.source,
                {"DEAD": "dead", "RETRY": "backoff", "HELD": "drain"}[state],
                event_id,
                sizes[row.key_hash] - 1,
                aware(row.since),
                row.due_at and aware(row.due_at),
                error,
                consumer,
            )
    return [holds[key_hash] for key_hash in hashes if key_hash in holds]


def count_held(connection: Connection, consumer: str, hashes: Sequence[int]) -> list[int]:
    """Return the number of events that wait behind the first one, for each of these holds that has any."""
    pages = (_count_events(connection, consumer, page) for page in chunked(sorted({*hashes}), PAGE_SIZE))
    return [size - 1 for sizes in pages for size in sizes.values() if size > 1]


def _count_events(connection: Connection, consumer: str, hashes: Sequence[int]) -> dict[int, int]:
    query = with_index(select(_parked.key_hash, func.count()), inbox_parked).group_by(_parked.key_hash)
    rows = connection.execute(query.where(_parked.key_hash.in_(hashes), _parked.consumer == consumer))
    return {row[0]: row[1] for row in rows}

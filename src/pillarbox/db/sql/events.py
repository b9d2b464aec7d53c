"""Look up and search events, and read the history of a single event.

`pillarbox_event` is indexed only by row ID, event ID and key. A search examines one *window* of row IDs at a time, so
that the cost of a statement does not grow with the table. A window is a range, or a list of one key's row IDs.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from sqlalchemy import ColumnElement, Connection, Select, Table, func, or_, select, union_all

from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import with_index
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import outbox_archive, outbox_attempt, outbox_event, outbox_parked, outbox_repair
from pillarbox.db.sql.backlog import PARKED_STATES
from pillarbox.db.sql.event_rows import ERASED_CONTENT_TYPE, parse_more_destinations
from pillarbox.events.destination import Destination, is_task
from pillarbox.events.ids import storable_id
from pillarbox.events.message import CORRELATION_ID, Message, unpack_headers

T = TypeVar("T")

FIRST_WINDOW_SIZE: Final = 5_000
KEY_WINDOW_SIZE: Final = 200
_MIN_WINDOW_SIZE: Final = 1_000
_MAX_WINDOW_SIZE: Final = 50_000
_SECONDS_PER_WINDOW: Final = 0.05
_TIME_MARGIN: Final = timedelta(seconds=5)  # row IDs are only approximately in time order
_MAX_HISTORY_ROWS: Final = 100
_PREVIEW_BYTES: Final = 2_048
_SHORT_ID: Final = re.compile(r"…?([0-9a-fA-F]{12})")

_event: Final = outbox_event.c
_SELECT_EVENTS: Final = select(
    _event.id,
    _event.event_id,
    _event.event_type,
    _event.aggregate_type,
    _event.aggregate_id,
    _event.event_key,
    _event.destination,
    _event.routing_key,
    _event.more_destinations,
    _event.recorded_at,
    _event.content_type == ERASED_CONTENT_TYPE,
)


class EventRow(NamedTuple):
    """An event without its payload. `id` is the row ID.

    The `destination_no` column of other tables is a position in `destinations`.
    """

    id: int
    event_id: str
    event_type: str
    aggregate_type: str | None
    aggregate_id: str | None
    key: str | None
    destinations: tuple[Destination, ...]
    recorded_at: datetime
    is_erased: bool = False


@dataclass(frozen=True, slots=True)
class EventFilter:
    """Search criteria. An event must match every criterion that is set.

    Attributes:
        error: A substring of a current or earlier error of the event.
        since: The earliest time at which the event was added (timezone-aware, by the database's clock).
        until: The latest time at which the event was added.
        search_term: The event's ordering key, type or aggregate ID, or another name that `match_term` accepts.
        except_key: Leave out the events with this ordering key.
    """

    event_id: str | None = None
    aggregate_type: str | None = None
    aggregate_id: str | None = None
    key: str | None = None
    event_type: str | None = None
    error: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    search_term: str | None = field(default=None, kw_only=True)
    except_key: str | None = field(default=None, kw_only=True)

    @property
    def likely_key(self) -> str | None:
        """The key whose events a search lists first. An event's key defaults to its aggregate ID."""
        if self.key is not None:
            return self.key
        return self.aggregate_id or self.search_term


def get_by_event_ids(connection: Connection, event_ids: Sequence[str]) -> list[EventRow]:
    """Return the events with these event IDs. Unknown IDs are ignored."""
    # Drop IDs that would make the query fail: MySQL cannot compare `event_id` with non-ASCII text, and PostgreSQL
    # rejects NUL characters.
    valid_ids = [event_id for event_id in event_ids if event_id.isascii() and event_id.isprintable()]

    events = []
    for chunk in chunked(valid_ids, 500):
        events += _fetch_events(connection, _SELECT_EVENTS.where(_event.event_id.in_(chunk)))
    return events


def get_by_row_ids(connection: Connection, row_ids: Sequence[int]) -> list[EventRow]:
    """Return the events with these row IDs. Unknown IDs are ignored."""
    events = []
    for chunk in chunked(row_ids, 500):
        events += _fetch_events(connection, _SELECT_EVENTS.where(_event.id.in_(chunk)))
    return events


def read_task_ids(connection: Connection, rows: Sequence[EventRow]) -> dict[str, str]:
    """Return the event ID for each task ID that differs from it, such as that of a member of a Celery group."""
    row_ids = [row.id for row in rows if any(is_task(destination.name) for destination in row.destinations)]

    event_ids: dict[str, str] = {}
    for chunk in chunked(row_ids, 500):
        query = select(_event.event_id, _event.headers).where(_event.id.in_(chunk))
        for event_id, headers in connection.execute(query):
            try:
                task_id = unpack_headers(headers or "{}").get(CORRELATION_ID, event_id)
            except ValueError:
                continue  # A relay makes such a row a dead letter, so no worker has run it.

            if task_id != event_id:
                event_ids[storable_id(task_id)] = event_id

    return event_ids


def read_row_ids_of_key(
    connection: Connection, key: str, row_ids: range, limit: int, *, ascending: bool = False
) -> list[int]:
    """Return up to `limit` of the `row_ids` whose events have this key, newest first unless `ascending` is set."""
    has_key = _event.event_key == key
    sort_columns = [_event.id]
    if connection.dialect.name == "postgresql":
        # For a frequent key, PostgreSQL would scan the primary key, through all events of other keys. So ask for an
        # order that only `pillarbox_event_key` has. With a single value, the planner would drop the key from the order.
        # This form does not suit MariaDB, which then reads all events of the key.
        has_key = _event.event_key.in_([key, key])
        sort_columns = [_event.event_key, _event.id]

    order = [column if ascending else column.desc() for column in sort_columns]
    query = select(_event.id).where(has_key, in_range(_event.id, row_ids)).order_by(*order).limit(limit)
    return list(connection.scalars(with_index(query, outbox_event, "pillarbox_event_key")))


def search_window(
    connection: Connection, criteria: EventFilter, window: Sequence[int], limit: int, *, ascending: bool = False
) -> list[EventRow]:
    """Return up to `limit` matching events from a window of row IDs, newest first unless `ascending` is set."""
    exact_matches = (
        (_event.aggregate_type, criteria.aggregate_type),
        (_event.aggregate_id, criteria.aggregate_id),
        (_event.event_key, criteria.key),
        (_event.event_type, criteria.event_type),
    )
    query: Select[Any] = _SELECT_EVENTS
    for column, value in exact_matches:
        if value is not None:
            query = query.where(column == value)

    if criteria.search_term is not None:
        query = query.where((_event.event_key == criteria.search_term) | match_term(outbox_event, criteria.search_term))

    if criteria.except_key is not None:
        query = query.where(_event.event_key.is_distinct_from(criteria.except_key))
    if criteria.since is not None:
        query = query.where(clock.is_since(_event.recorded_at, criteria.since.astimezone(UTC)))
    if criteria.until is not None:
        query = query.where(_event.recorded_at <= criteria.until.astimezone(UTC))

    order = _event.id if ascending else _event.id.desc()
    query = with_index(query, outbox_event).order_by(order).limit(limit)
    if criteria.error is None:
        return _fetch_events(connection, query.where(in_window(_event.id, window)))

    # Use two queries instead of a join. With a join, PostgreSQL would scan all events to avoid a sort.
    failed_ids = sorted(_find_row_ids_with_error(connection, criteria.error, window), reverse=not ascending)
    events: list[EventRow] = []
    for chunk in chunked(failed_ids, 500):
        if len(events) >= limit:
            break
        events += _fetch_events(connection, query.where(_event.id.in_(chunk)))
    return events[:limit]


def match_term(table: Table, term: str) -> ColumnElement[bool]:
    """Match an event's type or aggregate ID, its aggregate as in "order 7", or its ID as the dashboard shortens it."""
    event = table.c
    conditions = [event.event_type == term, event.aggregate_id == term]
    if " " in term:
        conditions.append(event.aggregate_type + " " + event.aggregate_id == term)
    if short_id := _SHORT_ID.fullmatch(term):
        conditions.append(event.event_id.endswith(short_id[1].lower()))
    return or_(*conditions)


def _find_row_ids_with_error(connection: Connection, substring: str, window: Sequence[int]) -> set[int]:
    """Search the current errors, and the earlier ones in `pillarbox_attempt` and `pillarbox_repair`."""

    def search(table: Table, index: str) -> Select[Any]:
        conditions = in_window(table.c.id, window), table.c.error.contains(substring, autoescape=True)
        return with_index(select(table.c.id).where(*conditions), table, index)

    query = union_all(
        search(outbox_parked, "pillarbox_parked_state").where(outbox_parked.c.state.in_(PARKED_STATES)),
        search(outbox_attempt, "PRIMARY"),
        search(outbox_repair, "pillarbox_repair_event"),
    )
    return set(connection.scalars(query))


def _fetch_events(connection: Connection, query: Select[Any]) -> list[EventRow]:
    events = []
    for *columns, first, routing_key, more, recorded_at, is_erased in connection.execute(query).all():
        destinations = (Destination(first, routing_key), *(parse_more_destinations(more) or ()))
        events.append(EventRow._make((*columns, destinations, clock.aware(recorded_at), bool(is_erased))))
    return events


def in_range(column: ColumnElement[int], window: range) -> ColumnElement[bool]:
    return column.between(window.start, window.stop - 1)


def in_list(column: ColumnElement[int], row_ids: Collection[int]) -> ColumnElement[bool]:
    """Return the condition that matches these row IDs.

    Without the redundant BETWEEN, PostgreSQL may scan a whole index if the column is not the index's first column.
    """
    return column.in_(sorted(row_ids)) & column.between(min(row_ids, default=0), max(row_ids, default=0))


def in_window(column: ColumnElement[int], window: Sequence[int]) -> ColumnElement[bool]:
    return in_range(column, window) if isinstance(window, range) else column.in_(window)


# Scanning the table in windows


def read_first_event_from(connection: Connection, row_id: int) -> tuple[int, datetime] | None:
    """Return the row ID and the `recorded_at` time of the first event whose row ID is at least `row_id`."""
    query = select(_event.id, _event.recorded_at).where(_event.id >= row_id).order_by(_event.id).limit(1)
    row = connection.execute(query).first()
    return None if row is None else (row.id, clock.aware(row.recorded_at))


def row_ids_between(connection: Connection, since: datetime | None, until: datetime | None = None) -> range:
    """Return the row IDs of the events added in this period, with a margin of a few seconds on each side."""
    first_id = connection.scalar(select(func.min(_event.id))) or 1
    last_id = connection.scalar(select(func.max(_event.id))) or 0
    row_ids = range(first_id, last_id + 1)

    start = row_ids.start
    stop = row_ids.stop
    if since is not None:
        start = _bisect_by_time(connection, since - _TIME_MARGIN, row_ids)
    if until is not None:
        stop = _bisect_by_time(connection, until + _TIME_MARGIN, row_ids)
    return range(start, stop)


def _bisect_by_time(connection: Connection, timestamp: datetime, row_ids: range) -> int:
    """Return the row ID of the first event added at or after `timestamp`. Ten million events take 24 lookups."""
    low = row_ids.start
    high = row_ids.stop
    while low < high:
        middle = (low + high) // 2
        id_and_time = read_first_event_from(connection, middle)
        if id_and_time is None:
            high = middle
            continue

        row_id, recorded_at = id_and_time
        if recorded_at < timestamp:
            low = row_id + 1
        else:
            high = middle

    return low


def scan_newest_first(
    transactions: Transactions, row_ids: range, read_window: Callable[[Connection, range], T]
) -> Iterator[tuple[int, T]]:
    """Call `read_window` on descending windows of `row_ids`, each in its own transaction. Gaps in the IDs are skipped.

    Yields:
        The lowest row ID of each window, and the result of `read_window`.
    """

    def read_next(connection: Connection, boundary_id: int, size: int) -> tuple[int, T]:
        last_id = connection.scalar(select(func.max(_event.id)).where(_event.id < boundary_id)) or 0
        stop = last_id + 1
        window = range(max(row_ids.start, stop - size), stop)
        return window.start, read_window(connection, window)

    if not row_ids:
        return iter(())
    return _scan(transactions, read_next, boundary_id=row_ids.stop, end=row_ids.start)


def scan_key_newest_first(
    transactions: Transactions, key: str, row_ids: range, read_window: Callable[[Connection, Sequence[int]], T]
) -> Iterator[tuple[int, T]]:
    """Call `read_window` on descending windows of the `row_ids` that have this key, each in its own transaction.

    Yields:
        The row ID that the scan has reached, which is `row_ids.start` at the end, and the result of `read_window`.
    """

    def read_next(connection: Connection, remaining: range) -> tuple[int, T]:
        window = read_row_ids_of_key(connection, key, remaining, KEY_WINDOW_SIZE)
        reached_id = window[-1] if len(window) == KEY_WINDOW_SIZE else remaining.start
        return reached_id, read_window(connection, window)

    while row_ids:
        reached_id, result = transactions.read(partial(read_next, remaining=row_ids))
        yield reached_id, result
        row_ids = range(row_ids.start, reached_id)


def scan_oldest_first(
    transactions: Transactions, row_ids: range, read_window: Callable[[Connection, range], T]
) -> Iterator[tuple[int, T]]:
    """Call `read_window` on ascending windows of `row_ids`, each in its own transaction. Gaps in the IDs are skipped.

    Yields:
        The first row ID after each window, and the result of `read_window`.
    """

    def read_next(connection: Connection, boundary_id: int, size: int) -> tuple[int, T]:
        first = read_first_event_from(connection, boundary_id)
        start = first[0] if first else row_ids.stop
        window = range(start, min(row_ids.stop, start + size))
        return window.stop, read_window(connection, window)

    if not row_ids:
        return iter(())
    return _scan(transactions, read_next, boundary_id=row_ids.start, end=row_ids.stop)


def _scan(
    transactions: Transactions, read_next: Callable[..., tuple[int, T]], boundary_id: int, end: int
) -> Iterator[tuple[int, T]]:
    size = FIRST_WINDOW_SIZE
    while boundary_id != end:
        started = time.monotonic()
        boundary_id, result = transactions.read(partial(read_next, boundary_id=boundary_id, size=size))
        size = next_window_size(size, time.monotonic() - started)
        yield boundary_id, result


def next_window_size(size: int, seconds: float) -> int:
    """Adapt the window size to the time that the last window took, so that statements stay short under any load.

    >>> next_window_size(10_000, 0.001), next_window_size(10_000, 0.1), next_window_size(10_000, 60)
    (20000, 5000, 1000)
    """
    ideal_size = int(size * _SECONDS_PER_WINDOW / max(seconds, _SECONDS_PER_WINDOW / 2))
    return max(_MIN_WINDOW_SIZE, min(_MAX_WINDOW_SIZE, ideal_size))


# The content and history of one event


class EventContent(NamedTuple):
    """An event's headers (a JSON object) and the start of its payload. `size` is the full payload size in bytes."""

    content_type: str
    headers: str | None
    size: int
    payload: bytes


class FailedAttempt(NamedTuple):
    """A failed attempt to publish. `outcome` is "rejected", or "unknown" if the broker did not respond."""

    destination_no: int
    attempted_at: datetime
    relay: str
    outcome: str
    error: str


class RepairRecord(NamedTuple):
    """An operator's action on an event, such as a replay or a discard.

    `attempts` and `error` describe the failure that preceded the action.
    """

    destination_no: int
    action: str
    acted_at: datetime
    acted_by: str
    reason: str
    attempts: int
    error: str


def to_message(row: Any) -> Message:
    """Convert a whole row of `pillarbox_event` to the message for its first destination."""
    fields = {**row._mapping, "key": row.event_key, "occurred_at": clock.aware(row.occurred_at)}
    message = Message._make(fields[name] for name in Message._fields)
    return message._replace(payload=bytes(row.payload))


def read_content(connection: Connection, row_id: int) -> EventContent | None:
    """Return the event's headers and the start of its payload. The server truncates the payload."""
    payload = _event.payload
    query = select(_event.content_type, _event.headers, func.length(payload), func.substr(payload, 1, _PREVIEW_BYTES))
    row = connection.execute(query.where(_event.id == row_id)).first()
    if row is None:
        return None

    content_type, headers, size, preview = row
    return EventContent(content_type, headers, size, payload=bytes(preview or b""))


def read_attempts(connection: Connection, row_id: int) -> list[FailedAttempt]:
    """Return the event's last 100 failed attempts, oldest first."""
    columns = outbox_attempt.c
    query = select(*columns[FailedAttempt._fields]).where(columns.id == row_id).order_by(columns.attempted_at.desc())
    rows = reversed(connection.execute(query.limit(_MAX_HISTORY_ROWS)).all())
    return [FailedAttempt(*row)._replace(attempted_at=clock.aware(row.attempted_at)) for row in rows]


def read_repairs(connection: Connection, row_id: int, limit: int | None = _MAX_HISTORY_ROWS) -> list[RepairRecord]:
    """Return the operators' last `limit` actions on the event, oldest first."""
    columns = outbox_repair.c
    query = select(*columns[RepairRecord._fields]).where(columns.id == row_id)
    rows = reversed(connection.execute(query.order_by(columns.acted_at.desc(), columns.seq.desc()).limit(limit)).all())
    return [RepairRecord(*row)._replace(acted_at=clock.aware(row.acted_at)) for row in rows]


def read_archived_at(connection: Connection, event_id: str) -> datetime | None:
    """Return the time at which the event was archived, or None. The archive table is optional."""
    if not has_table(connection, outbox_archive.name):
        return None
    archived_at = connection.scalar(select(outbox_archive.c.archived_at).where(outbox_archive.c.event_id == event_id))
    return None if archived_at is None else clock.aware(archived_at)

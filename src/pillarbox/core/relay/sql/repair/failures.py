"""Read the relay's failures by name (usually the event ID) or by filter. Nothing here takes a lock.

The table `pillarbox_parked` contains events that cannot be published now. Its rows in the states DEAD and RETRY have
failed. An event can have one row for each of its destinations, which `destination_no` numbers from 0.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple, get_args

from sqlalchemy import ColumnElement, Connection, and_, func, or_, select

from pillarbox.core.relay.store import FailureCause, OutageCause
from pillarbox.db.dialects import with_index
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import outbox_attempt, outbox_event, outbox_parked, outbox_repair
from pillarbox.db.sql.event_rows import destination_of
from pillarbox.db.sql.events import in_list
from pillarbox.events.destination import Destination
from pillarbox.events.partitions import UNORDERED, hash_of
from pillarbox.support.text.error_kinds import error_words

FAILED_STATES: Final = ("DEAD", "RETRY")
PAGE_SIZE: Final = 500
_MAX_ROWS_SCANNED: Final = 8_000  # per statement, when a filter matches few dead letters
_ROW_PREFIX: Final = "row:"
_POSSIBLY_DELIVERED: Final[tuple[FailureCause, ...]] = ("unconfirmed", "crash-loop", "event-missing", "orphan", "lost")
"""After a failure with one of these causes, the broker may have received the event."""

_parked: Final = outbox_parked.c
_event: Final = outbox_event.c
# A replayed or requeued delivery is also in the state RETRY, but has no attempts. An outage does not count as one.
_HAS_FAILED: Final = and_(
    _parked.state.in_(FAILED_STATES),
    or_(_parked.state == "DEAD", _parked.attempts > 0, _parked.cause.in_(get_args(OutageCause))),
)
_IS_HELD: Final = _parked.state + "" == "HELD"  # The concatenation keeps PostgreSQL from reading all held rows.
_INDEX: Final = "pillarbox_parked_state"
_REPLAY_COUNT: Final = (
    with_index(select(func.count()), outbox_repair, "pillarbox_repair_event")
    .where(outbox_repair.c.id == _parked.id, outbox_repair.c.destination_no == _parked.destination_no)
    .where(outbox_repair.c.action == "replay")
    .scalar_subquery()
)
_SELECT_ROWS: Final = select(
    *_parked["partition_no", "key_hash", "id", "destination_no", "attempts", "error", "error_at"],
    _REPLAY_COUNT,
    *_event["event_id", "event_type", "destination", "routing_key", "more_destinations"],
    *_parked["state", "destination_hash", "cause", "due_at"],
    _event.event_key,
).select_from(outbox_parked.outerjoin(outbox_event, _event.id == _parked.id))


@dataclass(frozen=True, slots=True)
class FailureFilter:
    """Selects failures. An empty filter matches every failure whose event still exists.

    Attributes:
        destination: For a consumer, the topic or queue that it reads.
        error: A substring of the error.
        without_event: Match only the relay's dead letters whose event was deleted.
        state: DEAD or RETRY. None matches both.
        word: One of the `error_words`. Unlike `error`, 503 does not match the order 15038.
    """

    event_type: str | None = None
    destination: str | None = None
    error: str | None = None
    key: str | None = None
    without_event: bool = False
    state: str | None = None
    word: str | None = None

    @property
    def states(self) -> Sequence[str]:
        return FAILED_STATES if self.state is None else (self.state,)

    def matches_word(self, error: str) -> bool:
        return self.word is None or self.word in error_words(error)


class FailureRow(NamedTuple):
    """A row of `pillarbox_parked` joined with its event. The event's columns are None if the event was deleted."""

    partition_no: int
    key_hash: int
    id: int
    destination_no: int
    attempts: int
    error: str
    error_at: datetime
    replays: int
    event_id: str | None
    event_type: str | None
    first_destination: str | None
    routing_key: str | None
    more_destinations: str | None
    state: str
    destination_hash: int
    cause: str | None
    due_at: datetime | None
    key: str | None

    @property
    def name(self) -> str:
        """The name used in commands: the event ID, or `row:<row ID>` if the event was deleted."""
        return self.event_id or f"{_ROW_PREFIX}{self.id}"

    @property
    def destination(self) -> Destination:
        return destination_of(self.destination_no, self.first_destination, self.routing_key, self.more_destinations)


def normalize_name(name: str) -> str:
    """Return a name in the form in which the outbox stores IDs, which is lowercase.

    This is not for a consumer, which also receives other producers' IDs. Those are case-sensitive.
    """
    return name.strip().lower()


def parse_row_name(name: str) -> int | None:
    """Return the row ID in a name of the form `row:<row ID>`, or None for any other name."""
    digits = name.removeprefix(_ROW_PREFIX)
    if name.startswith(_ROW_PREFIX) and digits.isdecimal():
        return int(digits)
    return None


def iter_failed_rows(
    connection: Connection,
    selection: FailureFilter | Sequence[str],
    *,
    include_deleted: bool = False,
) -> Iterator[FailureRow]:
    """Yield failures in row ID order, reading them in pages. With a filter, the dead letters come first.

    Args:
        selection: A filter, or a list of names.
        include_deleted: With a filter, also yield dead letters whose event was deleted.
    """
    if isinstance(selection, FailureFilter):
        for state in selection.states:
            yield from _iter_filtered(connection, selection, state, include_deleted)
        return

    for names in chunked(selection, PAGE_SIZE):
        yield from _read_by_names(connection, names, _HAS_FAILED)


def read_failed_or_discarded(connection: Connection, name: str) -> list[FailureRow]:
    return _read_by_names(connection, [name], _parked.state.in_((*FAILED_STATES, "DISCARDED")))


def read_by_row_ids(connection: Connection, row_ids: Iterable[int]) -> list[FailureRow]:
    """Return the failed and the held deliveries of these events."""
    has_state = _parked.state.in_((*FAILED_STATES, "HELD"))
    return _read_rows(connection, has_state, or_(_HAS_FAILED, _IS_HELD), in_list(_parked.id, set(row_ids)))


def read_held_behind(connection: Connection, failure: FailureRow) -> list[FailureRow]:
    """Return the held deliveries with the key and the destination of a failure."""
    query = with_index(_SELECT_ROWS, outbox_parked).where(
        _parked.partition_no == failure.partition_no,
        _parked.key_hash == failure.key_hash,
        _parked.destination_hash == failure.destination_hash,
        _IS_HELD,
    )
    return sorted(map(FailureRow._make, connection.execute(query)))


def count_held(connection: Connection, rows: Sequence[FailureRow]) -> list[int]:
    """For each row, count the later deliveries with the same key and destination that are held."""
    failed: Any = outbox_parked.alias("failed")
    held = with_index(select(func.count()).select_from(outbox_parked), outbox_parked).where(
        _parked.partition_no == failed.c.partition_no,
        _parked.key_hash == failed.c.key_hash,
        _parked.id > failed.c.id,
        _parked.destination_hash == failed.c.destination_hash,
        _IS_HELD,
    )
    query = select(failed.c.id, failed.c.destination_no, held.scalar_subquery())
    query = with_index(query, failed, "pillarbox_parked_state").where(failed.c.state.in_(FAILED_STATES))

    counts: dict[tuple[int, int], int] = {}
    for page in chunked(rows, PAGE_SIZE):
        found: Iterable[Any] = connection.execute(query.where(in_list(failed.c.id, {row.id for row in page})))
        counts |= {(row_id, destination_no): count for row_id, destination_no, count in found}
    return [counts.get((row.id, row.destination_no), 0) for row in rows]


def count_possibly_delivered(connection: Connection, rows: Sequence[FailureRow]) -> int:
    """Count the events that the broker may have received, judging by their current and earlier failures."""
    row_ids = sorted({row.id for row in rows})
    replay = outbox_repair.c
    attempt = outbox_attempt.c
    replays = select(replay.id, replay.destination_no).where(
        replay.id.in_(row_ids), replay.cause.in_(_POSSIBLY_DELIVERED)
    )
    attempts = select(attempt.id, attempt.destination_no).where(attempt.id.in_(row_ids), attempt.outcome == "unknown")
    replays = with_index(replays, outbox_repair, "pillarbox_repair_event")
    attempts = with_index(attempts, outbox_attempt)

    unconfirmed_earlier: set[tuple[int, int]] = set()
    for query in (replays, attempts.distinct()):
        unconfirmed_earlier.update((row.id, row.destination_no) for row in connection.execute(query))

    return sum(row.cause in _POSSIBLY_DELIVERED or (row.id, row.destination_no) in unconfirmed_earlier for row in rows)


def _read_by_names(connection: Connection, names: Sequence[str], condition: ColumnElement[bool]) -> list[FailureRow]:
    # MySQL rejects a comparison with non-ASCII text.
    names = [normalize_name(name) for name in names if name.isascii()]
    row_ids = set(connection.scalars(select(_event.id).where(_event.event_id.in_(names))))
    for name in names:
        row_id = parse_row_name(name)
        if row_id is not None:
            row_ids.add(row_id)

    return _read_rows(connection, condition, in_list(_parked.id, row_ids))


def _read_rows(connection: Connection, *conditions: ColumnElement[bool]) -> list[FailureRow]:
    # Sort in Python. The index (state, id) lacks destination_no, so ORDER BY would sort all dead letters on the server.
    rows = connection.execute(with_index(_SELECT_ROWS, outbox_parked, _INDEX).where(*conditions)).all()
    return sorted(map(FailureRow._make, rows), key=lambda row: (row.id, row.destination_no))


def _build_conditions(criteria: FailureFilter, include_deleted: bool) -> list[ColumnElement[bool]]:
    conditions: list[ColumnElement[bool]] = []
    if criteria.without_event:
        conditions.append(_event.event_id.is_(None))
    elif not include_deleted:
        conditions.append(_event.event_id.is_not(None))

    if criteria.key is not None:
        # Compare the hash first, to read fewer events. An unordered event's key_hash is not derived from its key, so
        # all rows with the UNORDERED flag must pass this comparison.
        conditions.append(or_(_parked.key_hash == hash_of(criteria.key), _parked.key_hash >= UNORDERED))
        conditions.append(_event.event_key == criteria.key)

    if criteria.event_type is not None:
        conditions.append(_event.event_type == criteria.event_type)
    if criteria.destination is not None:
        conditions.append(_may_match_destination(criteria.destination))
    if criteria.error is not None:
        conditions.append(_parked.error.contains(criteria.error, autoescape=True))

    return conditions


def _iter_filtered(
    connection: Connection, criteria: FailureFilter, state: str, include_deleted: bool
) -> Iterator[FailureRow]:
    conditions = _build_conditions(criteria, include_deleted)
    in_state = _parked.state == state

    after = 0
    scan_size = PAGE_SIZE
    while True:
        next_ids = with_index(select(_parked.id), outbox_parked, _INDEX).where(in_state, _parked.id > after)
        scanned = next_ids.order_by(_parked.id).limit(scan_size).subquery()
        last_id = connection.scalar(select(func.max(scanned.c.id)))
        if last_id is None:
            return

        rows = _read_rows(connection, in_state, _HAS_FAILED, _parked.id > after, _parked.id <= last_id, *conditions)
        for row in rows:
            if criteria.destination in (None, row.destination.name) and criteria.matches_word(row.error):
                yield row

        after = last_id
        scan_size = PAGE_SIZE if len(rows) >= PAGE_SIZE else min(2 * scan_size, _MAX_ROWS_SCANNED)


def _may_match_destination(name: str) -> ColumnElement[bool]:
    """Return a condition that may match too many rows, because it searches JSON text. The caller checks each row."""
    in_json = _event.more_destinations.contains(json.dumps(name, ensure_ascii=False), autoescape=True)
    is_first = and_(_parked.destination_no == 0, _event.destination == name)
    may_be_other = and_(_parked.destination_no > 0, in_json)
    return or_(is_first, may_be_other)

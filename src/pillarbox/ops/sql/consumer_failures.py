"""Read a consumer's failures and holds, which are in the tables `pillarbox_inbox_parked` and `pillarbox_inbox_hold`.

Every change goes through `core.inbox.operator_actions.act`, so the caller's transaction must be READ COMMITTED.
A consumer's source (a topic or queue) takes the place of the relay's destination in filters and results.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from datetime import datetime
from operator import attrgetter
from typing import Any, Final, NamedTuple

from sqlalchemy import ColumnElement, Connection, and_, func, null, or_, select, type_coerce, union_all
from sqlalchemy.types import NullType

from pillarbox.core.inbox.sql import parking
from pillarbox.core.inbox.sql.holds import lock_holds
from pillarbox.core.relay.sql.repair.failures import FAILED_STATES, PAGE_SIZE, FailureFilter
from pillarbox.db import clock
from pillarbox.db.clock import aware
from pillarbox.db.dialects import with_index
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import chunked, encode_json
from pillarbox.db.schema import inbox_hold, inbox_parked, inbox_repair
from pillarbox.db.sql.events import EventFilter, RepairRecord, match_term
from pillarbox.events.cloudevents import to_plain
from pillarbox.events.ids import derived_id_prefix
from pillarbox.events.message import CONTENT_TYPE, ORIGINAL_ID
from pillarbox.events.partitions import UNORDERED
from pillarbox.ops.sql.holds import HeldKey
from pillarbox.ops.sql.inbox import HOLD_CONSUMER, REPAIR_ORDER

_parked: Final = inbox_parked.c
_hold: Final = inbox_hold.c
_replay: Final = inbox_repair.c
# Compare this column with its own unconverted values. SQLite stores it as text, in another format than SQLAlchemy's.
_PARKED_AT: Final = type_coerce(_parked.parked_at, NullType())
_STATE_INDEX: Final = "pillarbox_inbox_parked_state"
_REPLAY_COUNT: Final = (
    with_index(select(func.count()), inbox_repair, "pillarbox_inbox_repair_event")
    .where(_replay.event_id == _parked.event_id, _replay.consumer == _parked.consumer, _replay.action == "replay")
    .scalar_subquery()
)
_SELECT_ROWS: Final = select(
    *_parked["event_id", "event_type", "source", "attempts", "error", "failed_at", "state", "key_hash"],
    _REPLAY_COUNT.label("replays"),
    _PARKED_AT.label("position"),
    *_parked["cause", "consumer", "message_key"],
)


class ConsumerFailureRow(NamedTuple):
    """A row of `pillarbox_inbox_parked` without its contents. `position` is an opaque value that sorts rows by age."""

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
    consumer: str
    key: str | None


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


def list_consumers(connection: Connection) -> list[str]:
    """Return the consumers that have parked events. The database does not need to have an inbox."""
    if not has_table(connection, inbox_hold.name):
        return []
    return sorted(connection.scalars(select(HOLD_CONSUMER).distinct()))


def read_rows(connection: Connection, consumer: str, event_ids: Sequence[str]) -> list[ConsumerFailureRow]:
    """Return those of the events that are parked, in any state, oldest first."""
    # The concatenation keeps PostgreSQL from searching a whole index for the consumer, instead of looking up the IDs.
    has_consumer = _parked.consumer + "" == consumer
    query = with_index(_SELECT_ROWS, inbox_parked, "pillarbox_inbox_parked_event").where(has_consumer)
    pages = (query.where(_parked.event_id.in_(ids)) for ids in chunked(event_ids, PAGE_SIZE))
    return _to_sorted_rows([row for page in pages for row in connection.execute(page)])


def iter_failed_rows(
    connection: Connection, consumer: str, selection: FailureFilter | Sequence[str]
) -> Iterator[ConsumerFailureRow]:
    """Yield the failures that have these IDs or match a filter, oldest first. A filter's dead letters come first."""
    if not isinstance(selection, FailureFilter):
        yield from (row for row in read_rows(connection, consumer, selection) if row.state in FAILED_STATES)
    elif not selection.without_event:
        for state in selection.states:
            rows = _iter_filtered(connection, consumer, state, _filter_conditions(selection))
            yield from (row for row in rows if selection.matches_word(row.error))


def read_held_behind(connection: Connection, failure: ConsumerFailureRow) -> list[ConsumerFailureRow]:
    """Return the events that wait in the hold of a failure."""
    in_hold = _parked.key_hash == failure.key_hash, _parked.consumer == failure.consumer
    rows = connection.execute(with_index(_SELECT_ROWS, inbox_parked).where(*in_hold)).all()
    return _to_sorted_rows([row for row in rows if row.state == "HELD"])


def search(connection: Connection, criteria: EventFilter, limit: int, consumer: str | None) -> list[ConsumerFailureRow]:
    """Return the newest failures that match. The times in `criteria` are compared with the time of parking."""
    conditions = _filter_conditions(
        FailureFilter(event_type=criteria.event_type, destination=None, error=criteria.error, key=criteria.key)
    )
    values = (
        (_parked.consumer, consumer),
        (_parked.aggregate_type, criteria.aggregate_type),
        (_parked.aggregate_id, criteria.aggregate_id),
    )
    conditions += [column == value for column, value in values if value is not None]
    if criteria.event_id is not None:
        conditions.append(_has_id(criteria.event_id))

    term = criteria.search_term
    if term is not None:
        conditions.append(or_(_has_id(term), _parked.message_key == json.dumps(term), match_term(inbox_parked, term)))

    if criteria.since:
        conditions.append(clock.is_since(_parked.parked_at, criteria.since))
    if criteria.until:
        conditions.append(_parked.parked_at <= criteria.until)

    query = _SELECT_ROWS.where(_parked.state.in_(FAILED_STATES), *conditions).order_by(_parked.parked_at.desc())
    return _to_sorted_rows(connection.execute(query.limit(limit)).all())[::-1]


def _has_id(text: str) -> ColumnElement[bool]:
    """Match the event ID, or the ID that another producer has sent."""
    is_derived = _parked.event_id.startswith(derived_id_prefix(text), autoescape=True)
    header = _parked.headers.contains(encode_json({ORIGINAL_ID: text})[1:-1], autoescape=True)
    return or_(_parked.event_id == text, and_(is_derived, header))


def _iter_filtered(
    connection: Connection, consumer: str, state: str, filters: Sequence[ColumnElement[bool]]
) -> Iterator[ConsumerFailureRow]:
    in_state = (_parked.state == state, _parked.consumer == consumer)
    remaining = list[ColumnElement[bool]]()
    while True:
        # Each page is a range of the index, so that the server neither sorts nor filters all failures at once.
        times = with_index(select(_PARKED_AT), inbox_parked, _STATE_INDEX).where(*in_state, *remaining)
        end = connection.scalar(times.order_by(_parked.parked_at).offset(PAGE_SIZE - 1).limit(1))
        page = with_index(_SELECT_ROWS, inbox_parked, _STATE_INDEX).where(*in_state, *remaining, *filters)
        if end is not None:
            page = page.where(end >= _PARKED_AT)

        yield from _to_sorted_rows(connection.execute(page).all())
        if end is None:
            return
        remaining = [end < _PARKED_AT]


def _filter_conditions(criteria: FailureFilter) -> list[ColumnElement[bool]]:
    values = (
        (_parked.event_type, criteria.event_type),
        (_parked.source, criteria.destination),
        (_parked.message_key, None if criteria.key is None else json.dumps(criteria.key)),
    )
    conditions = [column == value for column, value in values if value is not None]
    if criteria.error is not None:
        conditions.append(_parked.error.contains(criteria.error, autoescape=True))

    return conditions


def _to_sorted_rows(rows: Sequence[Any]) -> list[ConsumerFailureRow]:
    failures = []
    for row in rows:
        error_at = aware(row.failed_at) if row.failed_at else None
        failures.append(ConsumerFailureRow(*row)._replace(error_at=error_at, key=json.loads(row.message_key)))
    return sorted(failures, key=attrgetter("position", "event_id"))


def read_message(connection: Connection, consumer: str, event_id: str) -> ParkedMessage | None:
    query = select(inbox_parked).where(_parked.event_id == event_id, _parked.consumer == consumer)
    row = connection.execute(query).first()
    if row is None:
        return None

    return ParkedMessage(
        event_id=event_id,
        event_type=row.event_type,
        aggregate_type=row.aggregate_type,
        aggregate_id=row.aggregate_id,
        key=json.loads(row.message_key),
        source=row.source,
        origin=row.origin,
        parked_at=aware(row.parked_at),
        headers=row.headers,
        content_type=to_plain(json.loads(row.headers)).get(CONTENT_TYPE, ""),
        payload=bytes(row.payload),
    )


def read_tracebacks(connection: Connection, consumer: str, event_ids: Sequence[str]) -> dict[str, str]:
    query = select(_parked.event_id, _parked.traceback).where(_parked.event_id.in_(event_ids))
    return {row.event_id: row.traceback for row in connection.execute(query.where(_parked.consumer == consumer))}


def read_repairs(connection: Connection, consumer: str, event_id: str) -> list[RepairRecord]:
    """Return what operators have done to an event, oldest first."""
    columns = _replay["action", "acted_at", "acted_by", "reason", "attempts", "error"]
    query = select(*columns).where(_replay.event_id == event_id, _replay.consumer == consumer)
    rows = connection.execute(query.order_by(REPAIR_ORDER))
    return [RepairRecord(destination_no=0, **row._asdict())._replace(acted_at=aware(row.acted_at)) for row in rows]


def find_new_id(connection: Connection, consumer: str, event_id: str) -> str | None:
    """Return the ID that the consumer has found in a message that it could not parse before its replay."""
    query = select(_replay.new_event_id).where(_replay.event_id == event_id, _replay.consumer == consumer)
    new_id: str | None = connection.scalar(
        query.where(_replay.action == "rename").order_by(REPAIR_ORDER.desc()).limit(1)
    )
    return new_id


def lock_rows(connection: Connection, consumer: str, event_ids: Sequence[str]) -> list[ConsumerFailureRow]:
    """Lock the holds of these events, and return the events' rows, which then cannot change."""
    hashes = {row.key_hash for row in read_rows(connection, consumer, event_ids)}
    holds = lock_holds(connection, consumer, hashes)
    return [row for row in read_rows(connection, consumer, event_ids) if row.key_hash in holds]


# Holds


def find_holds(
    connection: Connection, consumer: str, limit: int, offset: int = 0, key: str | None = None
) -> tuple[list[int], int]:
    """Return a page of hashes in the order of `holds.read_holds`, and the number of all holds, or of those of a key."""
    # A dead letter without a key also has a row in `pillarbox_inbox_hold`, but nothing can wait behind it.
    can_block = or_(_hold.due_at.is_not(None), _hold.key_hash < UNORDERED)
    conditions = [HOLD_CONSUMER.in_([consumer]), can_block]
    if key is not None:
        has_key = _parked.consumer == consumer, _parked.message_key == json.dumps(key)
        conditions.append(_hold.key_hash.in_(select(_parked.key_hash).where(*has_key)))

    # Looking for a second event in each hold would read three pages for each, and a join could be planned that way.
    rows = union_all(
        select(_hold.key_hash, _hold.since).where(*conditions),
        select(_parked.key_hash, null()).where(_parked.consumer == consumer),
    ).subquery()
    since = func.min(rows.c.since)
    blocks_nothing = func.count() <= 2  # It has only its own row, and that of its failed event.
    holds = select(rows.c.key_hash).group_by(rows.c.key_hash).having(since.is_not(None))
    page = holds.order_by(blocks_nothing, since, rows.c.key_hash).offset(offset).limit(limit)

    hashes = list(connection.scalars(page))
    total = connection.scalar(select(func.count()).where(*conditions)) or 0
    return hashes, total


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
                partition_no=None,
                key=json.loads(key) if row.key_hash < UNORDERED else event_id,
                destination=row.source,
                mode={"DEAD": "dead", "RETRY": "backoff", "HELD": "drain"}[state],
                head_event_id=event_id,
                waiting=sizes[row.key_hash] - 1,
                since=aware(row.since),
                due_at=aware(row.due_at) if row.due_at else None,
                reason=error,
                consumer=consumer,
            )

    return [holds[key_hash] for key_hash in hashes if key_hash in holds]


def count_held(connection: Connection, consumer: str, hashes: Sequence[int]) -> list[int]:
    """Return the number of events that wait behind the first one, for each of these holds that has any."""
    held = []
    for page in chunked(sorted(set(hashes)), PAGE_SIZE):
        sizes = _count_events(connection, consumer, page)
        held += [size - 1 for size in sizes.values() if size > 1]
    return held


def _count_events(connection: Connection, consumer: str, hashes: Sequence[int]) -> dict[int, int]:
    query = with_index(select(_parked.key_hash, func.count()), inbox_parked).group_by(_parked.key_hash)
    rows = connection.execute(query.where(_parked.key_hash.in_(hashes), _parked.consumer == consumer))
    return dict(rows.all())

"""The SQL that parks a consumer's events in its database. ``claims.py`` has the SQL that runs them later.

A *parked event* is a row of ``pillarbox_inbox_parked``: an event that was acknowledged to the broker but is not
finished. A *hold* is a row of ``pillarbox_inbox_hold``. It groups the parked events of one ordering key and says when
the first of them is due. While a key has a hold, its new events are parked too. An event that holds no key has a hold
of its own.

These rules always apply:

1. An acknowledged event is recorded in the inbox, parked, or dropped by the failure policy.
2. Every parked event has a hold, and every hold has a parked event. Changing either requires the hold's row lock.
3. An event starts only after the earlier events of its key are recorded or dropped.

Each function runs in the caller's transaction, which must be READ COMMITTED: a statement that follows the lock has to
see the changes of the transaction that had the lock before. Handlers never lock a hold.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from hashlib import sha256
from math import inf
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple

from sqlalchemy import Connection

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.inbox.failures import Failure, ParkedState
from pillarbox.core.inbox.sql.holds import HoldSchedule, insert_holds, is_retry, schedule_holds, to_json
from pillarbox.core.inbox.sql.records import ROWS_PER_STATEMENT, delete_records, insert_records
from pillarbox.core.inbox.sql.screening import HAS_CONSUMER
from pillarbox.db.dialects import MYSQL, POSTGRES, dialect_of
from pillarbox.db.raw_sql import chunked, chunked_by_weight, encode_json, execute, placeholders
from pillarbox.db.schema import MAX_ATTEMPTS, sanitize_text
from pillarbox.events.cloudevents import to_plain
from pillarbox.events.message import AGGREGATE_ID, AGGREGATE_TYPE, TYPE
from pillarbox.events.partitions import UNORDERED

STATES: Final[tuple[ParkedState, ...]] = ("DEAD", "HELD", "RETRY")

STATEMENT_BYTES: Final = 400_000
"""Events share an INSERT up to this size. With escaping, that fits into a ``max_allowed_packet`` of 1 MiB."""

_EVENTS_PER_INSERT: Final = 100
_MAX_NAME_LENGTH: Final = 255


def hash_key(source: str, key: str) -> int:
    """Return the ``key_hash`` of the hold on an ordering key of one topic or queue."""
    digest = sha256(f"{source}\0{key}".encode("utf-8", "surrogatepass")).digest()
    return int.from_bytes(digest[:8]) >> 4


def hash_event_id(event_id: str) -> int:
    """Return the ``key_hash`` of the hold for an event that holds no key. It is at least ``UNORDERED``."""
    digest = sha256(event_id.encode()).digest()
    return (int.from_bytes(digest[:8]) >> 4) | UNORDERED


def hash_unparsed(source: str) -> int:
    """Return the hold in which a source's replayed messages without a key wait to be parsed."""
    return hash_event_id(f"\0unparsed {source}")


_COLUMN_TYPES: Final = {
    "key_hash": "bigint",
    "size": "integer",
    "attempts": "smallint",
    "fingerprint": "bigint",
    "min_delay": "integer",
    "state": "text",
    "consumer": "text",
    "event_id": "text",
    "source": "text",
    "origin": "text",
    "event_type": "text",
    "aggregate_type": "text",
    "aggregate_id": "text",
    "cause": "text",
    "error": "text",
    "traceback": "text",
    "message_key": "text",
    "headers": "text",
    "payload": "text",
}
"""The columns that `_to_row` fills, in any order, with the types as which PostgreSQL reads them from JSON."""
_EVENT_COLUMNS: Final = ", ".join(_COLUMN_TYPES)
_TYPED_EVENT_COLUMNS: Final = ", ".join(f"{column} {type_name}" for column, type_name in _COLUMN_TYPES.items())


class NewEvent(NamedTuple):
    """A message to park. ``origin`` is its position on the broker, as text."""

    key_hash: int
    event_id: str
    source: str
    origin: str
    key: str | None
    headers: Mapping[str, str]
    body: bytes
    failure: Failure | None = None

    @classmethod
    def of(cls, message: IncomingMessage, key_hash: int, event_id: str, failure: Failure | None = None) -> NewEvent:
        return cls(
            key_hash, event_id, message.source, message.origin, message.key, message.headers, message.body, failure
        )


class ParkResult(NamedTuple):
    """The IDs of the events that `park` has stored, and of those among them that are the first of their hold."""

    stored: set[str]
    first: set[str]


def park(
    connection: Connection,
    consumer: str,
    events: Sequence[NewEvent],
    claims: Mapping[str, HoldSchedule] = MappingProxyType({}),
    *,
    ascii_only: bool = False,
    is_shared: bool = False,
) -> ParkResult:
    """Store events behind the parked events of their holds, in the order of ``events``.

    An event is not stored if it is already parked, is applied, or was erased. An event with an unfinished inbox record
    is stored but not claimed, because its handlers must not start. Only the first copy of an event is stored.

    Args:
        claims: By event ID, the claim to take if that event becomes the first of a new hold.
        ascii_only: Escape all other characters, for a database whose encoding cannot store them.
        is_shared: Mark the holds as shared, which they stay until their last event is finished.
    """
    events = list(find_first_copies(events).values())
    first_events = {event.key_hash: event for event in reversed(events)}
    holds = {}
    for key_hash, event in first_events.items():
        schedule = claims.get(event.event_id, HoldSchedule.after(event.failure))
        holds[key_hash] = (event.source, schedule)
    insert_holds(connection, consumer, holds, is_shared=is_shared)

    result = ParkResult(set(), set())
    have_distinct_holds = len(first_events) == len(events)
    are_small = all(len(event.body) <= STATEMENT_BYTES for event in events)  # JSON needs several copies in memory.
    if dialect_of(connection) is POSTGRES and have_distinct_holds and are_small:
        result = _insert_unknown_events(connection, consumer, events, ascii_only)
        events = [event for event in events if event.event_id not in result.stored]
        first_events = {event.key_hash: event for event in events}
        if not first_events:
            return result

    last_positions = read_positions(connection, consumer, first_events, "DESC")
    known_ids, erased_ids, unfinished_ids = _find_known(connection, consumer, [event.event_id for event in events])

    positions = dict(last_positions)
    rows = []
    for event in events:
        if event.event_id in known_ids:
            continue

        is_first = event.key_hash not in last_positions and event is first_events[event.key_hash]
        if is_first and event.event_id not in unfinished_ids:
            result.first.add(event.event_id)

        positions[event.key_hash] = positions.get(event.key_hash, 0) + 1
        rows.append((event, positions[event.key_hash]))
        result.stored.add(event.event_id)

    _insert_events(connection, consumer, rows, ascii_only)
    if erased_ids:
        delete_records(connection, consumer, erased_ids & unfinished_ids)
        insert_records(connection, consumer, erased_ids)

    # A new hold was scheduled for its first event. Correct the holds whose first event was not stored after all.
    new_holds = first_events.keys() - last_positions.keys()
    wrongly_scheduled = [key_hash for key_hash in new_holds if first_events[key_hash].event_id not in result.first]
    advance_holds(connection, consumer, wrongly_scheduled)
    return result


def take_position(connection: Connection, consumer: str, event_id: str, *, replaced_id: str) -> None:
    """Delete a parked event, and give its position to another event of the same locked hold."""
    sql = "SELECT key_position FROM pillarbox_inbox_parked WHERE event_id = ? AND consumer = ? LIMIT 1"
    position = execute(connection, sql, replaced_id, consumer).scalar()
    if position is None:  # An operator has discarded it.
        return

    execute(connection, "DELETE FROM pillarbox_inbox_parked WHERE event_id = ? AND consumer = ?", replaced_id, consumer)
    sql = f"UPDATE pillarbox_inbox_parked SET key_position = {position:d} WHERE event_id = ? AND consumer = ?"
    execute(connection, sql, event_id, consumer)


def find_first_copies(events: Iterable[NewEvent]) -> dict[str, NewEvent]:
    """Return the first event with each ID, in order. Copies from two sources have different holds."""
    first_copies: dict[str, NewEvent] = {}
    for event in events:
        first_copies.setdefault(event.event_id, event)
    return first_copies


def _find_known(connection: Connection, consumer: str, event_ids: Sequence[str]) -> tuple[set[str], set[str], set[str]]:
    """Return the IDs that are parked, applied or erased, then only the erased ones, and then the unfinished ones."""
    ids_by_kind: dict[str, set[str]] = {"known": set(), "erased": set(), "unfinished": set()}
    for ids in chunked(event_ids, ROWS_PER_STATEMENT):
        id_list = placeholders(ids)
        sql = f"""
            SELECT event_id, CASE WHEN applied_at IS NULL THEN 'unfinished' ELSE 'known' END
            FROM pillarbox_inbox_event
            WHERE consumer = ? AND event_id IN ({id_list})
            UNION ALL
            SELECT event_id, 'known'
            FROM pillarbox_inbox_parked
            WHERE {HAS_CONSUMER} AND event_id IN ({id_list})
            UNION ALL
            SELECT event_id, 'erased'
            FROM pillarbox_inbox_erasure
            WHERE event_id IN ({id_list})
            LIMIT {3 * len(ids)}
        """
        for event_id, kind in execute(connection, sql, consumer, *ids, consumer, *ids, *ids):
            ids_by_kind[kind].add(event_id)

    return ids_by_kind["known"] | ids_by_kind["erased"], ids_by_kind["erased"], ids_by_kind["unfinished"]


def find_erased(connection: Connection, event_ids: Sequence[str]) -> list[str]:
    """Return the IDs that are in ``pillarbox_inbox_erasure``."""
    erased_ids: list[str] = []
    for ids in chunked(event_ids, ROWS_PER_STATEMENT):
        sql = f"""
            SELECT event_id
            FROM pillarbox_inbox_erasure
            WHERE event_id IN ({placeholders(ids)})
            LIMIT {len(ids)}
        """
        erased_ids += execute(connection, sql, *ids).scalars()
    return erased_ids


def _insert_events(
    connection: Connection, consumer: str, events: Sequence[tuple[NewEvent, int]], ascii_only: bool
) -> None:
    now = dialect_of(connection).now
    as_hex = connection.dialect.driver == "aiomysql"  # With PyMySQL 1.2, it does not accept bytes as parameters.
    payload_marker = "UNHEX(?)" if as_hex else "?"
    markers = ", ".join(payload_marker if column == "payload" else "?" for column in _COLUMN_TYPES)

    def row_size(item: tuple[int, dict[str, Any]]) -> int:
        _position, row = item
        return _size_of(row)

    rows = [(position, _to_row(consumer, event, ascii_only, as_hex=as_hex)) for event, position in events]
    for chunk in chunked_by_weight(rows, _EVENTS_PER_INSERT, row_size, STATEMENT_BYTES):
        values = []
        for position, row in chunk:
            failed_at = "NULL" if row["state"] == "HELD" else now
            values.append(f"({position:d}, {now}, {failed_at}, {markers})")

        sql = f"""
            INSERT INTO pillarbox_inbox_parked (key_position, parked_at, failed_at, {_EVENT_COLUMNS})
            VALUES {", ".join(values)}
        """
        parameters = [row[column] for _, row in chunk for column in _COLUMN_TYPES]
        execute(connection, sql, *parameters)


def _insert_unknown_events(
    connection: Connection, consumer: str, events: Sequence[NewEvent], ascii_only: bool
) -> ParkResult:
    """Do the rest of `park` in one round trip on PostgreSQL, for events with distinct IDs and distinct locked holds.

    This must not be the statement that locks the holds, whose snapshot would miss the commit that it has waited for.
    """
    values = ", ".join("decode(payload, 'hex')" if column == "payload" else column for column in _COLUMN_TYPES)
    sql = f"""
        INSERT INTO pillarbox_inbox_parked (key_position, parked_at, failed_at, {_EVENT_COLUMNS})
        SELECT
            1 + COALESCE((
                SELECT MAX(key_position)
                FROM pillarbox_inbox_parked p
                WHERE p.key_hash = v.key_hash AND p.consumer = v.consumer
            ), 0),
            clock_timestamp(),
            CASE WHEN state <> 'HELD' THEN clock_timestamp() END,
            {values}
        FROM json_to_recordset(CAST(CAST(? AS text) AS json)) AS v({_TYPED_EVENT_COLUMNS})
        WHERE COALESCE(
            (SELECT 1 FROM pillarbox_inbox_event e WHERE e.consumer = v.consumer AND e.event_id = v.event_id),
            (SELECT 1 FROM pillarbox_inbox_parked p WHERE p.consumer = v.consumer AND p.event_id = v.event_id),
            (SELECT 1 FROM pillarbox_inbox_erasure e WHERE e.event_id = v.event_id LIMIT 1)
        ) IS NULL
        RETURNING event_id, key_position
    """

    result = ParkResult(set(), set())
    rows = [_to_row(consumer, event, ascii_only, as_hex=True) for event in events]
    for chunk in chunked_by_weight(rows, ROWS_PER_STATEMENT, _size_of, STATEMENT_BYTES):
        for event_id, position in execute(connection, sql, to_json(chunk)).all():
            result.stored.add(event_id)
            if position == 1:
                result.first.add(event_id)

    return result


def _to_row(consumer: str, event: NewEvent, ascii_only: bool, *, as_hex: bool) -> dict[str, Any]:
    """Return an event's value for each column in `_COLUMN_TYPES`."""
    plain_headers = to_plain(event.headers)
    headers = encode_json(event.headers)
    failure = event.failure
    cause, error, traceback = _format_errors(failure, ascii_only) if failure else (None, "", "")

    return {
        "key_hash": event.key_hash,
        "consumer": consumer,
        "event_id": event.event_id,
        "state": failure.state if failure else "HELD",
        "size": len(event.body) + len(headers),
        "source": event.source,
        "origin": _format_name(event.origin, ascii_only),
        "event_type": _format_name(plain_headers.get(TYPE), ascii_only),
        "aggregate_type": _format_name(plain_headers.get(AGGREGATE_TYPE), ascii_only),
        "aggregate_id": _format_name(plain_headers.get(AGGREGATE_ID), ascii_only),
        "attempts": min(failure.attempts, MAX_ATTEMPTS) if failure else 0,
        "cause": cause,
        "error": error,
        "traceback": traceback,
        "fingerprint": failure.fingerprint if failure else None,
        "min_delay": failure.min_delay if failure else None,
        "message_key": encode_json(event.key),
        "headers": headers,
        "payload": event.body.hex() if as_hex else event.body,
    }


def _format_name(name: str | None, ascii_only: bool) -> str | None:
    if name is None:
        return None

    is_plain = name.isascii() and name.isprintable()
    if not is_plain:
        name = _escape(sanitize_text(name), ascii_only)
    return name[:_MAX_NAME_LENGTH]


def _size_of(row: Mapping[str, Any]) -> int:
    return int(row["size"]) + len(row["error"]) + len(row["traceback"])


def record_failure(
    connection: Connection, consumer: str, key_hash: int, event_id: str, failure: Failure, *, ascii_only: bool = False
) -> bool:
    """Store the failure of a parked event whose hold is locked. Return False if the event is no longer parked.

    An event that no longer holds its key moves to a hold of its own. The caller must then advance the old hold.
    """
    sql = "SELECT source FROM pillarbox_inbox_parked WHERE event_id = ? AND consumer = ? LIMIT 1"
    source = execute(connection, sql, event_id, consumer).scalar()
    if source is None:
        return False

    blocks_other_keys = failure.delay is None and key_hash == hash_unparsed(source)
    new_hash = key_hash if failure.holds_key and not blocks_other_keys else hash_event_id(event_id)
    if new_hash != key_hash:
        insert_holds(connection, consumer, {new_hash: (source, HoldSchedule.after(failure))})

    now = dialect_of(connection).now
    conflicting_since = f"COALESCE(conflicting_since, {now})" if failure.is_conflict else "NULL"
    sql = f"""
        UPDATE pillarbox_inbox_parked
        SET key_hash = {new_hash:d}, state = '{failure.state}', cause = ?, error = ?, traceback = ?,
            attempts = {min(failure.attempts, MAX_ATTEMPTS):d}, failed_at = {now}, fingerprint = ?, min_delay = ?,
            regular_retry_at = NULL, conflicting_since = {conflicting_since}
        WHERE event_id = ? AND consumer = ?
    """
    errors = _format_errors(failure, ascii_only)
    execute(connection, sql, *errors, failure.fingerprint, failure.min_delay, event_id, consumer)
    return True


def record_succeeded_handlers(connection: Connection, consumer: str, event_id: str, handler_ids: Iterable[str]) -> None:
    sql = "UPDATE pillarbox_inbox_parked SET succeeded_handlers = ? WHERE event_id = ? AND consumer = ?"
    execute(connection, sql, encode_json(sorted(handler_ids)), event_id, consumer)


def is_dead_letter(connection: Connection, consumer: str, event_id: str) -> bool:
    sql = "SELECT 1 FROM pillarbox_inbox_parked WHERE event_id = ? AND consumer = ? AND state = 'DEAD' LIMIT 1"
    return execute(connection, sql, event_id, consumer).first() is not None


def _format_errors(failure: Failure, ascii_only: bool) -> tuple[str | None, str, str]:
    return failure.cause, _escape(failure.error, ascii_only), _escape(failure.traceback, ascii_only)


def _escape(text: str, ascii_only: bool) -> str:
    return text.encode("ascii", "backslashreplace").decode() if ascii_only else text


def advance_holds(
    connection: Connection,
    consumer: str,
    hashes: Collection[int],
    failures: Mapping[str, Failure] = MappingProxyType({}),
) -> float:
    """End the claims on locked holds, and schedule each hold for its first event. Delete the holds that are empty.

    A hold is due immediately, unless its first event is a dead letter or is among the ``failures`` (by event ID).
    Return the seconds until the first of the holds is due, or infinity.
    """
    # This must be a separate statement after the lock. Within one DELETE ... WHERE NOT EXISTS, PostgreSQL would not
    # see an event that was parked while the DELETE waited for the lock, and that event would lose its hold.
    heads = read_first_events(connection, consumer, hashes, "p.event_id, p.state, p.attempts")
    empty = [key_hash for key_hash in hashes if key_hash not in heads]
    if empty:
        _delete(connection, consumer, table="pillarbox_inbox_hold", index="PRIMARY", column="key_hash", keys=empty)

    by_schedule: dict[HoldSchedule, list[int]] = {}
    for key_hash, (event_id, state, attempts) in heads.items():
        schedule = HoldSchedule(delay=None) if state == "DEAD" else HoldSchedule.after(failures.get(event_id))
        schedule = schedule._replace(is_retry=is_retry(state, attempts))
        by_schedule.setdefault(schedule, []).append(key_hash)

    for schedule, group in by_schedule.items():
        schedule_holds(connection, consumer, group, schedule)

    return min((schedule.delay for schedule in by_schedule if schedule.delay is not None), default=inf)


def read_first_events(
    connection: Connection, consumer: str, hashes: Collection[int], columns: str
) -> dict[int, Sequence[Any]]:
    """Return ``columns`` of each hold's first event. The alias of ``pillarbox_inbox_parked`` is ``p``."""
    if hashes and dialect_of(connection) is POSTGRES:  # With keys combined by OR, it would read all parked events.
        sql = f"""
            SELECT v.key_hash, head.*
            FROM unnest(CAST(? AS bigint[])) AS v(key_hash)
            CROSS JOIN LATERAL (
                SELECT {columns}
                FROM pillarbox_inbox_parked AS p
                WHERE p.key_hash = v.key_hash AND p.consumer = ?
                ORDER BY p.key_position
                LIMIT 1
            ) AS head
        """
        return {key_hash: head for key_hash, *head in execute(connection, sql, list(hashes), consumer)}

    positions = read_positions(connection, consumer, hashes, "ASC")
    rows: dict[int, Sequence[Any]] = {}
    for chunk in chunked(list(positions.items()), _EVENTS_PER_INSERT):
        matches = " OR ".join(f"(p.key_hash = {key:d} AND p.key_position = {position:d})" for key, position in chunk)
        sql = f"""
            SELECT p.key_hash, {columns}
            FROM pillarbox_inbox_parked AS p{dialect_of(connection).force_index()}
            WHERE p.consumer = ? AND ({matches})
            LIMIT {len(chunk)}
        """
        rows |= {key_hash: head for key_hash, *head in execute(connection, sql, consumer)}

    return rows


def read_positions(
    connection: Connection, consumer: str, hashes: Collection[int], order: Literal["ASC", "DESC"]
) -> dict[int, int]:
    """Return the first or last position of each hold that has events. The cost does not depend on their number."""
    if not hashes:
        return {}

    dialect = dialect_of(connection)
    sql = f"""
        SELECT key_hash, {select_position(connection, order)}
        FROM pillarbox_inbox_hold{dialect.force_index()}
        WHERE {dialect.id_in(hashes, "key_hash")} AND consumer = ?
        LIMIT {len(hashes)}
    """
    return {key_hash: position for key_hash, position in execute(connection, sql, consumer) if position is not None}


def select_position(connection: Connection, order: Literal["ASC", "DESC"]) -> str:
    """Return a subquery for the first or last position of a row of ``pillarbox_inbox_hold``."""
    # MySQL reads only one row if the ORDER BY lists the whole primary key.
    return f"""(
        SELECT key_position
        FROM pillarbox_inbox_parked AS p{dialect_of(connection).force_index()}
        WHERE p.key_hash = pillarbox_inbox_hold.key_hash AND p.consumer = pillarbox_inbox_hold.consumer
        ORDER BY p.key_hash {order}, p.consumer {order}, p.key_position {order}
        LIMIT 1
    )"""


def delete_events(connection: Connection, consumer: str, event_ids: Sequence[str]) -> None:
    """Delete parked events whose holds are locked. The caller must then advance those holds."""
    _delete(
        connection,
        consumer,
        table="pillarbox_inbox_parked",
        index="pillarbox_inbox_parked_event",
        column="event_id",
        keys=event_ids,
    )


def finish_events(connection: Connection, consumer: str, event_ids: Sequence[str], hashes: set[int]) -> set[int]:
    """Delete events of locked holds, and return those of the ``hashes`` that the caller must still advance.

    On PostgreSQL, the same statement deletes the holds that become empty, which saves two round trips.
    """
    if dialect_of(connection) is not POSTGRES or not event_ids:
        delete_events(connection, consumer, event_ids)
        return hashes

    # ORDER BY forces the primary key. Without it, each hold scans all parked events if one key has most of them.
    sql = f"""
        WITH deleted AS (
            DELETE FROM pillarbox_inbox_parked
            WHERE event_id = ANY(CAST(? AS varchar[])) AND {HAS_CONSUMER}
            RETURNING event_id
        )
        DELETE FROM pillarbox_inbox_hold h
        WHERE {POSTGRES.id_in(hashes, "key_hash")} AND consumer = ? AND (
            SELECT 1
            FROM pillarbox_inbox_parked p
            WHERE p.key_hash = h.key_hash AND p.consumer = h.consumer
                AND p.event_id NOT IN (SELECT event_id FROM deleted)
            ORDER BY p.key_position
            LIMIT 1
        ) IS NULL
        RETURNING key_hash
    """
    deleted_holds = execute(connection, sql, list(event_ids), consumer, consumer).scalars()
    return hashes.difference(deleted_holds)


def _delete(connection: Connection, consumer: str, table: str, index: str, column: str, keys: Sequence[object]) -> None:
    """Delete a consumer's rows by the first column of a unique index, without waiting for any other row."""
    for chunk in chunked(keys, ROWS_PER_STATEMENT):
        if dialect_of(connection) is MYSQL:
            # With IN (...), MySQL scans a table that looks small, despite FORCE INDEX, and waits for each locked row.
            rows = "SELECT ? AS wanted" + " UNION ALL SELECT ?" * (len(chunk) - 1)
            sql = f"""
                DELETE t
                FROM ({rows}) AS k
                STRAIGHT_JOIN {table} AS t FORCE INDEX ({index}) ON t.{column} = k.wanted AND t.consumer = ?
            """
        else:
            sql = f"DELETE FROM {table} WHERE {column} IN ({placeholders(chunk)}) AND {HAS_CONSUMER}"

        execute(connection, sql, *chunk, consumer)

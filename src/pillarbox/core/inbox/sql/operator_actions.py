"""Replay, retry, release, discard or erase parked events. The rules of ``parking.py`` apply."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

from sqlalchemy import Connection

from pillarbox.core.inbox.sql.holds import HoldSchedule, InboxHold, insert_holds, lock_holds
from pillarbox.core.inbox.sql.parking import (
    STATEMENT_BYTES,
    STATES,
    NewEvent,
    advance_holds,
    delete_events,
    hash_event_id,
    hash_unparsed,
    read_first_events,
    read_positions,
)
from pillarbox.core.inbox.sql.records import delete_records, find_unfinished, insert_records
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import chunked_by_weight, decode_json, execute, placeholders
from pillarbox.db.schema import sanitize_text
from pillarbox.events.foreign import is_unparsed
from pillarbox.events.ids import UNPARSED_AT
from pillarbox.support.text.masking import error_class

Action = Literal["replay", "retry", "release", "discard", "erase"]

_MAX_EVENTS: Final = 400


class Operator(NamedTuple):
    """Who acts on parked events and why, for the audit log."""

    name: str
    reason: str


def act(connection: Connection, consumer: str, event_ids: Sequence[str], action: Action, by: Operator) -> list[str]:
    """Apply an operator's action to at most 400 parked events, and record it in ``pillarbox_inbox_repair``.

    * ``"replay"`` gives a dead letter a new set of attempts. It keeps its position among the events of its key.
    * ``"retry"`` makes an event that waits for a retry due now. It keeps its count of attempts.
    * ``"release"`` moves a dead letter to a hold of its own, so that the later events of its key continue.
    * ``"discard"`` and ``"erase"`` delete an event in any state. They write its inbox record, so that a redelivery is a
      duplicate.

    Returns:
        The IDs of the events that the action applied to. The others are not parked, or are in another state.
        A discard also leaves out a retry whose handler has committed.
    """
    states = {"replay": ("DEAD",), "retry": ("RETRY",), "release": ("DEAD",)}.get(action, STATES)
    holds, rows = _lock_events(connection, consumer, event_ids)
    rows = [row for row in rows if row.state in states]
    ids = [row.event_id for row in rows]
    heads = read_first_events(connection, consumer, holds, "p.event_id")

    # The record must not be newer than the repair. A newer record shows that the event was processed again.
    if ids and action in ("discard", "erase"):
        delete_records(connection, consumer, find_unfinished(connection, consumer, ids))
        unhandled = insert_records(connection, consumer, ids)  # This waits for a handler's open transaction.
        delete_events(connection, consumer, ids)
        if action == "discard":
            rows = [row for row in rows if row.event_id in unhandled or row.state == "DEAD"]

    _record_repairs(connection, consumer, rows, action, by)
    if action == "release":
        for row in rows:
            _move_to_own_hold(connection, consumer, row)

    if ids and action == "replay":
        _reset_attempts(connection, consumer, ids)
        _queue_unparsed(connection, consumer, rows)
        # The operator has undone the writes, so the event must run even if its handler has finished in the meantime.
        # If a dead letter has not told the operator about its partial commit, the replay ends in one that does.
        delete_records(connection, consumer, [row.event_id for row in rows if row.cause == "partial-commit"])

    # A claimed hold keeps its claim while it has events, because its handler may be running. Otherwise the next event
    # could start beside that handler.
    changed = [key_hash for key_hash, (first_id,) in heads.items() if first_id in ids]
    remaining = read_positions(connection, consumer, changed, "ASC")
    still_claimed = {key_hash for key_hash in changed if holds[key_hash].claim and key_hash in remaining}
    advance_holds(connection, consumer, [key_hash for key_hash in changed if key_hash not in still_claimed])
    return [row.event_id for row in rows]


def find_claimed(connection: Connection, consumer: str, hashes: Collection[int]) -> set[int]:
    """Lock these holds, and return those that a process has claimed. Their events' handlers may be running."""
    holds = lock_holds(connection, consumer, hashes)
    return {key_hash for key_hash, hold in holds.items() if hold.claim and (hold.due_in or 0) > 0}


def record_renames(connection: Connection, consumer: str, events: Mapping[str, NewEvent]) -> None:
    """Record the events that replace these old IDs. A replay with --canary follows an event to its new ID."""
    sql = (
        "INSERT INTO pillarbox_inbox_repair"
        " (consumer, event_id, new_event_id, action, acted_at, acted_by, reason, attempts, error)"
        f" VALUES (?, ?, ?, 'rename', {dialect_of(connection).now}, 'pillarbox', '', 0, '')"
    )
    for old_id, event in events.items():
        execute(connection, sql, consumer, old_id, event.event_id)


def _record_repairs(connection: Connection, consumer: str, rows: Sequence[Any], action: Action, by: Operator) -> None:
    reason = sanitize_text(by.reason)
    values = f"(?, ?, ?, {dialect_of(connection).now}, ?, ?, ?, ?)"
    for chunk in chunked_by_weight(rows, _MAX_EVENTS, lambda row: 4 * len(row.error + reason), STATEMENT_BYTES):
        parameters = list[object]()
        for row in chunk:
            error = "" if action == "erase" else error_class(row.error)
            parameters += (consumer, row.event_id, action, by.name, reason, row.attempts, error)

        sql = f"""
            INSERT INTO pillarbox_inbox_repair (consumer, event_id, action, acted_at, acted_by, reason, attempts, error)
            VALUES {", ".join([values] * len(chunk))}
        """
        execute(connection, sql, *parameters)


def _reset_attempts(connection: Connection, consumer: str, event_ids: Sequence[str]) -> None:
    sql = f"""
        UPDATE pillarbox_inbox_parked{dialect_of(connection).force_index("pillarbox_inbox_parked_event")}
        SET state = 'RETRY', attempts = 0, conflicting_since = NULL
        WHERE event_id IN ({placeholders(event_ids)}) AND consumer = ?
    """
    execute(connection, sql, *event_ids, consumer)


def _move_to_own_hold(connection: Connection, consumer: str, row: Any) -> None:
    own_hash = hash_event_id(row.event_id)
    insert_holds(connection, consumer, {own_hash: (row.source, HoldSchedule(delay=None))})
    sql = f"""
        UPDATE pillarbox_inbox_parked
        SET key_hash = {own_hash:d}
        WHERE event_id = ? AND consumer = ?
    """
    execute(connection, sql, row.event_id, consumer)


def _queue_unparsed(connection: Connection, consumer: str, rows: Sequence[Any]) -> None:
    """Move each source's unparsed messages to one hold, in the order of their arrival. Their keys are not known yet.

    A message that holds a key stays ahead of that key's events.
    """
    for row in rows:
        headers = decode_json(row.headers)
        if not is_unparsed(headers) or row.key_hash != hash_event_id(row.event_id):
            continue

        key_hash = hash_unparsed(row.source)
        insert_holds(connection, consumer, {key_hash: (row.source, HoldSchedule())})
        sql = f"""
            UPDATE pillarbox_inbox_parked
            SET state = 'HELD', key_hash = {key_hash:d}, key_position = {int(headers[UNPARSED_AT]):d}
            WHERE event_id = ? AND consumer = ?
        """
        execute(connection, sql, row.event_id, consumer)


def _lock_events(
    connection: Connection, consumer: str, event_ids: Sequence[str]
) -> tuple[dict[int, InboxHold], Sequence[Any]]:
    """Lock the holds of these events, and return the holds and the events' current rows."""
    if not event_ids:
        return {}, []

    sql = f"""
        SELECT key_hash, event_id, source, state, attempts, error, cause, headers
        FROM pillarbox_inbox_parked
        WHERE event_id IN ({placeholders(event_ids)}) AND consumer = ?
        LIMIT {len(event_ids)}
    """
    holds: dict[int, InboxHold] = {}
    for _ in range(3):  # An event can move once, to a hold of its own. The third read confirms that.
        rows = execute(connection, sql, *event_ids, consumer).all()
        unlocked = {row.key_hash for row in rows} - holds.keys()
        if not unlocked:
            break
        holds |= lock_holds(connection, consumer, unlocked)

    return holds, [row for row in rows if row.key_hash not in unlocked]

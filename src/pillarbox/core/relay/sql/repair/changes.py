"""Replay, discard, release and requeue deliveries in the caller's transaction, and record it in `pillarbox_repair`.

A replayed or requeued delivery becomes a row of `pillarbox_parked` that is due now. It is not inserted into the queue
`pillarbox_ready`, because the relay's scan of that table may already have passed its row ID. The relay moves the due
row to `pillarbox_ready` itself, and moves its scan back so that it finds the row.

Replaying, discarding or requeuing the head of a hold releases the hold. The relay publishes a replayed head before the
later events.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, get_args

from sqlalchemy import Connection, bindparam, delete, insert, select, text, update

from pillarbox.core.relay.sql.repair import holds
from pillarbox.core.relay.sql.repair.failures import PAGE_SIZE, FailureRow, iter_failed_rows
from pillarbox.core.relay.sql.statements import PARKED
from pillarbox.core.relay.store import OrderingKey, OutageCause
from pillarbox.db import clock, modes
from pillarbox.db.dialects import with_index
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import (
    outbox_event,
    outbox_hold,
    outbox_parked,
    outbox_partition,
    outbox_receipt,
    outbox_repair,
    sanitize_text,
)
from pillarbox.db.sql.deliveries import DeliveryState, read_deliveries
from pillarbox.db.sql.event_rows import read_partition_count
from pillarbox.db.sql.events import get_by_event_ids, get_by_row_ids, in_list
from pillarbox.db.sql.outbox_state import read_mode
from pillarbox.errors import ConfigError, UnsupportedWithDebeziumError
from pillarbox.events.partitions import hash_of, key_hash_of, partition_of

RepairAction = Literal["replay", "retry", "discard", "release", "requeue", "redirect", "cancel"]

_ORPHAN_ERROR: Final = "orphan: the event was not queued and had no receipt (rows deleted by hand?)"
_AUDITED_COLUMNS: Final = ("id", "destination_no", "attempts", "cause", "error")
_parked: Final = outbox_parked.c


def check_operator_name(by: str) -> None:
    """Raise ConfigError (PB-001) if `by` cannot be stored as the operator's name in the audit log."""
    if not by.strip() or len(by) > 255:
        raise ConfigError("The operator's name (`by`) must have 1 to 255 characters.", fix="Pass by='name'.")


def write_audit_records(
    connection: Connection, rows: Sequence[Mapping[str, object]], action: RepairAction, by: str, reason: str
) -> None:
    """Insert rows with the keys `id`, `destination_no`, `attempts`, `cause` and `error` into `pillarbox_repair`."""
    common = {"action": action, "acted_by": sanitize_text(by), "reason": sanitize_text(reason)}
    connection.execute(insert(outbox_repair).values(acted_at=text(clock.now(connection)), **common), rows)


# Failures


def replay(connection: Connection, event_ids: Sequence[str], *, by: str, reason: str) -> int:
    """Queue failures or orphans again under the same event IDs, and return the number of deliveries.

    Deliveries that are no longer failures, or whose event was deleted, are left out.

    Raises:
        ConfigError: `by` is empty or too long (PB-001).
    """
    check_operator_name(by)
    _convert_orphans_to_dead_letters(connection, event_ids)
    return len(replay_rows(connection, list(iter_failed_rows(connection, event_ids)), by=by, reason=reason))


def replay_rows(connection: Connection, rows: Sequence[FailureRow], *, by: str, reason: str) -> list[FailureRow]:
    """Replay and return the rows that have not changed since they were read.

    A dead letter gets a new set of attempts. A retry only becomes due now.
    """
    dead = [row for row in rows if row.event_id is not None and row.state == "DEAD"]
    retrying = [row for row in rows if row.state == "RETRY"]
    due_now = {"state": "RETRY", "due_at": text(clock.now(connection))}

    replayed = _update_rows(connection, dead, "replay", by, reason, **due_now, attempts=0, isolated_attempts=0)
    retried = _update_rows(connection, retrying, "retry", by, reason, **due_now)
    return replayed + retried


def release_rows(connection: Connection, rows: Sequence[FailureRow], *, by: str, reason: str) -> list[FailureRow]:
    """Let later events overtake those of these dead letters that hold a key. Return those."""
    heads = holds.lock(connection, map(ordering_key_of, rows))
    blocking = [row for row in rows if row.state == "DEAD" and heads.get(ordering_key_of(row)) == row.id]
    return _update_rows(connection, blocking, "release", by, reason)


def discard(connection: Connection, names: Sequence[str], *, by: str, reason: str) -> int:
    """Discard failures or orphans permanently, and return the number of deliveries.

    Each of `names` is an event ID, or a name that `parse_row_name` converts to a row ID. The rows stay in the table for
    auditing but cannot be replayed. The later events of their keys are unblocked.

    Raises:
        ConfigError: `by` is empty or too long (PB-001).
    """
    check_operator_name(by)
    _convert_orphans_to_dead_letters(connection, names)
    return len(discard_rows(connection, list(iter_failed_rows(connection, names)), by=by, reason=reason))


def discard_rows(connection: Connection, rows: Sequence[FailureRow], *, by: str, reason: str) -> list[FailureRow]:
    """Discard and return the rows that have not changed since they were read.

    A relay may be sending a retry. If that fails, the event stays discarded. Otherwise it is recorded as published.
    """
    return _update_rows(connection, rows, "discard", by, reason, state="DISCARDED", due_at=None)


def find_being_retried(connection: Connection, rows: Sequence[FailureRow]) -> list[FailureRow]:
    """Return the retries that a relay may have read, and may be publishing now."""
    retries = [row for row in rows if row.state == "RETRY"]
    if not retries:
        return []

    partition = outbox_partition.c
    owned = set(connection.scalars(select(partition.partition_no).where(partition.owner != "")))
    now = clock.read(connection)

    def may_be_due(row: FailureRow) -> bool:
        # During an outage, a relay decides by itself when it tries an event.
        return row.cause in get_args(OutageCause) or row.due_at is None or clock.aware(row.due_at) <= now

    return [row for row in retries if row.partition_no in owned and may_be_due(row)]


def find_being_drained(connection: Connection, rows: Sequence[FailureRow]) -> list[FailureRow]:
    """Return the held deliveries that a relay may be publishing now, because their hold is due."""
    due = set()
    for key in set(map(ordering_key_of, rows)):
        is_its_hold = (outbox_hold.c[name] == value for name, value in key._asdict().items())
        due_at = connection.scalar(select(outbox_hold.c.due_at).where(*is_its_hold))
        if due_at and clock.aware(due_at) <= clock.read(connection):
            due.add(key)

    return [row for row in rows if ordering_key_of(row) in due]


def ordering_key_of(row: FailureRow) -> OrderingKey:
    destination_hash = row.destination_hash if row.event_id is None else hash_of(row.destination.name)
    return OrderingKey(row.partition_no, row.key_hash, destination_hash)


def _update_rows(
    connection: Connection, rows: Sequence[FailureRow], action: RepairAction, by: str, reason: str, **values: Any
) -> list[FailureRow]:
    """Set `values` on the rows that are unchanged, audit the change, and release their holds. Return those rows."""
    statement = (
        update(outbox_parked)
        .where(*(_parked[name] == bindparam(f"key_{name}") for name in PARKED.columns))
        .values(destination_hash=bindparam("new_destination_hash"), **values)
    )

    updated = []
    for page in chunked(rows, PAGE_SIZE):
        heads = holds.lock(connection, map(ordering_key_of, page))
        locked = _lock_unchanged(connection, page)
        if not locked:
            continue

        audit_rows = [{name: getattr(row, name) for name in _AUDITED_COLUMNS} for row in locked]
        write_audit_records(connection, audit_rows, action, by, reason)

        parameters = []
        for row in locked:
            row_parameters = {f"key_{name}": getattr(row, name) for name in PARKED.columns}
            row_parameters["new_destination_hash"] = ordering_key_of(row).destination_hash
            parameters.append(row_parameters)
        connection.execute(statement, parameters)

        holds.release_by_head(connection, heads, [(ordering_key_of(row), row.id) for row in locked])
        updated += locked

    return updated


def _lock_unchanged(connection: Connection, rows: Sequence[FailureRow]) -> list[FailureRow]:
    """Lock and return the rows that still have the same state and have not failed again since they were read.

    If two operators replay a dead letter at the same time, it is therefore replayed only once.
    """
    columns = [_parked[name] for name in PARKED.columns]
    query = (
        with_index(select(*columns, _parked.state, _parked.error_at), outbox_parked, "pillarbox_parked_state")
        .where(_parked.state.in_({row.state for row in rows}), in_list(_parked.id, {row.id for row in rows}))
        # Without "+ 0", PostgreSQL would avoid the sort by scanning the primary key instead of the index on the state.
        .order_by(columns[0] + 0, *columns[1:])
        .with_for_update()
    )

    locked = {tuple(row) for row in connection.execute(query)}
    return [
        row
        for row in rows
        if (row.partition_no, row.key_hash, row.id, row.destination_no, row.state, row.error_at) in locked
    ]


def _convert_orphans_to_dead_letters(connection: Connection, event_ids: Sequence[str]) -> None:
    """Turn the orphans among these events into dead letters, so that they can be replayed or discarded."""
    if not event_ids:
        return

    deliveries = read_deliveries(connection, get_by_event_ids(connection, event_ids))
    with_rows = {delivery.event.id for delivery in deliveries if delivery.state != "ORPHAN"}
    orphans = [
        delivery for delivery in deliveries if delivery.event.id not in with_rows and not delivery.event.is_erased
    ]
    if orphans:
        insert_parked(connection, orphans, read_partition_count(connection), state="DEAD")


# Orphans and lost messages


def requeue_deliveries(connection: Connection, deliveries: Sequence[DeliveryState], *, by: str, reason: str) -> int:
    """Queue orphaned or published deliveries again, unless they changed after they were read. Return their number."""
    if read_mode(connection) == modes.DEBEZIUM:
        raise UnsupportedWithDebeziumError(
            "Only a relay can publish an event again, but Debezium publishes this outbox.",
            fix="Run `pillarbox debezium remove`, requeue the events, let a relay publish them, and register again.",
        )

    partitions = read_partition_count(connection)
    heads = holds.lock(connection, [_delivery_ordering_key(delivery, partitions) for delivery in deliveries])

    row_ids = sorted({delivery.event.id for delivery in deliveries})
    # An orphan does not have a delivery row to lock. Lock its event instead, to block other operators and the pruner.
    query = select(outbox_event.c.recorded_at).where(outbox_event.c.id.in_(row_ids)).order_by(outbox_event.c.id)
    connection.execute(with_index(query, outbox_event).with_for_update()).all()

    expected = set(deliveries)
    current = read_deliveries(connection, get_by_row_ids(connection, row_ids))
    unchanged = [delivery for delivery in current if delivery in expected and not delivery.event.is_erased]
    if not unchanged:
        return 0

    insert_parked(connection, unchanged, partitions, state="RETRY", due_at=text(clock.now(connection)))
    _delete_receipts(connection, unchanged)
    history = [_build_failure_columns(delivery) for delivery in unchanged]
    write_audit_records(connection, history, "requeue", by, reason)

    keys_and_ids = [(_delivery_ordering_key(delivery, partitions), delivery.event.id) for delivery in unchanged]
    holds.release_by_head(connection, heads, keys_and_ids)
    return len(unchanged)


def _delivery_ordering_key(delivery: DeliveryState, partitions: int) -> OrderingKey:
    key_hash = key_hash_of(delivery.event.key, delivery.event.event_id)
    return OrderingKey(partition_of(key_hash, partitions), key_hash, hash_of(delivery.destination.name))


def insert_parked(connection: Connection, deliveries: Sequence[DeliveryState], partitions: int, **values: Any) -> None:
    rows = [
        _build_failure_columns(delivery) | _delivery_ordering_key(delivery, partitions)._asdict()
        for delivery in deliveries
    ]
    connection.execute(insert(outbox_parked).values(error_at=text(clock.now(connection)), **values), rows)


def _build_failure_columns(delivery: DeliveryState) -> dict[str, object]:
    """Return the columns that record why the delivery needs repair: it is an orphan, or its sent message was lost."""
    if delivery.state == "ORPHAN":
        cause = "orphan"
        error = _ORPHAN_ERROR
    else:
        position = "" if delivery.offset is None else f" to {delivery.partition or 0}/{delivery.offset}"
        cause = "lost"
        error = f"lost: {delivery.relay} had sent it{position} at {delivery.at}"

    return {
        "id": delivery.event.id,
        "destination_no": delivery.destination_no,
        "attempts": 0,
        "cause": cause,
        "error": error,
    }


def _delete_receipts(connection: Connection, deliveries: Sequence[DeliveryState]) -> None:
    published = [delivery for delivery in deliveries if delivery.state == "SENT"]
    if not published:
        return

    receipt = outbox_receipt.c
    connection.execute(
        delete(outbox_receipt).where(receipt.id == bindparam("row_id"), receipt.destination_no == bindparam("number")),
        [{"row_id": delivery.event.id, "number": delivery.destination_no} for delivery in published],
    )

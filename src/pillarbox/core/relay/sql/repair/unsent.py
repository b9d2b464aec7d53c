"""Change unsent deliveries that a running relay may already have read."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

from sqlalchemy import Connection, bindparam, delete, insert, select, text, update

from pillarbox.core.relay.sql.leases import NO_OWNER
from pillarbox.core.relay.sql.repair import changes as repair_sql
from pillarbox.core.relay.sql.repair import holds
from pillarbox.core.relay.sql.statements import PARKED
from pillarbox.core.relay.store import OrderingKey
from pillarbox.db import clock, modes
from pillarbox.db.schema import outbox_hold, outbox_parked, outbox_partition, outbox_ready
from pillarbox.db.sql.backlog import PARKED_STATES
from pillarbox.db.sql.deliveries import read_deliveries
from pillarbox.db.sql.event_rows import WAITING_STATES, read_partition_count
from pillarbox.db.sql.events import get_by_event_ids, get_by_row_ids, in_list
from pillarbox.db.sql.outbox_state import read_mode
from pillarbox.events.partitions import hash_of

WAITING_TO_SEND: Final = ("PENDING", "RETRY", "HELD")
"""The states of a delivery that a relay publishes as soon as it can."""


def revoke_leases(connection: Connection, partition_nos: Iterable[int]) -> dict[int, int]:
    """End the leases of these partitions, and keep relays out of them until the transaction ends.

    A relay keeps its batch in flight and its holds in memory. Without the lease, it cannot record outcomes that are
    based on them. It acquires the partition again, and reads the changed rows. Like after a crash, the batch in flight
    may be published twice.

    Returns:
        For each partition, the highest row ID that a relay may have published without recording it, or 0.
    """
    partition = outbox_partition.c
    read_bounds = select(partition.in_flight_max_id, partition.recovery_max_id).with_for_update()

    in_flight_max_ids = {}
    for partition_no in sorted(set(partition_nos)):
        bounds = connection.execute(read_bounds.where(partition.partition_no == partition_no)).first()
        in_flight_max_ids[partition_no] = max(bounds or [0])
        connection.exec_driver_sql(
            f"UPDATE pillarbox_partition SET {NO_OWNER}, token = token + 1, in_flight_max_id = 0"
            f" WHERE partition_no = {partition_no:d}"
        )

    return in_flight_max_ids


def update_parked(connection: Connection, rows: Sequence[Any], **values: Any) -> None:
    """Set `values` on rows of `pillarbox_parked`. Each of `rows` has the columns of the primary key as attributes."""
    if rows:
        conditions = (outbox_parked.c[name] == bindparam(f"key_{name}") for name in PARKED.columns)
        keys = [{f"key_{name}": getattr(row, name) for name in PARKED.columns} for row in rows]
        connection.execute(update(outbox_parked).where(*conditions).values(**values), keys)


def remove_queued(connection: Connection, row_ids: Sequence[int]) -> None:
    """Cancel the scheduled deliveries. Discard the others, because the broker may already have received them."""
    revoke_leases(connection, (row.partition_no for row in read_queued(connection, row_ids)))
    by_id = {event.id: event for event in get_by_row_ids(connection, row_ids)}
    rows = [row for row in read_queued(connection, row_ids) if row.id in by_id]

    keys = []
    for row in rows:
        destination = by_id[row.id].destinations[row.destination_no]
        keys.append(OrderingKey(row.partition_no, row.key_hash, hash_of(destination.name)))
    heads = holds.lock(connection, keys)

    now = text(clock.now(connection))
    for row, key in zip(rows, keys, strict=True):
        state = "CANCELED" if row.state == "SCHEDULED" else "DISCARDED"
        if row.state != "PENDING":
            update_parked(connection, [row], state=state, due_at=None, error_at=now)
            continue

        primary_key = (column == getattr(row, column.name) for column in outbox_ready.primary_key)
        connection.execute(delete(outbox_ready).where(*primary_key))
        values = {"id": row.id, "destination_no": row.destination_no, "attempts": 0, "error": "", "error_at": now}
        connection.execute(insert(outbox_parked).values(state=state, **key._asdict(), **values))

    holds.release_by_head(connection, heads, [(key, row.id) for row, key in zip(rows, keys, strict=True)])


def replace_errors(connection: Connection, row_ids: Sequence[int], replacement: str) -> None:
    """Overwrite the errors in these events' holds and parked rows, because an error can quote the payload."""
    is_head = in_list(outbox_hold.c.head_id, row_ids)
    connection.execute(update(outbox_hold).where(is_head).values(reason=replacement))
    is_parked = outbox_parked.c.state.in_(PARKED_STATES) & in_list(outbox_parked.c.id, row_ids)
    connection.execute(update(outbox_parked).where(is_parked, outbox_parked.c.error != "").values(error=replacement))


def read_queued(connection: Connection, row_ids: Collection[int]) -> Sequence[Any]:
    """Return the unsent rows, ready or parked. One statement cannot miss a row that is moving."""
    columns = ("partition_no", "key_hash", "id", "destination_no")
    ready = outbox_ready.c
    parked = outbox_parked.c

    parked_rows = select(*parked[columns], parked.state).where(
        parked.state.in_((*WAITING_STATES, "DEAD")), in_list(parked.id, row_ids)
    )
    ready_rows = select(*ready[columns], text("'PENDING'")).where(
        ready.partition_no.in_(range(read_partition_count(connection))), ready.id.in_(sorted(row_ids))
    )
    return sorted(connection.execute(parked_rows.union_all(ready_rows)).all())


def discard_waiting(connection: Connection, event_ids: Sequence[str], *, by: str, reason: str) -> dict[str, bool]:
    """Discard every unsent delivery of these events, and unblock their keys. Debezium's events are left out.

    Returns:
        The IDs of the events that had such a delivery. The value is True if a relay may have been publishing it, so
        that the broker can still receive it.

    Raises:
        ConfigError: `by` is empty or too long (PB-001).
    """
    repair_sql.check_operator_name(by)
    if read_mode(connection) == modes.DEBEZIUM:
        return {}

    events = get_by_event_ids(connection, event_ids)
    row_ids = [event.id for event in events]
    queued = read_queued(connection, row_ids)
    in_flight_max_ids = revoke_leases(connection, (row.partition_no for row in queued))
    in_flight = {row.id for row in queued if row.id <= in_flight_max_ids[row.partition_no]}
    waiting = [delivery for delivery in read_deliveries(connection, events) if delivery.state in WAITING_TO_SEND]
    remove_queued(connection, row_ids)

    history = [
        {
            "id": delivery.event.id,
            "destination_no": delivery.destination_no,
            "attempts": 0,
            "error": delivery.error or delivery.state.lower(),
        }
        for delivery in waiting
    ]
    if history:
        repair_sql.write_audit_records(connection, history, "discard", by, reason)

    return {delivery.event.event_id: delivery.event.id in in_flight for delivery in waiting}

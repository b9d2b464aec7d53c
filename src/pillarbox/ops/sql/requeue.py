"""Giving a delivery its work row back, on the record.

The row is parked and due, not ready: the relay that moves it lowers its watermark, below which it would not be read.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from sqlalchemy import Connection, bindparam, delete, insert, or_, select, text

from pillarbox.db import clock, ranges
from pillarbox.db.event_rows import group_ids
from pillarbox.db.schema import (
    MAX_RANGE_LENGTH,
    outbox_event,
    outbox_meta,
    outbox_parked,
    outbox_receipt,
    outbox_replay,
    sanitize_text,
)
from pillarbox.events.partitions import hash_of, key_hash_of, partition_of
from pillarbox.ops.sql import holds
from pillarbox.ops.sql.deliveries import DeliveryState, deliveries_of, has_ranges, rows_of
from pillarbox.ops.sql.events import numbered
from pillarbox.ops.sql.indexes import using, within
from pillarbox.ops.sql.orphans import ERROR
from pillarbox.ops.sql.replay import REQUEUED
from pillarbox.relay.store import OrderingKey


def orphans_in(connection: Connection, window: range) -> list[DeliveryState]:
    """The deliveries without work or receipt in a window of row ids. The server leaves out what is plainly sent."""
    e, s = outbox_event.c, outbox_receipt.c
    several = e.more_destinations.is_not(None)
    unsent = select(e.id, several).outerjoin(outbox_receipt, (s.id == e.id) & (s.destination_no == 0))
    rows = connection.execute(
        using(unsent, outbox_event).where(within(e.id, window), or_(s.id.is_(None), several))
    ).all()
    if rows and has_ranges(connection):
        sent = ranges.find_covered_ids(connection, window.start, window.stop - 1)
        rows = [row for row in rows if row[0] not in sent]
    with_work = {row[0] for row in rows_of(connection, [number for number, more in rows if not more])}
    doubtful = numbered(connection, [number for number, more in rows if more or number not in with_work])
    return [one for one in deliveries_of(connection, doubtful) if one.state == "ORPHAN"]


def put_back(connection: Connection, seen: Sequence[DeliveryState], *, by: str, reason: str) -> int:
    """Queue those of these orphans or sent deliveries that are still as they were seen; returns how many."""
    ordering_key = _ordering_keys(connection)
    heads = holds.lock(connection, map(ordering_key, seen))
    ids = sorted({one.event.id for one in seen})
    # An orphan has no row but its event: that keeps another operator, and the pruner, waiting.
    locked = select(outbox_event.c.recorded_at).where(outbox_event.c.id.in_(ids)).order_by(outbox_event.c.id)
    connection.execute(using(locked, outbox_event).with_for_update()).all()
    wanted = set(seen)
    same = [one for one in deliveries_of(connection, numbered(connection, ids)) if one in wanted]
    if same:
        _park(connection, same, ordering_key)
        _forget_receipts(connection, same)
        _record(connection, same, by, reason)
        holds.drain_behind(connection, heads, [(ordering_key(one), one.event.id) for one in same])
    return len(same)


def _ordering_keys(connection: Connection) -> Callable[[DeliveryState], OrderingKey]:
    partitions = connection.execute(select(outbox_meta.c.partitions)).scalar_one()

    def of(one: DeliveryState) -> OrderingKey:
        key_hash = key_hash_of(one.event.key, one.event.event_id)
        return OrderingKey(partition_of(key_hash, partitions), key_hash, hash_of(one.destination.name))

    return of


def _park(connection: Connection, found: Sequence[DeliveryState], key: Callable[[DeliveryState], OrderingKey]) -> None:
    now = text(clock.now(connection))
    rows = [
        _row(one) | dict(zip(("partition_no", "key_hash", "destination_hash"), key(one), strict=True)) for one in found
    ]
    connection.execute(insert(outbox_parked).values(state="RETRY", due_at=now, error_at=now), rows)


def _forget_receipts(connection: Connection, found: Sequence[DeliveryState]) -> None:
    if keys := [{"i": one.event.id, "d": one.destination_no} for one in found if one.state == "SENT"]:
        if has_ranges(connection):  # a range cannot have a hole: it becomes receipts
            for first, last in group_ids(sorted(key["i"] for key in keys), gap=MAX_RANGE_LENGTH):
                _expand(connection, first, last)
        s = outbox_receipt.c
        connection.execute(
            delete(outbox_receipt).where(s.id == bindparam("i"), s.destination_no == bindparam("d")), keys
        )


def _expand(connection: Connection, first: int, last: int) -> None:
    after: int | None = first - 1
    while after is not None and after < last:
        after = ranges.expand_ranges(connection, after=after, to=last + MAX_RANGE_LENGTH)


def _record(connection: Connection, found: Sequence[DeliveryState], by: str, reason: str) -> None:
    who = {"replayed_by": sanitize_text(by), "reason": sanitize_text(REQUEUED + reason)}
    connection.execute(
        insert(outbox_replay).values(replayed_at=text(clock.now(connection)), **who), [*map(_row, found)]
    )


def _row(one: DeliveryState) -> dict[str, object]:
    position = "" if one.offset is None else f" to {one.partition or 0}/{one.offset}"
    error = ERROR if one.state == "ORPHAN" else f"lost: {one.relay} had sent it{position} at {one.at}"
    return {"id": one.event.id, "destination_no": one.destination_no, "attempts": 0, "error": error}

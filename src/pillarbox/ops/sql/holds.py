"""List the relay's holds, and the deliveries that they block."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

from sqlalchemy import ColumnElement, Connection, and_, func, or_, select, true

from pillarbox.core.relay.sql.repair.failures import PAGE_SIZE, FailureRow
from pillarbox.core.relay.store import EVERY_KEY, OrderingKey
from pillarbox.db import clock
from pillarbox.db.dialects import with_index
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import outbox_event, outbox_hold, outbox_parked, outbox_repair
from pillarbox.db.sql.event_rows import read_partition_count
from pillarbox.events.partitions import UNORDERED, hash_of, is_ordered, partition_of

_hold: Final = outbox_hold.c
_parked: Final = outbox_parked.c
_PRIMARY_KEY: Final = (_hold.partition_no, _hold.key_hash, _hold.destination_hash)


class HeldKey(NamedTuple):
    """A hold as shown to operators.

    `key` is None if a whole destination is held. `waiting` counts the blocked deliveries, without the head.
    A consumer's hold has no `partition_no`, and its `destination` is the topic or queue that the consumer reads.
    """

    partition_no: int | None
    key: str | None
    destination: str
    mode: str
    head_event_id: str | None
    waiting: int
    since: datetime
    due_at: datetime | None
    reason: str
    consumer: str | None = None


def read_holds(connection: Connection, limit: int, key: str | None = None, offset: int = 0) -> list[HeldKey]:
    """Return the holds, optionally only those that block a key.

    Those with events behind their head come first, and then the oldest.
    """
    in_hold = (_parked[column.name] == column for column in _PRIMARY_KEY)
    behind = with_index(select(_parked.id), outbox_parked).where(*in_hold, _parked.state + "" == "HELD")
    query = (
        select(*_hold, outbox_event.c.event_id, outbox_event.c.event_key)
        .select_from(outbox_hold.outerjoin(outbox_event, outbox_event.c.id == _hold.head_id))
        .where(_blocks_key(connection, key))
        .order_by(behind.limit(1).scalar_subquery().is_(None), _hold.since, *_PRIMARY_KEY)
        .offset(offset)
        .limit(limit)
    )
    return [_to_held_key(row, _count_waiting(connection, row)) for row in connection.execute(query).all()]


def count_holds(connection: Connection, key: str | None = None) -> int:
    """Count the holds that `read_holds` would return without a limit."""
    query = select(func.count()).select_from(outbox_hold).where(_blocks_key(connection, key))
    return int(connection.execute(query).scalar_one())


def _blocks_key(connection: Connection, key: str | None) -> ColumnElement[bool]:
    """Match the key's two hashes: the normal one, and the one for events that were added with `ordered=False`.

    The holds of whole destinations also match if they are in the partition of either hash. Without a key, all do.
    """
    if key is None:
        return true()

    partitions = read_partition_count(connection)
    conditions = []
    for key_hash in (hash_of(key), hash_of(key) | UNORDERED):
        in_partition = _hold.partition_no == partition_of(key_hash, partitions)
        conditions.append(and_(in_partition, _hold.key_hash.in_((key_hash, EVERY_KEY))))
    return or_(*conditions)


def _count_waiting(connection: Connection, hold: Any) -> int:
    # This reads one range of the primary key: the rows of one key, or of one partition if a whole destination is held.
    query = select(func.count()).where(
        _parked.partition_no == hold.partition_no,
        _parked.destination_hash == hold.destination_hash,
        _parked.state.in_(("HELD", "RETRY")),
        _parked.id != hold.head_id,
    )
    if hold.key_hash != EVERY_KEY:
        query = query.where(_parked.key_hash == hold.key_hash)

    return int(connection.execute(query).scalar_one())


def _to_held_key(row: Any, waiting: int) -> HeldKey:
    if row.key_hash == EVERY_KEY:
        key = None
    elif is_ordered(row.event_key, row.key_hash):
        key = row.event_key
    else:
        key = row.event_id

    return HeldKey(
        partition_no=row.partition_no,
        key=key,
        destination=row.destination,
        mode=row.mode,
        head_event_id=row.event_id,
        waiting=waiting,
        since=clock.aware(row.since),
        due_at=None if row.due_at is None else clock.aware(row.due_at),
        reason=row.reason,
    )


def read_held_rows(connection: Connection, keys: Iterable[OrderingKey], limit: int) -> list[tuple[OrderingKey, int]]:
    """Return the key and row ID of up to `limit` held deliveries of these keys, in order."""
    wanted = set(keys)
    held = list[tuple[OrderingKey, int]]()
    for partition_no, group in groupby(sorted(wanted), attrgetter("partition_no")):
        query = (
            with_index(select(_parked.key_hash, _parked.destination_hash, _parked.id), outbox_parked)
            .where(_parked.partition_no == partition_no, _parked.key_hash.in_([key.key_hash for key in group]))
            .where(_parked.state == "HELD")
            .order_by(_parked.key_hash, _parked.id)
            .limit(limit - len(held))
        )
        for key_hash, destination_hash, row_id in connection.execute(query):
            key = OrderingKey(partition_no, key_hash, destination_hash)
            if key in wanted:
                held.append((key, row_id))

    return held


def count_released(connection: Connection, rows: Sequence[FailureRow]) -> int:
    """Count the failures whose hold an operator has released."""
    repair = outbox_repair.c
    query = select(repair.id, repair.destination_no).where(repair.action == "release")
    query = with_index(query, outbox_repair, "pillarbox_repair_event")

    released = set[tuple[int, int]]()
    for page in chunked([row.id for row in rows], PAGE_SIZE):
        released.update((row.id, row.destination_no) for row in connection.execute(query.where(repair.id.in_(page))))
    return sum((row.id, row.destination_no) in released for row in rows)

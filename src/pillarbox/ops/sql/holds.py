"""Holds as an operator changes them: look, lock, and tell the owner of the partition to go on.

Nothing is rewritten per event that waits: the hold's mode becomes ``drain`` and is due now, and the relay that owns the
partition does the rest. Lock order: holds by primary key, and only then parked rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from itertools import groupby
from typing import Any, Final, NamedTuple

from sqlalchemy import ColumnElement, Connection, and_, func, or_, select, text, update

from pillarbox.db import clock
from pillarbox.db.schema import outbox_event, outbox_hold, outbox_meta, outbox_parked
from pillarbox.events.partitions import UNORDERED, hash_of, is_ordered, partition_of
from pillarbox.relay.store import EVERY_KEY, OrderingKey

Heads = Mapping[OrderingKey, int]
"""Holds, and the row id of the event at the head of each."""

_KEY: Final = (outbox_hold.c.partition_no, outbox_hold.c.key_hash, outbox_hold.c.destination_hash)
_PAGE: Final = 500


class HeldKey(NamedTuple):
    """A hold as a person sees it. ``key`` is None for a whole destination; ``waiting`` counts the events behind it."""

    partition_no: int
    key: str | None
    destination: str
    mode: str
    head_event_id: str | None
    waiting: int
    since: datetime
    due_at: datetime | None
    reason: str


def held_keys(connection: Connection, destination: str | None, limit: int, key: str | None = None) -> list[HeldKey]:
    """The holds, the oldest first, perhaps of one destination only, or those that one key waits for."""
    event = outbox_event.c
    found = (
        select(*outbox_hold.c, event.event_id, event.event_key)
        .select_from(outbox_hold.outerjoin(outbox_event, event.id == outbox_hold.c.head_id))
        .order_by(outbox_hold.c.since, *_KEY)
        .limit(limit)
    )
    if destination is not None:
        found = found.where(outbox_hold.c.destination == destination)
    if key is not None:
        found = found.where(_over_key(connection, key, EVERY_KEY))
    return [_shown(row, _waiting(connection, row)) for row in connection.execute(found).all()]


def _waiting(connection: Connection, row: Any) -> int:
    """One range of the parked rows' primary key: of the key, or of the partition for a whole destination."""
    parked = outbox_parked.c
    behind = select(func.count()).where(
        parked.partition_no == row.partition_no,
        parked.destination_hash == row.destination_hash,
        parked.state.in_(("HELD", "RETRY")),
        parked.id != row.head_id,
    )
    if row.key_hash != EVERY_KEY:
        behind = behind.where(parked.key_hash == row.key_hash)
    return int(connection.execute(behind).scalar_one())


def _shown(row: Any, waiting: int) -> HeldKey:
    key = row.event_key if is_ordered(row.event_key, row.key_hash) else row.event_id
    return HeldKey(
        row.partition_no,
        None if row.key_hash == EVERY_KEY else key,
        row.destination,
        row.mode,
        row.event_id,
        waiting,
        clock.aware(row.since),
        None if row.due_at is None else clock.aware(row.due_at),
        row.reason,
    )


def count_held(connection: Connection, destination: str | None, key: str | None = None) -> int:
    """How many holds there are."""
    found = select(func.count()).select_from(outbox_hold)
    if destination is not None:
        found = found.where(outbox_hold.c.destination == destination)
    if key is not None:
        found = found.where(_over_key(connection, key, EVERY_KEY))
    return int(connection.execute(found).scalar_one())


def streams_of_key(connection: Connection, key: str, destination: str | None) -> list[OrderingKey]:
    """The holds of a key (of an event without order, its id), perhaps for one destination only."""
    found = select(*_KEY).where(_over_key(connection, key))
    if destination is not None:
        found = found.where(outbox_hold.c.destination_hash == hash_of(destination))
    return [OrderingKey._make(row) for row in connection.execute(found.order_by(*_KEY))]


def _over_key(connection: Connection, key: str, *also: int) -> ColumnElement[bool]:
    partitions = connection.execute(select(outbox_meta.c.partitions).where(outbox_meta.c.singleton == 1)).scalar_one()
    column, hashes = outbox_hold.c, (hash_of(key), hash_of(key) | UNORDERED)
    return or_(
        *(and_(column.partition_no == partition_of(h, partitions), column.key_hash.in_((h, *also))) for h in hashes)
    )


def streams_of_destination(connection: Connection, destination: str) -> list[OrderingKey]:
    """The holds of a destination: of its keys, and on all of it."""
    found = select(*_KEY).where(outbox_hold.c.destination_hash == hash_of(destination)).order_by(*_KEY)
    return [OrderingKey._make(row) for row in connection.execute(found)]


def lock(connection: Connection, ordering_keys: Iterable[OrderingKey]) -> Heads:
    """Lock what is held of these keys, or of their destinations as a whole."""
    heads: dict[OrderingKey, int] = {}
    wanted = {
        one for ordering_key in ordering_keys for one in (ordering_key, ordering_key._replace(key_hash=EVERY_KEY))
    }
    for partition_no, group in groupby(sorted(wanted), key=lambda ordering_key: ordering_key.partition_no):
        key_hashes = sorted({ordering_key.key_hash for ordering_key in group})
        for start in range(0, len(key_hashes), _PAGE):
            # A range of the primary key (partition_no, key_hash, destination_hash) for each key.
            rows = connection.execute(
                select(*_KEY, outbox_hold.c.head_id)
                .where(
                    outbox_hold.c.partition_no == partition_no,
                    outbox_hold.c.key_hash.in_(key_hashes[start : start + _PAGE]),
                )
                .order_by(*_KEY)
                .with_for_update()
            )
            heads |= {OrderingKey(*row[:3]): row.head_id for row in rows}
    return {ordering_key: head for ordering_key, head in heads.items() if ordering_key in wanted}


def drain(connection: Connection, ordering_keys: Iterable[OrderingKey]) -> int:
    """Let what waits behind these holds go, now; returns how many holds there were. They must be locked."""
    wanted = sorted(set(ordering_keys), key=_place)
    for (partition_no, destination_hash), group in groupby(wanted, key=_place):
        key_hashes = [ordering_key.key_hash for ordering_key in group]
        for start in range(0, len(key_hashes), _PAGE):
            # Primary keys (partition_no, key_hash, destination_hash), one for each key.
            connection.execute(
                update(outbox_hold)
                .where(outbox_hold.c.partition_no == partition_no, outbox_hold.c.destination_hash == destination_hash)
                .where(outbox_hold.c.key_hash.in_(key_hashes[start : start + _PAGE]))
                .values(mode="drain", due_at=text(clock.now(connection)))
            )
    return len(wanted)


def _place(ordering_key: OrderingKey) -> tuple[int, int]:
    return ordering_key.partition_no, ordering_key.destination_hash


def drain_behind(connection: Connection, heads: Heads, rows: Iterable[tuple[OrderingKey, int]]) -> int:
    """Let those of the locked holds go on whose head is one of ``rows`` (key and event row id)."""
    ours = [
        one
        for ordering_key, number in rows
        for one in (ordering_key, ordering_key._replace(key_hash=EVERY_KEY))
        if heads.get(one) == number
    ]
    return drain(connection, ours)

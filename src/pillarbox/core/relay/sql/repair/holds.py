"""Lock and release holds.

Releasing a hold does not update the blocked events. It only sets the hold's mode to `drain` and its `due_at` to now,
which tells the relay that owns the partition to publish the events.

To avoid deadlocks, lock holds first, in primary key order, and then the rows of `pillarbox_parked`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby
from operator import attrgetter
from typing import Final

from sqlalchemy import Connection, select, text, update

from pillarbox.core.relay.store import EVERY_KEY, OrderingKey
from pillarbox.db import clock
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import outbox_hold

Heads = Mapping[OrderingKey, int]
"""For each hold, the row ID of its head."""

_hold: Final = outbox_hold.c
_PRIMARY_KEY: Final = (_hold.partition_no, _hold.key_hash, _hold.destination_hash)
_KEYS_PER_STATEMENT: Final = 500


def lock(connection: Connection, keys: Iterable[OrderingKey]) -> Heads:
    """Lock the holds on these keys and on their whole destinations. Return the head of each hold that exists."""
    heads: dict[OrderingKey, int] = {}
    wanted = {hold for key in keys for hold in _possible_holds(key)}
    for partition_no, group in groupby(sorted(wanted), attrgetter("partition_no")):
        for key_hashes in chunked(sorted({key.key_hash for key in group}), _KEYS_PER_STATEMENT):
            # This reads one range of the primary key (partition_no, key_hash, destination_hash) for each key.
            rows = connection.execute(
                select(*_PRIMARY_KEY, _hold.head_id)
                .where(_hold.partition_no == partition_no, _hold.key_hash.in_(key_hashes))
                .order_by(*_PRIMARY_KEY)
                .with_for_update()
            )
            for row in rows:
                heads[OrderingKey(row.partition_no, row.key_hash, row.destination_hash)] = row.head_id

    return {key: head_id for key, head_id in heads.items() if key in wanted}


def release(connection: Connection, keys: Iterable[OrderingKey]) -> None:
    """Release these holds, which the caller must have locked."""
    partition_and_destination = attrgetter("partition_no", "destination_hash")
    unique_keys = sorted(set(keys), key=partition_and_destination)
    for (partition_no, destination_hash), group in groupby(unique_keys, partition_and_destination):
        for key_hashes in chunked([key.key_hash for key in group], _KEYS_PER_STATEMENT):
            connection.execute(
                update(outbox_hold)
                .where(_hold.partition_no == partition_no, _hold.destination_hash == destination_hash)
                .where(_hold.key_hash.in_(key_hashes))
                .values(mode="drain", due_at=text(clock.now(connection)))
            )


def release_by_head(connection: Connection, heads: Heads, deliveries: Iterable[tuple[OrderingKey, int]]) -> None:
    """Release the locked holds whose head is one of `deliveries`, given as pairs of key and row ID."""
    blocked = [hold for key, row_id in deliveries for hold in _possible_holds(key) if heads.get(hold) == row_id]
    release(connection, blocked)


def _possible_holds(key: OrderingKey) -> tuple[OrderingKey, OrderingKey]:
    """Return the two holds that can block a key: its own, and the hold on its whole destination."""
    return key, key._replace(key_hash=EVERY_KEY)

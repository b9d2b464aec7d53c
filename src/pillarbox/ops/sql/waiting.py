"""Parked deliveries that wait: for their time, or behind another event of their key."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby

from sqlalchemy import Connection, select

from pillarbox.db.schema import outbox_parked
from pillarbox.ops.sql.indexes import using
from pillarbox.relay.store import OrderingKey

_p = outbox_parked.c


def due_next(connection: Connection, state: str, limit: int) -> list[int]:
    """Row ids of the events in RETRY or SCHEDULED whose time comes first. Uses the index (state, due_at)."""
    found = using(select(_p.id), outbox_parked, "outbox_parked_due").where(_p.state == state)
    return list(connection.scalars(found.order_by(_p.due_at).limit(limit)))


def held_behind(connection: Connection, keys: Iterable[OrderingKey], limit: int) -> list[tuple[OrderingKey, int]]:
    """At most ``limit`` held deliveries of these keys, with their row ids, in order. Ranges of the primary key."""
    wanted, found = set(keys), list[tuple[OrderingKey, int]]()
    for partition, its in groupby(sorted(wanted), lambda one: one.partition_no):
        query = (
            using(select(_p.key_hash, _p.destination_hash, _p.id), outbox_parked)
            .where(_p.partition_no == partition, _p.key_hash.in_([one.key_hash for one in its]), _p.state == "HELD")
            .order_by(_p.key_hash, _p.id)
            .limit(limit - len(found))
        )
        rows = (
            (OrderingKey(partition, key_hash, destination_hash), number)
            for key_hash, destination_hash, number in connection.execute(query)
        )
        found += [one for one in rows if one[0] in wanted]
    return found

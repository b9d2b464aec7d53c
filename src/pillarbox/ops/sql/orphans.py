"""Events whose work somebody deleted by hand: neither ready nor parked, and no receipt says that they were sent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sqlalchemy import Connection, bindparam, insert, select, text

from pillarbox.db import clock
from pillarbox.db.schema import outbox_event, outbox_meta, outbox_parked
from pillarbox.events.destination import Destination
from pillarbox.events.partitions import hash_of, key_hash_of, partition_of
from pillarbox.ops.sql.dead import destination_of

ERROR: Final = "orphan: its work row is missing (deleted by hand?)"


def orphans(connection: Connection, event_ids: Sequence[str]) -> dict[str, int]:
    """Which of the events are orphans, with their row ids."""
    if not event_ids:
        return {}
    found = text("SELECT event_id, id FROM outbox_status WHERE event_id IN :ids AND status = 'ORPHAN'")
    rows = connection.execute(found.bindparams(bindparam("ids", expanding=True)), {"ids": [*event_ids]})
    return {row.event_id: row.id for row in rows}


def take_in(connection: Connection, event_ids: Sequence[str]) -> None:
    """Make dead letters of those of the events that are orphans, for a person to decide about."""
    numbers = [*orphans(connection, event_ids).values()]
    if not numbers:
        return
    partitions = connection.execute(select(outbox_meta.c.partitions)).scalar_one()
    rows = []
    for event in connection.execute(select(outbox_event).where(outbox_event.c.id.in_(numbers))):
        key_hash = key_hash_of(event.event_key, event.event_id)
        place = {"partition_no": partition_of(key_hash, partitions), "key_hash": key_hash, "id": event.id}
        for destination_no, destination in enumerate(_destinations(event.destination, event.more_destinations)):
            rows.append({**place, "destination_no": destination_no, "destination_hash": hash_of(destination.name)})
    dead = insert(outbox_parked).values(state="DEAD", attempts=0, error=ERROR, error_at=text(clock.now(connection)))
    connection.execute(dead, rows)


def _destinations(first: str, more: str | None) -> list[Destination]:
    found = [destination_of(0, first, None, more)]
    while (following := destination_of(len(found), first, None, more)).name:
        found.append(following)
    return found

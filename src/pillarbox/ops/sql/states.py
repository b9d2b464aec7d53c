"""The states of a page of events, by index look-ups: older servers would work out all of ``outbox_status`` for it."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import Connection, literal_column, select

from pillarbox.db.raw_sql import fetch
from pillarbox.db.schema import outbox_parked, outbox_partition, outbox_ready, outbox_receipt
from pillarbox.db.status_view import STATUS_WITHOUT_ROWS


def states_of(connection: Connection, ids: Sequence[int]) -> dict[int, list[str]]:
    """By row id, the states of each event's deliveries, named as in the view; PROCESSING counts as PENDING."""
    ready, parked, receipt = outbox_ready.c, outbox_parked.c, outbox_receipt.c
    partitions = connection.scalars(select(outbox_partition.c.partition_no)).all()
    found: dict[int, set[str]] = {one: set() for one in ids}
    # In the order in which an event moves, so that one that is settled meanwhile is seen.
    for query in (
        select(ready.id, literal_column("'PENDING'")).where(ready.partition_no.in_(partitions)),
        select(parked.id, parked.state).where(parked.state.in_(("RETRY", "DEAD", "SCHEDULED", "HELD", "DISCARDED"))),
        select(receipt.id, literal_column("'SENT'")),
    ):
        for one, state in connection.execute(query.where(query.selected_columns.id.in_(ids))):
            found[one].add(state)
    if left := ",".join(f"{one:d}" for one, states in found.items() if not states):
        for one, state in fetch(
            connection, f"SELECT e.id, {STATUS_WITHOUT_ROWS} FROM outbox_event e WHERE e.id IN ({left})"
        ):
            found[one].add(state)
    return {one: sorted(states) or ["ORPHAN"] for one, states in found.items()}

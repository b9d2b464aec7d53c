"""Where each delivery of some events stands, by index look-ups: older servers would work out all of ``outbox_status``.

Ready rows, parked rows and receipts are read in one statement, which is one snapshot: a delivery that moved between
two statements would be seen in neither, and taken for an orphan.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple

from sqlalchemy import ColumnElement, Connection, func, literal_column, null, select, type_coerce, union_all

from pillarbox.db import clock
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.schema import outbox_meta, outbox_parked, outbox_range, outbox_ready, outbox_receipt
from pillarbox.db.status_view import STATUS_WITHOUT_ROWS, range_column
from pillarbox.events.destination import Destination
from pillarbox.events.partitions import PARTITIONS
from pillarbox.ops.sql.events import PARKED, EventRow, first_from
from pillarbox.ops.sql.indexes import using

_LISTED: Final = 200  # 16 partitions times so many ids: below the size at which MySQL scans
_DENSE: Final = 8

_Fields = tuple[Any, ...]
"""Those of a DeliveryState from ``state`` on."""
_ORPHAN: Final[_Fields] = ("ORPHAN",)


class DeliveryState(NamedTuple):
    """One event for one destination. ``state`` is named as in the view; PROCESSING counts as PENDING.

    ``at``: when it was sent or parked. ``relay``, ``partition`` and ``offset`` are what its receipt says.
    """

    event: EventRow
    destination_no: int
    state: str
    at: datetime | None = None
    due_at: datetime | None = None
    error: str | None = None
    relay: str | None = None
    partition: int | None = None
    offset: int | None = None

    @property
    def destination(self) -> Destination:
        """Where it goes."""
        return self.event.destinations[self.destination_no]


def deliveries_of(connection: Connection, events: Sequence[EventRow]) -> list[DeliveryState]:
    """In the order of ``events``. One that was pruned since it was read is left out."""
    rows = _with_rows(connection, [one.id for one in events])
    bare = [
        one.id
        for one in events
        if any((one.id, destination_no) not in rows for destination_no in range(len(one.destinations)))
    ]
    others = _without_rows(connection, bare) if bare else {}
    # Once more: a range may have become receipts between the two.
    rows |= _with_rows(connection, [number for number, fields in others.items() if fields == _ORPHAN])
    others |= {number: _ORPHAN for number, _ in rows if number in others}  # the log speaks for whole events only
    return [
        DeliveryState(event, destination_no, *fields)
        for event in events
        for destination_no in range(len(event.destinations))
        if (fields := rows.get((event.id, destination_no)) or others.get(event.id))
    ]


def has_ranges(connection: Connection) -> bool:
    """False for tables from before the log could be read."""
    return has_table(connection, outbox_range.name)


def oldest_sent(connection: Connection) -> tuple[int, datetime] | None:
    """Row id and time of the oldest event that is sent, or else of the oldest: pruning has come no further."""
    firsts = [connection.scalar(select(func.min(outbox_receipt.c.id)))]
    if has_ranges(connection):
        firsts.append(connection.scalar(select(outbox_range.c.first_id).order_by(outbox_range.c.last_id).limit(1)))
    return first_from(connection, min(filter(None, firsts), default=0))


def _with_rows(connection: Connection, ids: Sequence[int]) -> dict[tuple[int, int], _Fields]:
    rows: dict[tuple[int, int], _Fields] = {}
    for number, destination_no, state, at, due_at, *rest in rows_of(connection, ids):
        if state == "SENT" or (number, destination_no) not in rows:
            rows[number, destination_no] = (state, at and clock.aware(at), due_at and clock.aware(due_at), *rest)
    return rows


def _without_rows(connection: Connection, ids: Sequence[int]) -> dict[int, _Fields]:
    """Of those that are still there: sent from the log, waiting in it, or orphans; by the view's own words."""
    said = (
        (STATUS_WITHOUT_ROWS, range_column("sent_at"), range_column("relay"))
        if has_ranges(connection)
        else ("'ORPHAN'", "NULL", "NULL")
    )
    found: dict[int, _Fields] = {}
    for part in chunked(ids, 1_000):
        sql = f"SELECT e.id, {', '.join(said)} FROM outbox_event e WHERE e.id IN ({','.join(map(str, part))})"
        for number, state, at, relay in fetch(connection, sql):
            found[number] = (state,) if at is None else (state, clock.aware(at), None, None, relay)
    return found


def rows_of(connection: Connection, ids: Sequence[int]) -> Iterator[Sequence[Any]]:
    """Row id, and the fields of a DeliveryState from ``destination_no`` on, of these events and perhaps some between them."""
    if not ids:
        return
    partitions = max(PARTITIONS, connection.execute(select(outbox_meta.c.partitions)).scalar_one())
    span = range(min(ids), max(ids) + 1)
    for part in [span] if len(span) <= _DENSE * len(ids) else chunked(ids, _LISTED):
        yield from connection.execute(_statement(part, partitions)).all()


def _statement(ids: Sequence[int], partitions: int) -> Any:
    def among(column: ColumnElement[int]) -> ColumnElement[bool]:
        return column.between(ids[0], ids[-1]) if isinstance(ids, range) else column.in_(ids)

    p, s, r = outbox_parked.c, outbox_receipt.c, outbox_ready.c
    receipt = (s.relay, s.broker_partition, s.broker_offset)
    no_receipt = (type_coerce(null(), one.type).label(one.name) for one in receipt)
    parked = select(p.id, p.destination_no, p.state, p.error_at, p.due_at, p.error, *no_receipt)
    sent = select(s.id, s.destination_no, literal_column("'SENT'"), s.sent_at, null(), null(), *receipt)
    ready = select(r.id, r.destination_no, literal_column("'PENDING'"), *[null()] * 6)
    return union_all(
        using(parked, outbox_parked, "outbox_parked_state").where(p.state.in_(PARKED), among(p.id)),
        using(sent, outbox_receipt).where(among(s.id)),
        using(ready, outbox_ready).where(r.partition_no.in_(range(partitions)), among(r.id)),
    )

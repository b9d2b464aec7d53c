"""PostgreSQL: everything in one statement."""

from __future__ import annotations

from collections.abc import Sequence

from pillarbox.outbox.sql import scheduled
from pillarbox.outbox.sql.rows import COLUMNS, MARKS, Executor, Row, pairs

_PG_INSERT = f"INSERT INTO outbox_event ({COLUMNS}, recorded_at) VALUES ({MARKS}, clock_timestamp()) RETURNING id"
_PG_EVENT = (
    f"WITH e AS ({_PG_INSERT}) "
    "INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash) SELECT CAST(? AS smallint), e.id, "
)
# A third of the server's time less than through generate_series.
_PG_ONE = _PG_EVENT + "0, CAST(? AS bigint) FROM e RETURNING id"
_PG_SEVERAL = (
    _PG_EVENT
    + "d.destination_no, CAST(? AS bigint) FROM e CROSS JOIN generate_series(0, CAST(? AS integer) - 1) AS d(destination_no) RETURNING id"
)
EVENT_TYPES = (
    *("text", "text", "integer", "text", "text", "text", "timestamptz", "text"),
    *("text", "bytea", "text", "text", "text"),
)
_PG_TYPES = (*EVENT_TYPES, "smallint", "bigint", "integer")
_PG_ONE_LATER = scheduled.PG_ONE.format(event=_PG_INSERT)


def _pg_many(place: str, types: Sequence[str], work: str) -> str:
    # Ids are drawn above the sort, so they follow the list; RETURNING promises no order, hence the join by event id.
    return (
        f"WITH g AS (SELECT * FROM unnest({', '.join(f'CAST(? AS {kind}[])' for kind in types)}) "
        f"WITH ORDINALITY AS g({COLUMNS}, {place}, place)), "
        f"e AS (INSERT INTO outbox_event ({COLUMNS}, recorded_at) "
        f"SELECT {COLUMNS}, clock_timestamp() FROM g ORDER BY place RETURNING id, event_id), "
        f"r AS ({work}) SELECT event_id, id FROM e"
    )


_PG_MANY = _pg_many(
    "partition_no, key_hash, deliveries",
    _PG_TYPES,
    "INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash) SELECT g.partition_no, e.id, d.destination_no, g.key_hash "
    "FROM e JOIN g ON g.event_id = e.event_id CROSS JOIN LATERAL generate_series(0, g.deliveries - 1) AS d(destination_no)",
)
_PG_MANY_LATER = _pg_many(
    "partition_no, key_hash, due, targets", (*_PG_TYPES[:-1], "timestamptz", "text"), scheduled.PG_OF_MANY
)


def write_postgresql(execute: Executor, rows: Sequence[Row]) -> list[int]:
    """Insert events and their work rows; returns the row ids in order."""
    if rows[0].later is not None:
        return _write_postgresql_later(execute, rows)
    if len(rows) == 1:
        message, more, deliveries, key_hash, partition_no, _ = rows[0]
        if deliveries == 1:
            return [execute.returned(_PG_ONE, (*message, more, partition_no, key_hash))[0][0]]
        return [execute.returned(_PG_SEVERAL, (*message, more, partition_no, key_hash, deliveries))[0][0]]
    each = [(*row.message, row.more_destinations, row.partition_no, row.key_hash, row.deliveries) for row in rows]
    return _pg_ids(execute, _PG_MANY, each, rows)


def _write_postgresql_later(execute: Executor, rows: Sequence[Row]) -> list[int]:
    places = [(row, row.later) for row in rows if row.later is not None]
    if len(rows) == 1:
        ((row, later),) = places
        work = (row.partition_no, row.key_hash, later.due, list(later.destination_hashes))
        return [execute.returned(_PG_ONE_LATER, (*row.message, row.more_destinations, *work))[0][0]]
    each = [
        (
            *row.message,
            row.more_destinations,
            row.partition_no,
            row.key_hash,
            later.due,
            scheduled.joined(later.destination_hashes),
        )
        for row, later in places
    ]
    return _pg_ids(execute, _PG_MANY_LATER, each, rows)


def _pg_ids(execute: Executor, sql: str, each: Sequence[Sequence[object]], rows: Sequence[Row]) -> list[int]:
    ids = dict(pairs(execute.returned(sql, [list(column) for column in zip(*each, strict=True)])))
    return [ids[row.message.event_id] for row in rows]

"""Events that the log carries away: one row with its key's hash in ``log_key_hash``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pillarbox.outbox.sql.mysql import insert_events, statements
from pillarbox.outbox.sql.postgres import EVENT_TYPES
from pillarbox.outbox.sql.rows import COLUMNS, Executor, Row, deliveries_of, read_ids

_INSERT: Final = f"INSERT INTO outbox_event ({COLUMNS}, log_key_hash, recorded_at)"
_ONE: Final = (
    f"{_INSERT} SELECT {', '.join(f'CAST(? AS {kind})' for kind in (*EVENT_TYPES, 'bigint'))}, clock_timestamp()"
    " WHERE {}"
)
_MANY: Final = (
    f"{_INSERT} SELECT {COLUMNS}, log_key_hash, clock_timestamp()"
    f" FROM unnest({', '.join(f'CAST(? AS {kind}[])' for kind in (*EVENT_TYPES, 'bigint'))})"
    f" WITH ORDINALITY AS g({COLUMNS}, log_key_hash, place)"
    " WHERE {} ORDER BY place"
)


def write_alone(execute: Executor, dialect_name: str, rows: Sequence[Row], only_if: str = "true") -> bool:
    """One statement; on MySQL one for each MiB. False: nothing was written, by PostgreSQL's condition ``only_if``."""
    if dialect_name != "postgresql":
        for part in statements(rows):
            insert_events(execute, part, alone=True)
        return True
    each = [(*row.message, row.more_destinations, row.key_hash) for row in rows]
    if len(each) == 1:
        return execute.counted(_ONE.format(only_if), each[0]) > 0
    return execute.counted(_MANY.format(only_if), [list(column) for column in zip(*each, strict=True)]) > 0


def make_ready(execute: Executor, rows: Sequence[Row]) -> None:
    """Give events that were written alone their ready rows after all."""
    sql = "INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash) VALUES (?, ?, ?, ?)"
    for part in statements(rows):
        execute.insert_each(sql, deliveries_of(part, read_ids(execute, part)))

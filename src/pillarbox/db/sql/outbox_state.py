"""Read and write ``pillarbox_state``, the single row in which relays and pruners keep their shared state.

`read_mode` reads the part of that state that writers also need, which is in ``pillarbox_meta``.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy import Connection, select

from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.schema import outbox_meta, outbox_state


class ScheduledRun(NamedTuple):
    """When the latest run with ``--until-empty --scheduled-every`` ended, and that interval in seconds."""

    ended_at: datetime
    interval: float


def read_mode(connection: Connection) -> str:
    """Return the mode from `pillarbox.db.modes`, which says whether relays or Debezium publish."""
    return str(connection.scalar(select(outbox_meta.c.mode)))


def read_state(connection: Connection, *names: str) -> tuple[Any, ...] | None:
    """Return these columns, or None if the first of them has never been written."""
    is_written = outbox_state.c[names[0]].is_not(None)
    row = connection.execute(select(*outbox_state.c[names]).where(is_written)).first()
    return None if row is None else tuple(row)


def write_state(connection: Connection, **values: Any) -> None:
    """Set these columns, and create the row if necessary. The row stays locked until the transaction ends."""
    row = {"singleton": 1, **values}
    upsert = dialect_of(connection).upsert(outbox_state, [row], merge=lambda new: {name: new[name] for name in row})
    connection.execute(upsert)


def record_scheduled_run(connection: Connection, interval: float) -> None:
    """Record that a scheduled run has just ended, and that the next one starts within ``interval`` seconds."""
    write_state(connection, last_run_at=clock.read(connection), run_interval_seconds=interval)


def read_scheduled_run(connection: Connection) -> ScheduledRun | None:
    row = read_state(connection, "last_run_at", "run_interval_seconds")
    if row is None:
        return None

    ended_at, interval = row
    return ScheduledRun(clock.aware(ended_at), interval)

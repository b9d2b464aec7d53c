"""``outbox_stats``: what was sent, given up and waiting, minute by minute. All by ranges of its primary key."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy import Connection, delete, func, select
from sqlalchemy.dialects import mysql, postgresql, sqlite

from pillarbox.db import clock
from pillarbox.db.schema import outbox_stats
from pillarbox.ops.facts import DestinationInfo, Minute

KEPT: Final = timedelta(days=14)
_MOST: Final = 10_000
_C: Final = outbox_stats.c


def minutes(connection: Connection, since: datetime) -> list[Minute]:
    """The oldest first; of more than 10,000 rows the newest. A minute without a row was quiet, or had no relay."""
    query = select(outbox_stats).where(_C.period_start >= since).order_by(_C.period_start.desc()).limit(_MOST)
    rows = reversed(connection.execute(query).all())
    return [Minute(clock.aware(at), name, waiting, ms / 1000, sent, dead) for at, name, waiting, ms, sent, dead in rows]


def add_counts(connection: Connection, sent: Mapping[str, int], dead: Mapping[str, int]) -> None:
    """Each relay adds its own."""
    rows = {name: {"sent": sent.get(name, 0), "dead": dead.get(name, 0)} for name in {*sent, *dead}}
    _merge(connection, rows)


def add_waiting(connection: Connection, destinations: Sequence[DestinationInfo]) -> None:
    """The highest figures of a minute stay."""
    _merge(
        connection,
        {one.name: {"waiting": one.waiting, "oldest_ms": round(one.oldest_age * 1000)} for one in destinations},
    )


def remove_old(connection: Connection) -> None:
    """At most three hours' worth at a time."""
    first = connection.scalar(select(func.min(_C.period_start)))
    if first is not None:
        before = min(clock.read(connection) - KEPT, clock.aware(first) + timedelta(hours=3))
        connection.execute(delete(outbox_stats).where(_C.period_start < before))


def _merge(connection: Connection, figures: Mapping[str, Mapping[str, int]]) -> None:
    if not figures:
        return
    minute = clock.read(connection).replace(second=0, microsecond=0)
    empty = {"period_start": minute, "waiting": 0, "oldest_ms": 0, "sent": 0, "dead": 0}
    rows = [{**empty, "destination": name, **figures[name]} for name in sorted(figures)]  # all lock in one order
    dialect: Any = {"postgresql": postgresql, "sqlite": sqlite}.get(connection.dialect.name, mysql)
    insert = dialect.insert(outbox_stats).values(rows)
    new, higher = (
        insert.inserted if dialect is mysql else insert.excluded,
        func.max if dialect is sqlite else func.greatest,
    )
    merged = {name: _C[name] + new[name] for name in ("sent", "dead")}
    merged |= {name: higher(_C[name], new[name]) for name in ("waiting", "oldest_ms")}
    if dialect is mysql:
        connection.execute(insert.on_duplicate_key_update(merged))
    else:
        connection.execute(insert.on_conflict_do_update(index_elements=outbox_stats.primary_key, set_=merged))

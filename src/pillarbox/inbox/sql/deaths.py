"""What a consumer leaves behind if its process dies: that it started, and which events it had begun.

They are rows of ``inbox_effect``, found by its primary key, and ``done``: pruning takes them with their age.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from sqlalchemy import Connection, delete, insert, select, text

from pillarbox.db import clock
from pillarbox.db.schema import inbox_effect
from pillarbox.inbox.sql.effects import EffectKey


class Note(NamedTuple):
    """``age``: seconds since it was written, by the process that ``writer`` names."""

    times: int = 0
    age: float = 0.0
    writer: str = ""


def read(connection: Connection, keys: Collection[EffectKey]) -> dict[EffectKey, Note]:
    """A note for each; an empty one where none is."""
    c = inbox_effect.c
    age: Any = text(clock.age(connection, "started_at"))
    rows = select(c.effect_id, c.attempts, age, c.claim).where(c.effect_id.in_([key.id for key in keys]))
    found = {row[0]: Note(row[1], float(row[2]), row[3]) for row in connection.execute(rows.limit(len(keys)))}
    return {key: found.get(key.id, Note()) for key in keys}


def write(connection: Connection, times: Mapping[EffectKey, int], writer: str = "") -> None:
    """Replace these notes; 0 removes one."""
    if connection.dialect.name == "postgresql":  # which by default waits for a frozen writer without an end
        connection.exec_driver_sql("SET LOCAL lock_timeout = '2s'")
    connection.execute(delete(inbox_effect).where(inbox_effect.c.effect_id.in_([key.id for key in times])))
    rows = [
        {"effect_id": key.id, "consumer": key.consumer, "event_id": key.event_id, "step": key.step, "attempts": count}
        for key, count in times.items()
        if count
    ]
    if rows:
        now: Any = text(clock.now(connection))
        connection.execute(insert(inbox_effect).values(state="done", claim=writer, started_at=now), rows)

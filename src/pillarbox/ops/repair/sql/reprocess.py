"""The queries with which `pillarbox reprocess` builds its preview, and excludes a second run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Final

from sqlalchemy import Connection, select

from pillarbox.db import clock
from pillarbox.db.inspection import is_inbox_only
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import inbox_audit, inbox_effect, outbox_event
from pillarbox.db.sql.events import row_ids_between
from pillarbox.ops.sql import inbox

_BATCH_SIZE: Final = 200


def lock_audit_entries(connection: Connection, entry_ids: Sequence[str]) -> Sequence[str]:
    """Lock these entries of the inbox's audit log, and return the IDs of those that exist."""
    entries = select(inbox_audit.c.action_id).where(inbox_audit.c.action_id.in_(entry_ids))
    return connection.scalars(entries.with_for_update()).all()


def count_added(connection: Connection, since: datetime, excluded: Collection[str]) -> Counter[str]:
    counts = Counter[str]()
    if is_inbox_only(connection):
        return counts

    event = outbox_event.c
    query = select(event.event_id, event.event_type).where(clock.is_since(event.recorded_at, since))
    for start in row_ids_between(connection, since)[:: inbox.SCAN_SIZE]:
        rows = connection.execute(query.where(event.id.between(start, start + inbox.SCAN_SIZE - 1)))
        counts.update(event_type for event_id, event_type in rows if event_id not in excluded)
    return counts


def count_effects(connection: Connection, consumer: str, event_ids: Collection[str]) -> Counter[str]:
    effect = inbox_effect.c
    counts = Counter[str]()
    for ids in chunked(sorted(event_ids), _BATCH_SIZE):
        rows = connection.execute(select(effect.consumer, effect.state, effect.step).where(effect.event_id.in_(ids)))
        counts.update(row.step for row in rows if (row.consumer, row.state) == (consumer, "done"))
    return counts

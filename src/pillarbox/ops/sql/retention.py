"""Read how old the oldest rows are that pruning should delete. Each query examines only a sample of rows."""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection, text

from pillarbox.db import clock
from pillarbox.db.inspection import has_table
from pillarbox.db.queries.outbox_state import read_state
from pillarbox.ops.facts import RetentionFacts
from pillarbox.retention.inbox_pruner import DEFAULT_KEEP, REDELIVERY_WINDOW
from pillarbox.retention.policy import RetentionPeriods

SAMPLE_SIZE: Final = 1_000


def read_retention(connection: Connection) -> RetentionFacts:
    """Return the period and the error that the latest pruner recorded, and the age of the oldest published event."""
    keep, error = read_state(connection, "retention_seconds", "pruning_error") or (RetentionPeriods().sent, "")
    return RetentionFacts(keep, error, oldest_prunable_age(connection))


def read_unpruned_inbox_age(connection: Connection) -> float | None:
    """Return the age in seconds of an inbox record that is twice the default period old, unless pruning is scheduled.

    Event IDs start with a timestamp, so a consumer's first records are its oldest.
    """
    if not has_table(connection, "inbox_event"):
        return None
    first_records = f"SELECT applied_at FROM inbox_event ORDER BY consumer, event_id LIMIT {SAMPLE_SIZE}"
    oldest = connection.scalar(text(f"SELECT MAX({clock.age(connection, 'applied_at')}) FROM ({first_records}) r"))
    if oldest is None or oldest < 2 * DEFAULT_KEEP:
        return None
    since = clock.after(connection, str(-DEFAULT_KEEP))
    sql = f"SELECT 1 FROM inbox_audit WHERE action = 'prune' AND acted_at > {since} LIMIT 1"
    return None if connection.scalar(text(sql)) else float(oldest)


def has_forced_prune(connection: Connection) -> bool:
    """Return whether inbox records were pruned with `--force` so recently that their events may be delivered again."""
    since = clock.after(connection, str(-REDELIVERY_WINDOW))
    sql = f"SELECT 1 FROM inbox_audit WHERE action = 'prune' AND acted_at > {since} AND forced LIMIT 1"
    return bool(connection.scalar(text(sql)))


def oldest_prunable_age(connection: Connection) -> float | None:
    """Return the age, in seconds, of the oldest published event that a pruner could delete.

    A pruner always keeps the newest event. It also keeps events that still have a row in `outbox_parked`, such as a
    dead letter or a pending retry.
    """
    oldest_receipt = (
        f"SELECT MAX({clock.age(connection, 'sent_at')})"
        f" FROM (SELECT id, sent_at FROM outbox_receipt ORDER BY id LIMIT {SAMPLE_SIZE}) r"
        " WHERE r.id < (SELECT MAX(id) FROM outbox_event) AND (SELECT COUNT(*) FROM outbox_parked p"
        " WHERE p.state IN ('DEAD', 'DISCARDED', 'HELD', 'RETRY', 'CANCELED') AND p.id = r.id) = 0"
    )
    # A row of `outbox_receipt_range` is one receipt for consecutive events published from the transaction log.
    oldest_range = (
        f"SELECT {clock.age(connection, 'sent_at')}"
        " FROM (SELECT * FROM outbox_receipt_range ORDER BY last_id LIMIT 1) r"
        " WHERE (SELECT MIN(id) FROM outbox_event WHERE id BETWEEN r.first_id AND r.last_id)"
        " < (SELECT MAX(id) FROM outbox_event)"
    )
    ages = [connection.scalar(text(sql)) for sql in (oldest_receipt, oldest_range)]
    return max((max(0.0, float(age)) for age in ages if age is not None), default=None)

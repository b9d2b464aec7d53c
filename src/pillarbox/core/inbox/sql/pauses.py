"""Store an operator's pause of a consumer, as an open entry in ``pillarbox_inbox_audit``.

While the entry is open, its primary key is derived from the consumer's name. A consumer therefore has at most one
pause, and its processes find that pause without reading the entries of earlier ones.
"""

from __future__ import annotations

from datetime import UTC, datetime
from hashlib import sha256
from typing import Final, NamedTuple
from uuid import uuid4

from sqlalchemy import Connection, select, update

from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import execute
from pillarbox.db.schema import inbox_audit, sanitize_text
from pillarbox.db.sql.audit_log import OpenAuditEntry

_KEY_PREFIX: Final = "pause-"

_HASH_LENGTH: Final = 32  # The hash is part of a stored ID, so this must never change.
_MAX_OPERATOR_LENGTH: Final = 255  # the width of the column `acted_by`


class Pause(NamedTuple):
    """A pause that the operator ``by`` has started, and that nobody has ended."""

    consumer: str
    since: datetime
    by: str
    reason: str

    @property
    def id(self) -> str:
        """The value with which a process confirms this pause, and not an earlier one."""
        return self.since.astimezone(UTC).isoformat()


def derive_key(consumer: str) -> str:
    """Return the ``action_id`` of the consumer's open entry. The name itself may be too long for that column."""
    return _KEY_PREFIX + sha256(consumer.encode()).hexdigest()[:_HASH_LENGTH]


def begin(connection: Connection, consumer: str, *, by: str, reason: str) -> None:
    """Pause a consumer. If it is already paused, keep that pause with its time, operator and reason."""
    sql = f"""
        INSERT INTO pillarbox_inbox_audit (action_id, action, outcome, acted_at, acted_by, subject, reason)
        VALUES (?, 'pause', 'open', {clock.now(connection)}, ?, ?, ?)
        {dialect_of(connection).on_conflict_ignore("action_id")}
    """
    acted_by = sanitize_text(by)[:_MAX_OPERATOR_LENGTH]
    execute(connection, sql, derive_key(consumer), acted_by, consumer, sanitize_text(reason))


def end(connection: Connection, consumer: str, *, by: str, reason: str) -> bool:
    """End a consumer's pause, and return whether it had one. The entry stays in the audit log, with a new key."""
    close_entry = (
        update(inbox_audit)
        .where(inbox_audit.c.action_id == derive_key(consumer))
        .values(action_id=str(uuid4()), outcome="done")
    )
    if not connection.execute(close_entry).rowcount:
        return False

    OpenAuditEntry("resume", consumer, by, reason).insert(connection, inbox_audit)
    return True


def read_open(connection: Connection) -> dict[str, Pause]:
    """Return the pause of each paused consumer. This reads a range of the primary key."""
    entry = inbox_audit.c
    is_open_pause = entry.action_id.between(_KEY_PREFIX, f"{_KEY_PREFIX}z")  # "z" sorts after hexadecimal digits.
    query = select(entry.subject, entry.acted_at, entry.acted_by, entry.reason).where(is_open_pause)
    return {
        consumer: Pause(consumer, clock.aware(since), by, reason)
        for consumer, since, by, reason in connection.execute(query)
    }

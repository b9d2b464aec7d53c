"""The SQL for a consumer's gaps in ``pillarbox_inbox_audit``, and its positions in ``pillarbox_inbox_subscription``.

``brokers/gaps.py`` explains both terms.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from hashlib import sha256
from typing import Final, NamedTuple

from sqlalchemy import Connection, delete, func, select

from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import execute
from pillarbox.db.schema import inbox_audit, inbox_subscription, sanitize_text
from pillarbox.db.sql.audit_log import IS_OPEN_GAP

_MAX_SOURCES: Final = 100
_MAX_DESCRIPTIONS: Final = 3


class OpenGaps(NamedTuple):
    """The gaps of one consumer and source that no operator has resolved. ``descriptions`` has the newest ones."""

    consumer: str
    source: str
    first_at: datetime
    last_at: datetime
    descriptions: list[str]
    database: str


def record(connection: Connection, consumer: str, source: str, description: str) -> None:
    """Record an open gap.

    A consumer that is slower than the broker's retention finds gaps all the time. The gaps of one minute therefore
    share an entry, whose ``reason`` describes the first one and whose ``detail`` describes the last one.
    """
    now = clock.now(connection)
    description = sanitize_text(description)
    minute = f"{clock.read(connection):%Y%m%d%H%M}"
    entry_id = sha256(f"{consumer}\0{source}\0{minute}".encode()).hexdigest()

    sql = f"""
        INSERT INTO pillarbox_inbox_audit (action_id, action, outcome, acted_at, acted_by, subject, reason, detail)
        VALUES (?, 'gap', 'open', {now}, ?, ?, ?, ?)
        {dialect_of(connection).on_conflict_update(connection, "action_id", ("outcome", "acted_at", "detail"))}
    """
    execute(connection, sql, entry_id, consumer, source, description, description)


def read_open(connection: Connection, database: str) -> list[OpenGaps]:
    """Return the open gaps, if this database has an inbox. This uses the index on ``action``."""
    if not has_table(connection, inbox_audit.name):
        return []

    entry = inbox_audit.c
    groups = (
        select(entry.acted_by, entry.subject, func.min(entry.acted_at), func.max(entry.acted_at))
        .where(IS_OPEN_GAP)
        .group_by(entry.acted_by, entry.subject)
        .order_by(func.max(entry.acted_at).desc())
        .limit(_MAX_SOURCES)
    )

    return [
        OpenGaps(
            consumer=consumer,
            source=source,
            first_at=clock.aware(first_at),
            last_at=clock.aware(last_at),
            descriptions=_read_descriptions(connection, consumer, source),
            database=database,
        )
        for consumer, source, first_at, last_at in connection.execute(groups).all()
    ]


def _read_descriptions(connection: Connection, consumer: str, source: str) -> list[str]:
    """Return the distinct descriptions of the newest open gaps."""
    entry = inbox_audit.c
    query = (
        select(entry.detail, entry.reason)
        .where(IS_OPEN_GAP, entry.acted_by == consumer, entry.subject == source)
        .order_by(entry.acted_at.desc())
        .limit(_MAX_DESCRIPTIONS)
    )
    descriptions: list[str] = []
    for last_gap, first_gap in connection.execute(query):
        descriptions += (last_gap, first_gap)

    return list(dict.fromkeys(descriptions))[:_MAX_DESCRIPTIONS]


def read_sources(connection: Connection, consumer: str) -> set[str]:
    """Return the sources for which the consumer has a position or a start."""
    return set(connection.scalars(select(inbox_subscription.c.source).where(inbox_subscription.c.consumer == consumer)))


def read_positions(connection: Connection, consumer: str, source: str) -> dict[str, int]:
    sql = "SELECT log_name, next_offset FROM pillarbox_inbox_subscription WHERE consumer = ? AND source = ?"
    return {log: int(position) for log, position in execute(connection, sql, consumer, source)}


def advance(connection: Connection, consumer: str, source: str, positions: Mapping[str, int]) -> None:
    """Store the positions that are new or higher. The rows are sorted, so that two processes cannot deadlock."""
    insert = f"""
        INSERT INTO pillarbox_inbox_subscription (next_offset, consumer, source, log_name)
        VALUES (?, ?, ?, ?)
        {dialect_of(connection).on_conflict_ignore("source")}
    """
    update = """
        UPDATE pillarbox_inbox_subscription
        SET next_offset = ?
        WHERE consumer = ? AND source = ? AND log_name = ? AND next_offset < ?
    """
    for log, position in sorted(positions.items()):
        execute(connection, insert, position, consumer, source, log)
        execute(connection, update, position, consumer, source, log, position)


def record_start(connection: Connection, consumer: str, source: str, at: datetime) -> None:
    """Record that the consumer skips what was published before `at`. The row has no log, and the time as its offset."""
    advance(connection, consumer, source, {"": int(at.timestamp() * 1000)})


def read_starts(connection: Connection, consumer: str) -> dict[str, datetime]:
    """Return the times of `record_start` by source. Revision 1's consumers stored 0, so nothing is earlier."""
    sql = "SELECT source, next_offset FROM pillarbox_inbox_subscription WHERE consumer = ? AND log_name = ''"
    return {source: datetime.fromtimestamp(ms / 1000, UTC) for source, ms in execute(connection, sql, consumer)}


def forget_positions(connection: Connection) -> None:
    """Delete all positions, so that a copied database can be used with another broker without reporting gaps."""
    if has_table(connection, inbox_subscription.name):
        connection.execute(delete(inbox_subscription).where(inbox_subscription.c.log_name != ""))

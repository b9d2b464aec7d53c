"""Measure a consumer's parked events, for its limits."""

from __future__ import annotations

from typing import NamedTuple

from sqlalchemy import Connection

from pillarbox.core.inbox.sql.parking import STATES
from pillarbox.db.raw_sql import execute


class Usage(NamedTuple):
    """The number of a consumer's parked events, and their total size in bytes."""

    events: int = 0
    size: int = 0


def read_usage(connection: Connection, consumer: str) -> Usage:
    """Count a consumer's parked events. This reads only the index ``pillarbox_inbox_parked_state``."""
    sql = f"SELECT COUNT(*), SUM(size) FROM pillarbox_inbox_parked WHERE state IN {STATES} AND consumer = ?"
    events, size = execute(connection, sql, consumer).one()
    return Usage(events, int(size or 0))


def count_retries(connection: Connection, consumer: str) -> int:
    """Count a consumer's events that wait for a retry. This reads only the index ``pillarbox_inbox_parked_state``."""
    sql = "SELECT COUNT(*) FROM pillarbox_inbox_parked WHERE state = 'RETRY' AND consumer = ?"
    return int(execute(connection, sql, consumer).scalar_one())

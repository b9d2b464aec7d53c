"""Replay dead letters inside a test's own transaction."""

from sqlalchemy import Connection

from pillarbox.ops.sql.dead_letters import DeadLetterFilter, iter_dead_rows
from pillarbox.ops.sql.repair import replay_rows


def replay_matching(connection: Connection, criteria: DeadLetterFilter, *, by: str, reason: str) -> int:
    """Replay all dead letters that match, and return the number of deliveries."""
    return replay_rows(connection, list(iter_dead_rows(connection, criteria)), by=by, reason=reason)

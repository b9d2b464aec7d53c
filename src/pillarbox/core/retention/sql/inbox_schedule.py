"""Let a consumer's processes take turns at pruning and resume each other's scans, in ``pillarbox_inbox_pruning``.

Taking turns only avoids wasted work, so it needs no fencing token. Concurrent pruners are safe.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection

from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import execute
from pillarbox.db.schema import sanitize_error

TURN_SECONDS: Final = 300.0
MAX_PAUSE_SECONDS: Final = 86_400.0


def start_scan(connection: Connection, consumer: str) -> str | None:
    """Take a turn at the consumer's scan and return its position, or None if it is not due. Needs no transaction."""
    now = clock.now(connection)
    select_position = "SELECT after_event_id FROM pillarbox_inbox_pruning WHERE consumer = ?"
    position = execute(connection, select_position, consumer).scalar()
    if position is None:
        sql = (
            f"INSERT INTO pillarbox_inbox_pruning (consumer, due_at, after_event_id, problem) VALUES (?, {now}, '', '')"
        )
        execute(connection, sql + dialect_of(connection).on_conflict_ignore("consumer"), consumer)

    clock_was_set_back = f"due_at > {clock.after(connection, str(2 * MAX_PAUSE_SECONDS))}"
    sql = (
        f"UPDATE pillarbox_inbox_pruning SET due_at = {clock.after(connection, str(TURN_SECONDS))}"
        f" WHERE consumer = ? AND (due_at <= {now} OR {clock_was_set_back})"
    )
    updated_rows = execute(connection, sql, consumer).rowcount
    if not updated_rows:
        return None
    return position or ""


def save_position(connection: Connection, consumer: str, position: str, pause: float) -> None:
    """Store the event ID that the scan has reached. Any process may continue there after ``pause`` seconds."""
    due_at = clock.after(connection, f"{min(pause, MAX_PAUSE_SECONDS):.0f}")
    sql = f"UPDATE pillarbox_inbox_pruning SET due_at = {due_at}, after_event_id = ? WHERE consumer = ?"
    execute(connection, sql, position, consumer)


def save_outcome(connection: Connection, consumer: str, problem: str) -> None:
    """Store why expired records were kept, or with an empty ``problem``, that pruning works."""
    success = "" if problem else f", succeeded_at = {clock.now(connection)}"
    sql = f"UPDATE pillarbox_inbox_pruning SET problem = ?{success} WHERE consumer = ?"
    execute(connection, sql, sanitize_error(problem), consumer)

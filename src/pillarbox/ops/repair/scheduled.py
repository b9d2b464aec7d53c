"""Cancel a scheduled event as an operator."""

from __future__ import annotations

from sqlalchemy import Connection

from pillarbox.core.outbox.sql.cancel import CancelResult, cancel_scheduled
from pillarbox.core.outbox.sql.insert import ConnectionExecutor
from pillarbox.core.relay.sql.repair.changes import check_operator_name, write_audit_records
from pillarbox.db.sql.deliveries import read_deliveries
from pillarbox.db.sql.events import get_by_event_ids


def cancel(connection: Connection, event_id: str, *, by: str, reason: str) -> CancelResult:
    """Cancel a scheduled event like `Outbox.cancel`, and record who did it."""
    check_operator_name(by)
    deliveries = read_deliveries(connection, get_by_event_ids(connection, [event_id]))
    result = cancel_scheduled(ConnectionExecutor(connection), connection.dialect.name, event_id)
    rows = [
        {"id": event.id, "destination_no": destination_no, "attempts": 0, "cause": None, "error": "scheduled"}
        for event, destination_no, state, *_ in deliveries
        if state == "SCHEDULED"
    ]
    if result and rows:
        write_audit_records(connection, rows, "cancel", by, reason)
    return result

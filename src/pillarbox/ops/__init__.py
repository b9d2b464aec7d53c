"""Inspect and repair an outbox: its status, detected problems, dead letters, held keys, tracing and reconciliation.

The CLI, the dashboard and the metrics all use this package, so they always report the same facts.
"""

from pillarbox.core.retention.sql.archive import ArchivedEvent
from pillarbox.ops.repair.dead_letters import AuditRecord, DeadLetter, DeadLetterDetails, DeadLetters
from pillarbox.ops.search.event_status import EventStatus, event_status

__all__ = [
    "ArchivedEvent",
    "AuditRecord",
    "DeadLetter",
    "DeadLetterDetails",
    "DeadLetters",
    "EventStatus",
    "event_status",
]

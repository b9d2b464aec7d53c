"""Compare the health of several outboxes, for `pillarbox status` and the dashboard's list of outboxes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from pillarbox.errors import PillarboxError
from pillarbox.ops.queries.snapshot import Finding
from pillarbox.ops.status.diagnose.database import diagnose_database_error
from pillarbox.ops.status.monitor import Status

_STATES_WORST_FIRST: Final = ("unavailable", "unknown", "critical", "warning", "notice", "ok")


class OutboxHealth(NamedTuple):
    """An outbox with its status, or with the error that prevented reading it. It has neither until it responds."""

    name: str
    status: Status | None
    error: PillarboxError | str = ""

    @property
    def findings(self) -> list[Finding]:
        if self.status is not None:
            return self.status.findings
        return [diagnose_database_error(self.error)] if self.error else []

    @property
    def state(self) -> str:
        """Return "unavailable", "unknown" (no response yet), the severity of the worst finding, or "ok"."""
        if self.status is None:
            return "unavailable" if self.error else "unknown"
        return self.findings[0].severity if self.findings else "ok"


def sort_worst_first(outboxes: Iterable[OutboxHealth]) -> list[OutboxHealth]:
    """Sort by state, and then by the age of the oldest waiting event. Outboxes without findings keep their order."""

    def rank(outbox: OutboxHealth) -> tuple[int, float]:
        oldest_age = outbox.status.facts.total_counts.oldest_age if outbox.status and outbox.findings else None
        return _STATES_WORST_FIRST.index(outbox.state), -(oldest_age or 0.0)

    return sorted(outboxes, key=rank)

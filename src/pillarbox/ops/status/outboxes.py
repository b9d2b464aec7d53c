"""Compare the health of several outboxes, for `pillarbox status` and the dashboard's list of outboxes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from pillarbox.errors import PillarboxError
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.status.diagnose.database import diagnose_database_error
from pillarbox.ops.status.monitor import Status
from pillarbox.support.text.i18n import TranslatableText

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


def remove_duplicates(outboxes: Sequence[OutboxHealth]) -> list[OutboxHealth]:
    """List a consumer's findings and counts only under the outbox in its own database, if both outboxes have them."""
    # If several outboxes share a database, the first one lists its consumers.
    owners = {outbox.status.facts.database: outbox.status for outbox in reversed(outboxes) if outbox.status}

    deduplicated = []
    for outbox in outboxes:
        if outbox.status:
            deduplicated.append(outbox._replace(status=_omit_listed_elsewhere(outbox.status, owners)))
        else:
            deduplicated.append(outbox)
    return deduplicated


def _omit_listed_elsewhere(status: Status, owners: Mapping[str, Status]) -> Status:
    listed = set()
    counted = []
    for consumer in status.facts.consumers:
        owner = owners.get(consumer.database or "", status)
        if owner is status:
            continue

        listed |= {_identify(finding) for finding in owner.findings if finding.subject == consumer.name}
        # If the owner uses another broker, it cannot count the consumer's pending events.
        views = [view for view in owner.facts.consumers if view.name == consumer.name]
        if views and all(view.subscription for view in views):
            counted.append(consumer.name)

    findings = [finding for finding in status.findings if _identify(finding) not in listed]
    return status._replace(findings=findings, facts=replace(status.facts, counted_elsewhere=counted))


def _identify(finding: Finding) -> tuple[str, ...]:
    """Return a value that is equal for two readings of one problem, although a count in the title may have changed."""
    title = finding.title
    if not isinstance(title, TranslatableText):
        return finding.cause, finding.severity, finding.subject, title

    names = [value for value in title.arguments.values() if isinstance(value, str)]
    return finding.cause, finding.severity, finding.subject, title.message_id, *names


def sort_worst_first(outboxes: Iterable[OutboxHealth]) -> list[OutboxHealth]:
    """Sort by state, and then by the age of the oldest waiting event. Outboxes without findings keep their order."""

    def rank(outbox: OutboxHealth) -> tuple[int, float]:
        oldest_age = 0.0
        if outbox.status and outbox.findings:
            oldest_age = outbox.status.facts.total_counts.oldest_age or 0.0
        return _STATES_WORST_FIRST.index(outbox.state), -oldest_age

    return sorted(outboxes, key=rank)

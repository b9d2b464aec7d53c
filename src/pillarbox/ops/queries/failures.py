"""One list of failures: the dead letters and the retries of the relay and of all consumers.

`Failures` lists them, and `ops/repair/plan.py` changes them.
`failure_groups.py` and `ops/repair/actions.py` work on the relay or on one consumer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from pillarbox.core.relay.repair.failures import FailureFilter
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import FailureNotFoundError
from pillarbox.ops.queries import failure_groups
from pillarbox.ops.queries.failure_groups import FailureDetails, FailureGroups, FailureSummary, Selection


class Owner(NamedTuple):
    """The relay (`consumer` is None) or a consumer, and the database that stores its failures."""

    transactions: Transactions
    consumer: str | None = None


@dataclass(frozen=True, slots=True)
class Failures:
    """The failures of these owners. `ops.repair.wiring.open_failures` finds the owners."""

    owners: Sequence[Owner]

    def read_page(self, criteria: Selection, limit: int, offset: int = 0) -> list[FailureSummary]:
        """Return failures by owner. Each owner's dead letters come before its retries, and both are oldest first."""
        page: list[FailureSummary] = []
        for transactions, consumer in self.owners:
            read = partial(
                failure_groups.read_page, criteria=criteria, consumer=consumer, limit=limit - len(page), offset=offset
            )
            failures, skipped = transactions.read(read)
            page += failures
            offset -= skipped
        return page

    def group(self, criteria: FailureFilter, *, limit: int) -> FailureGroups:
        """Group failures by error. Read at most `limit` dead letters and `limit` retries of each owner."""
        parts = []
        for transactions, consumer in self.owners:
            read = partial(failure_groups.group_by_reason, criteria=criteria, limit=limit, consumer=consumer)
            parts.append(transactions.read(read))
        return FailureGroups.merge(parts)

    def get(self, event_id: str) -> list[FailureDetails]:
        """Return an event's details from each owner in which it has failed.

        Raises:
            FailureNotFoundError: The event has not failed, or it was deleted (PB-050).
        """
        matches = []
        for transactions, consumer in self.owners:
            details = transactions.read(partial(failure_groups.read_details, event_id=event_id, consumer=consumer))
            if details:
                matches.append(details)

        if not matches:
            raise FailureNotFoundError(f"No failed event has the ID {event_id!r}.")
        return matches

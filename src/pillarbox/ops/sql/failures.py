"""One list of failures: the dead letters and the retries of the relay and of all consumers.

`Failures` lists them, and `ops/repair/plan.py` changes them.
`failure_groups.py` and `ops/repair/actions.py` work on the relay or on one consumer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import FailureNotFoundError
from pillarbox.ops.sql import failure_groups
from pillarbox.ops.sql.failure_groups import FailureDetails, FailureGroups, FailureSummary, Selection


@dataclass(frozen=True, slots=True)
class Owner:
    """The consumer `name` with its inbox, or without a name, the relay with its outbox."""

    transactions: Transactions
    name: str | None = None

    def __str__(self) -> str:
        return self.name or "the relay"

    def read_page(self, criteria: Selection, limit: int, offset: int) -> tuple[list[FailureSummary], int]:
        read = partial(failure_groups.read_page, consumer=self.name, criteria=criteria, limit=limit, offset=offset)
        return self.transactions.read(read)

    def group(self, criteria: FailureFilter, limit: int) -> FailureGroups:
        read = partial(failure_groups.group_failures, consumer=self.name, criteria=criteria, limit=limit)
        return self.transactions.read(read)

    def read_details(self, event_id: str) -> FailureDetails | None:
        if self.name is None:
            return self.transactions.read(partial(failure_groups.read_relay_details, event_id=event_id))

        read = partial(failure_groups.read_consumer_details, consumer=self.name, event_id=event_id)
        return self.transactions.read(read)


@dataclass(frozen=True, slots=True)
class Failures:
    """The failures of these owners. `ops.repair.wiring.open_failures` finds the owners."""

    owners: Sequence[Owner]

    def read_page(self, criteria: Selection, limit: int, offset: int = 0) -> list[FailureSummary]:
        """Return failures by owner. Each owner's dead letters come before its retries, and both are oldest first."""
        page: list[FailureSummary] = []
        for owner in self.owners:
            failures, skipped = owner.read_page(criteria, limit=limit - len(page), offset=offset)
            page += failures
            offset -= skipped
        return page

    def group(self, criteria: FailureFilter, *, limit: int) -> FailureGroups:
        """Group failures by error. Read at most `limit` dead letters and `limit` retries of each owner."""
        return FailureGroups.merge([owner.group(criteria, limit) for owner in self.owners])

    def get(self, event_id: str) -> list[FailureDetails]:
        """Return an event's details from each owner in which it has failed.

        Raises:
            FailureNotFoundError: The event has not failed, or it was deleted (PB-050).
        """
        matches = []
        for owner in self.owners:
            details = owner.read_details(event_id)
            if details:
                matches.append(details)

        if not matches:
            raise FailureNotFoundError(f"No failed event has the ID {event_id!r}.")
        return matches

"""Which events of the log are to be sent: those that a reader of the table would find, and that nobody has settled.

The log is ahead of the table. It has a commit before a synchronous replica has confirmed it; MySQL's also has
transactions that are only prepared, and rows behind a savepoint that was rolled back. Sent, each could be a ghost.
Counting the rows by their ids, in one statement for all that was read, rules them out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sqlalchemy import Connection

from ..connections.raw import fetch
from ..prune.dialect import PruneDialect
from ..prune.events import existing
from ..prune.ranges import runs_of, untouched
from .source import Logged, Source
from .state import Fence, highest_id

_MOST_RUNS: Final = 20


class Admission:
    """For one stream. ``known``: ids that wait in memory, from the stream before."""

    def __init__(
        self, connection: Connection, source: Source, dialect: PruneDialect, fence: Fence, known: set[int]
    ) -> None:
        self._source = source
        self._dialect = dialect
        self._fence = fence
        self._known = known
        self._old_to = highest_id(connection)  # no stream before this one has seen a later row

    def admit(self, connection: Connection, events: Sequence[Logged]) -> list[Logged]:
        """Those to send. When it returns, all of ``events`` are committed for everybody or gone. Raises Deposed."""
        wanted = [one for one in events if one.key_hash is not None and one.id not in self._known]
        old = sorted([one.id for one in wanted if one.id <= self._old_to])
        unwanted = set(old).difference(untouched(connection, self._dialect, old, len(self._fence.leases)))
        if messages := [one for one in events if not one.in_table]:
            self._source.await_commits(connection, messages)
        rows = [one for one in events if one.in_table]
        if not self._all_there(connection, sorted([one.id for one in rows])):
            unseen = self._missing(connection, rows)
            self._source.await_commits(connection, unseen)
            unwanted.update(one.id for one in self._missing(connection, unseen))
            self._fence.check(connection)
        return [one for one in wanted if one.id not in unwanted] if unwanted else wanted

    def _all_there(self, connection: Connection, ids: Sequence[int]) -> bool:
        """And the fence holds: what another reader has parked meanwhile must not be passed over."""
        runs = runs_of(ids)
        among = [f"id BETWEEN {first:d} AND {last:d}" for first, last in runs]
        if len(runs) > _MOST_RUNS:
            among = [self._dialect.among(ids)]
        counts = " + ".join(f"(SELECT COUNT(*) FROM outbox_event{self._dialect.by_key} WHERE {one})" for one in among)
        ((count, holds),) = fetch(connection, f"SELECT {counts or 0}, {self._fence.holds}", (self._fence.owner,))
        return bool(holds) and count == len(ids)

    def _missing(self, connection: Connection, events: Sequence[Logged]) -> list[Logged]:
        there = existing(connection, self._dialect, [one.id for one in events])
        return [one for one in events if one.id not in there]

"""Which events of the log are to be sent: those that a reader of the table would find, and that nobody has settled.

The log is ahead of the table. It has a commit before a synchronous replica has confirmed it; MySQL's also has
transactions that are only prepared, and rows behind a savepoint that was rolled back. Sent, each could be a ghost.
Counting the rows by their ids, in one statement for all that was read, rules them out.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from typing import Final

from sqlalchemy import Connection

from pillarbox.cdc.source import Logged, Source
from pillarbox.cdc.state import Fence, highest_id
from pillarbox.db.dialects import Dialect
from pillarbox.db.event_rows import IDS_PER_STATEMENT, group_ids
from pillarbox.db.ranges import filter_untracked
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.logs import get_logger

log = get_logger("pillarbox.db")

_MOST_RUNS: Final = 20


class Admission:
    """For one stream. ``known``: ids that wait in memory, from the stream before."""

    def __init__(self, connection: Connection, source: Source, dialect: Dialect, fence: Fence, known: set[int]) -> None:
        self._source = source
        self._dialect = dialect
        self._fence = fence
        self._known = known
        self._old_to = highest_id(connection)  # no stream before this one has seen a later row

    def admit(self, connection: Connection, events: Sequence[Logged]) -> list[Logged]:
        """Those to send. When it returns, all of ``events`` are committed for everybody or gone. Raises Deposed."""
        wanted = [one for one in events if one.key_hash is not None]
        ids = {one.id for one in events}
        ascending = sorted(ids)
        old = ascending[: bisect(ascending, self._old_to)]
        unwanted = self._known & ids
        if old and len(left := filter_untracked(connection, old, len(self._fence.leases))) < len(old):
            unwanted |= set(old).difference(left)
        if not self._all_there(connection, events, ascending):
            unseen = missing(connection, self._dialect, events)
            self._source.await_commits(connection, unseen)
            gone = {(one.id, one.message.event_id) for one in missing(connection, self._dialect, unseen)}
            self._fence.check(connection)
            log_skipped([one for one in wanted if (one.id, one.message.event_id) in gone and one.id not in unwanted])
            wanted = [one for one in wanted if (one.id, one.message.event_id) not in gone]
        return [one for one in wanted if one.id not in unwanted] if unwanted else wanted

    def _all_there(self, connection: Connection, rows: Sequence[Logged], ids: Sequence[int]) -> bool:
        """And the fence holds: what another reader has parked meanwhile must not be passed over.

        After a restore other events may have these ids. That shows at one of the ends, or as an id that comes twice.
        """
        ends = [rows[0], rows[-1]] if rows else []
        runs = group_ids(ids, gap=2)
        # As parameters, so that PostgreSQL prepares it: at a trickle each event waits for this statement.
        among, bounds = ["id BETWEEN %s AND %s"] * len(runs), [number for run in runs for number in run]
        if len(runs) > _MOST_RUNS:
            among, bounds = [self._dialect.id_in(ids)], []
        counts = " + ".join(
            f"(SELECT COUNT(*) FROM outbox_event{self._dialect.force_index()} WHERE {one})" for one in among
        )
        names = ", (SELECT event_id FROM outbox_event WHERE id = %s)" * len(ends)
        values = (self._fence.owner, *bounds, *(one.id for one in ends))
        found = fetch(connection, f"SELECT {self._fence.holds}, {counts or 0}{names}", values)
        return found[0] == (True, len(rows), *(one.message.event_id for one in ends))


def missing(connection: Connection, dialect: Dialect, events: Sequence[Logged]) -> list[Logged]:
    """Return the events that have no row in the table."""
    sql = f"SELECT id, event_id FROM outbox_event{dialect.force_index()} WHERE "
    parts = chunked(sorted(one.id for one in events), IDS_PER_STATEMENT)
    there = {row for part in parts for row in fetch(connection, sql + dialect.id_in(part))}
    return [one for one in events if (one.id, one.message.event_id) not in there]


def log_skipped(gone: Sequence[Logged]) -> None:
    """Log which events are not published because they have no row."""
    if ids := [one.id for one in gone]:
        text = "%d events of rows %d to %d (first: %s) are passed over: the table lacks them (deleted, or rolled back)"
        log.warning(text, len(ids), min(ids), max(ids), gone[0].message.event_id)

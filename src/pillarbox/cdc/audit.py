"""Whether the log has left anything out: sql_log_bin = 0, a filter, a publication that was changed for a while.

What the table shows before the end of the log is noted must have come by the time the stream is there.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from sqlalchemy import Connection

from pillarbox.cdc.source import Source
from pillarbox.cdc.state import highest_id
from pillarbox.db.dialects import Dialect
from pillarbox.db.ranges import filter_log_only, filter_untracked, find_untracked_events
from pillarbox.db.raw_sql import fetch

NEWEST: Final = 2_000
"""The ids that each audit looks at, beside the gaps between ranges."""

_RANGES: Final = 1_000
_WIDEST: Final = 5_000


@dataclass(frozen=True, slots=True)
class Audit:
    """At the offset ``end``, the log has to have shown the ids ``expected``; the table had ids up to ``highest``."""

    end: int
    highest: int
    expected: set[int]


class Auditor:
    """Walks over the ids from ``first_id`` on, a bounded stretch each time, and begins again at their end."""

    def __init__(self, source: Source, dialect: Dialect, partitions: int, first_id: int, start: int) -> None:
        self._source = source
        self._dialect = dialect
        self._partitions = partitions
        self._first_id = first_id
        self._after = start

    def begin(self, connection: Connection, known: set[int]) -> Audit:
        """``known``: ids that have come, of which the tables know nothing yet."""
        highest = highest_id(connection)
        expected = set(find_untracked_events(connection, highest - NEWEST, highest, self._partitions))
        ids, reached = self._next_gaps(connection, highest)
        expected.update(filter_untracked(connection, filter_log_only(connection, ids), self._partitions))
        audit = Audit(self._source.end(connection), highest, expected - known)
        self._after = self._first_id if reached >= highest else reached
        return audit

    def missed(self, connection: Connection, audit: Audit) -> list[int]:
        """Once the stream is at its end. Whether they are there is asked last: they may just have been pruned."""
        ids = filter_untracked(connection, sorted(audit.expected), self._partitions)
        return filter_log_only(connection, ids)

    def _next_gaps(self, connection: Connection, highest: int) -> tuple[list[int], int]:
        """Ids that no range covers, and how far that leads. Ranges are jumped over, however long."""
        following = fetch(connection, f"SELECT MIN(id) FROM outbox_event WHERE id > {self._after:d}")[0][0]
        at = (following or highest + 1) - 1
        sql = f"SELECT first_id, last_id FROM outbox_range WHERE last_id > {at:d} ORDER BY last_id LIMIT {_RANGES}"
        ranges = [*fetch(connection, sql), (highest + 1, highest)][:_RANGES]
        ids: list[int] = []
        for first, last in ranges:
            ids += range(at + 1, first)[: _WIDEST - len(ids)]
            if len(ids) == _WIDEST:
                return ids, ids[-1]
            at = max(at, last)
        return ids, at

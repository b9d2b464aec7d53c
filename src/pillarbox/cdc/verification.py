"""Check the transaction log against the event table.

`CommitFilter` drops events that are in the log but not in the table. This prevents ghost messages: messages for
transactions that did not commit. `Auditor` detects events that are in the table but not in the log. This
prevents lost messages.

A *stream* is one replication connection. A *published range* is a row of ``outbox_receipt_range``: consecutive row IDs
that were published. An event is *untracked* if no table records it as queued or as published. A *log-only* event
was not also put in the polling queue when it was written, so a relay learns of it only from the transaction log.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from sqlalchemy import Connection

from pillarbox.cdc.interface import LoggedEvent, LogSource
from pillarbox.cdc.state import Fence
from pillarbox.db.dialects import dialect_of
from pillarbox.db.queries.event_rows import IDS_PER_STATEMENT, group_ids, read_highest_id
from pillarbox.db.queries.ranges import filter_log_only, filter_untracked, find_untracked_events
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.text.logs import get_logger

log = get_logger("pillarbox.cdc")

_MAX_BETWEEN_CLAUSES: Final = 20

# The limits of one audit.
_AUDIT_NEWEST_IDS: Final = 2_000
_AUDIT_OLDER_IDS: Final = 5_000
_AUDIT_RANGES: Final = 1_000  # published ranges


class CommitFilter:
    """Selects the events of one log stream that are visible in the table and have not been handled yet.

    The log is ahead of the table: it contains a commit before a synchronous replica has confirmed the commit. MySQL's
    log also contains transactions that are only prepared, and rows that were rolled back to a savepoint. Publishing any
    of these could create a ghost message. To rule that out, one query per batch counts the events' rows in the table.

    Args:
        connection: A connection to the outbox's database.
        source: The object that provides access to the database's transaction log.
        fence: The leases that the relay must hold while it reads the log.
        buffered_ids: The row IDs that an earlier stream has already read, and that are waiting to be published.
    """

    def __init__(self, connection: Connection, source: LogSource, fence: Fence, buffered_ids: set[int]) -> None:
        self._source = source
        self._fence = fence
        self._buffered_ids = buffered_ids
        # An event with a higher ID is not committed yet, so no earlier stream can have published it.
        self._highest_id_at_start = read_highest_id(connection)

    def select(self, connection: Connection, events: Sequence[LoggedEvent]) -> list[LoggedEvent]:
        """Return the events to publish. This waits until each of ``events`` is either committed or rolled back.

        Raises:
            StepDownError: The relay has lost a lease.
        """
        # Skip events without a key hash. The application also put them in the polling queue, which publishes them.
        candidates = [event for event in events if event.key_hash is not None]
        ids = {event.id for event in events}
        sorted_ids = sorted(ids)
        handled_ids = self._buffered_ids & ids
        if preexisting_ids := sorted_ids[: bisect(sorted_ids, self._highest_id_at_start)]:
            partition_count = len(self._fence.leases)  # A relay that reads the log has a lease on every partition.
            handled_ids |= set(preexisting_ids).difference(
                filter_untracked(connection, preexisting_ids, partition_count)
            )
        if handled_ids:
            candidates = [event for event in candidates if event.id not in handled_ids]
        if self._all_visible_and_leases_held(connection, events, sorted_ids):
            return candidates
        invisible = find_missing_rows(connection, events)
        self._source.wait_for_commits(connection, invisible)
        missing = {(event.id, event.message.event_id) for event in find_missing_rows(connection, invisible)}
        self._fence.check(connection)
        warn_about_skipped_events([event for event in candidates if (event.id, event.message.event_id) in missing])
        return [event for event in candidates if (event.id, event.message.event_id) not in missing]

    def _all_visible_and_leases_held(
        self, connection: Connection, events: Sequence[LoggedEvent], ids: Sequence[int]
    ) -> bool:
        """Return True if every event has its row and the relay still holds its leases.

        The leases matter because a relay that took them over could have postponed an earlier event with the same key.
        Publishing the later event would then break the order.

        After a database restore, row IDs may be reused for different events. Two checks detect this and make the result
        False. If a row ID appears twice in ``events``, the query counts fewer rows than there are events. The query
        also reads the event IDs in the rows of the first and last events, which must match the IDs from the log.
        """
        dialect = dialect_of(connection)
        first_and_last = [events[0], events[-1]] if events else []
        id_ranges = group_ids(ids, gap=2)  # IDs that differ by 2 or more are split, so the ranges have no holes.
        if len(id_ranges) > _MAX_BETWEEN_CLAUSES:
            conditions, bounds = [dialect.id_in(ids)], []
        else:
            # This query delays every event, so it uses parameters, which let PostgreSQL reuse a prepared statement.
            conditions = ["id BETWEEN %s AND %s"] * len(id_ranges)
            bounds = [row_id for id_range in id_ranges for row_id in id_range]
        table = f"outbox_event{dialect.force_index()}"
        count = " + ".join(f"(SELECT COUNT(*) FROM {table} WHERE {condition})" for condition in conditions)
        event_ids = ", (SELECT event_id FROM outbox_event WHERE id = %s)" * len(first_and_last)
        parameters = (self._fence.owner, *bounds, *(event.id for event in first_and_last))
        (row,) = fetch(connection, f"SELECT {self._fence.condition}, {count or 0}{event_ids}", parameters)
        return row == (True, len(events), *(event.message.event_id for event in first_and_last))


def find_missing_rows(connection: Connection, events: Sequence[LoggedEvent]) -> list[LoggedEvent]:
    """Return the events that have no row in the table."""
    dialect = dialect_of(connection)
    sql = f"SELECT id, event_id FROM outbox_event{dialect.force_index()} WHERE "
    parts = chunked(sorted(event.id for event in events), IDS_PER_STATEMENT)
    existing = {row for part in parts for row in fetch(connection, sql + dialect.id_in(part))}
    return [event for event in events if (event.id, event.message.event_id) not in existing]


def warn_about_skipped_events(events: Sequence[LoggedEvent]) -> None:
    """Warn about events that are not published because they have no row."""
    if ids := [event.id for event in events]:
        template = "skipping %d events of rows %d to %d (first: %s): their rows were deleted or rolled back"
        log.warning(template, len(ids), min(ids), max(ids), events[0].message.event_id)


@dataclass(frozen=True, slots=True)
class Audit:
    """A set of events that must appear in the log before a certain offset.

    Attributes:
        end_offset: The end of the log when the audit started.
        highest_id: The highest row ID in the table at that time.
        expected_ids: The row IDs that the log has not delivered yet. The caller removes IDs as they arrive.
    """

    end_offset: int
    highest_id: int
    expected_ids: set[int]


class Auditor:
    """Detects events that are missing from the log.

    The causes include ``sql_log_bin = 0``, a binary log filter, and a temporary change to the publication.

    An audit lists unpublished events in the table and then notes the end of the log. All of these events must have
    arrived when the stream reaches that point. Each audit covers the newest row IDs and a limited number of older ones.
    Successive audits cycle through the older IDs.

    Args:
        source: The object that provides access to the database's transaction log.
        partitions: The number of partitions of the outbox.
        restart_after_id: Every cycle but the first starts after this row ID.
        resume_after_id: The first cycle starts after this row ID.
    """

    def __init__(self, source: LogSource, partitions: int, restart_after_id: int, resume_after_id: int) -> None:
        self._source = source
        self._partitions = partitions
        self._restart_after_id = restart_after_id
        self._cycle_last_id = resume_after_id

    def start(self, connection: Connection, buffered_ids: set[int]) -> Audit:
        """Start an audit. ``buffered_ids`` are not expected in the log, because they have already been read."""
        highest_id = read_highest_id(connection)
        expected = set(find_untracked_events(connection, highest_id - _AUDIT_NEWEST_IDS, highest_id, self._partitions))
        older_ids, last_id = self._next_uncovered_ids(connection, highest_id)
        log_only_ids = filter_log_only(connection, older_ids)  # Omits unused IDs and events written for polling.
        expected.update(filter_untracked(connection, log_only_ids, self._partitions))
        audit = Audit(self._source.end_offset(connection), highest_id, expected - buffered_ids)
        self._cycle_last_id = self._restart_after_id if last_id >= highest_id else last_id
        return audit

    def find_missed(self, connection: Connection, audit: Audit) -> list[int]:
        """Return the row IDs that the log has left out. Call this when the stream has reached ``audit.end_offset``."""
        untracked = filter_untracked(connection, sorted(audit.expected_ids), self._partitions)
        # An event that retention has just deleted looks untracked too. filter_log_only() excludes deleted events, so
        # it must run last.
        return filter_log_only(connection, untracked)

    def _next_uncovered_ids(self, connection: Connection, highest_id: int) -> tuple[list[int], int]:
        """Return the next row IDs that no published range covers, and the last row ID that was examined."""
        next_id = fetch(connection, f"SELECT MIN(id) FROM outbox_event WHERE id > {self._cycle_last_id:d}")[0][0]
        last_examined_id = (next_id or highest_id + 1) - 1
        sql = (
            f"SELECT first_id, last_id FROM outbox_receipt_range WHERE last_id > {last_examined_id:d} ORDER BY last_id"
        )
        # The empty range at the end makes the loop include the IDs after the last real range.
        ranges = [*fetch(connection, f"{sql} LIMIT {_AUDIT_RANGES}"), (highest_id + 1, highest_id)][:_AUDIT_RANGES]
        ids: list[int] = []
        for first, last in ranges:
            ids += range(last_examined_id + 1, first)[: _AUDIT_OLDER_IDS - len(ids)]
            if len(ids) == _AUDIT_OLDER_IDS:
                return ids, ids[-1]
            last_examined_id = max(last_examined_id, last)
        return ids, last_examined_id

"""Noticing that the database has lost commits: it was restored, or a replica that was behind has become the writer.

Their ids are drawn again, and the leases look as they did. A relay that went on would take new events for those that it
has sent, and not look for others below its watermarks. So it keeps asking for the newest event that it has read: while
that is there, no id up to it is drawn again. After a reconnect it asks for its last receipt, too.
"""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any, NamedTuple

from sqlalchemy import Connection, select

from pillarbox.db import clock
from pillarbox.db import incidents as notes
from pillarbox.db.raw_sql import fetch
from pillarbox.db.schema import outbox_event, outbox_receipt
from pillarbox.logs import get_logger
from pillarbox.relay.polling import leases as ownership
from pillarbox.relay.polling.connection import Run
from pillarbox.relay.store import DeliveryKey, ReadResult

log = get_logger("pillarbox.db")


class Landmark(NamedTuple):
    """An event that was there at the monotonic time ``at``."""

    row: int = 0
    event_id: str = ""
    at: float = 0.0


class NewestRead:
    """The event with the highest row id that one relay has read. For one thread; any may read ``lost``."""

    def __init__(self, owner: str, *, keep_sent: bool = True) -> None:
        self._owner = owner
        self._keep_sent = keep_sent
        self.newest = Landmark()
        self._published = Landmark()  # like ``newest``, but without the events that only wait in the log's buffer
        self.receipt: DeliveryKey | None = None
        """The delivery that was last settled as sent."""
        self.lost: Landmark | None = None
        """The newest when the database last went back."""

    def note(self, reading: ReadResult) -> ReadResult:
        """These were read; returns them."""
        row, event_id, _ = self._published
        for one in reading.deliveries:
            if one.key.id > row:
                row, event_id = one.key.id, one.message.event_id
        self.note_published(row, event_id)
        return reading

    def note_published(self, row: int, event_id: str) -> None:
        """Note an event that the broker has, or may have."""
        if row > self._published.row:
            self._published = Landmark(row, event_id, time.monotonic())
        self.note_buffered(row, event_id)

    def note_buffered(self, row: int, event_id: str) -> None:
        """Note an event that was read from the log and waits in memory."""
        if row > self.newest.row:
            self.newest = Landmark(row, event_id, time.monotonic())

    @property
    def sql(self) -> str:
        """A value for a SELECT: 1 when the database has certainly gone back. No pruner takes the highest id."""
        row, event_id, _ = self.newest
        if not event_id.replace("-", "").isalnum():  # none yet, or a foreign writer's that has no place in SQL
            return "0"
        return (
            f"CASE WHEN COALESCE((SELECT MAX(id) FROM outbox_event), 0) < {row:d}"
            f" OR (SELECT event_id FROM outbox_event WHERE id = {row:d}) <> '{event_id}' THEN 1 ELSE 0 END"
        )

    def check(self, run: Run, after_error: bool) -> bool:
        """If commits are lost, all leases end, so that nothing more is settled under them. Returns whether they did.

        An event that is gone below newer ones may have been pruned. That counts only after an error, where a doubt
        costs a batch sent twice; and it is reported only if a pruner would have taken the one before it first.
        """
        if not self.newest.row:
            return False
        certain, in_doubt = run(lambda connection: self._look(connection, after_error))
        if not (certain or in_doubt):
            return False
        run(lambda connection: ownership.end_leases(connection, self._owner))
        row, event_id, _ = self.newest
        if not after_error and run(self._only_unpublished_are_gone):
            log.warning("event %s in row %d was deleted before it was published", event_id, row)
            self.newest = self._published
            return True
        if certain:
            self.lost = self.newest
            log.error(
                "the database went back in time, behind event %s in row %d: see `pillarbox status`", event_id, row
            )
        else:
            log.warning("event %s is not in row %d any more (pruned?): the partitions are taken anew", event_id, row)
        self.newest, self._published, self.receipt = Landmark(), Landmark(), None
        return True

    def _only_unpublished_are_gone(self, connection: Connection) -> bool:
        """Deleting a waiting event is how an operator withdraws it, and is not a sign of a restore."""
        row, event_id, _ = self._published
        if row == self.newest.row:
            return False
        sql = f"SELECT event_id FROM outbox_event WHERE id IN ({row:d}, {self.newest.row:d})"
        return [found for (found,) in fetch(connection, sql)] == ([event_id] if row else [])

    def _look(self, connection: Connection, after_error: bool) -> tuple[bool, bool]:
        sql = f"SELECT {self.sql}, (SELECT event_id FROM outbox_event WHERE id = {self.newest.row:d})"
        certain, there = fetch(connection, sql)[0]
        certain = bool(certain) or there not in (None, self.newest.event_id)
        if not certain and after_error and self._keep_sent:
            certain = self._receipt_is_lost(connection) or (there is None and _not_pruned(connection, self.newest))
        return certain, after_error and there is None

    def _receipt_is_lost(self, connection: Connection) -> bool:
        if self.receipt is None:
            return False
        number, row, destination_no = self.receipt
        it = f"id = {row:d} AND destination_no = {destination_no:d}"
        sql = (
            f"SELECT 1 FROM outbox_ready WHERE partition_no = {number:d} AND {it}"
            f" AND NOT EXISTS (SELECT 1 FROM outbox_receipt WHERE {it})"
        )
        # An operator may be sending it again. Asked apart: a relay that does not prune has no other use for that table.
        return bool(fetch(connection, sql)) and not fetch(connection, f"SELECT 1 FROM outbox_replay WHERE {it}")


def report(connection: Connection, lost: Landmark, by: str) -> None:
    """Write the note for operators, or correct it."""
    last = _survivor(connection, lost)
    first = last.id + 1 if last else 1
    gone = f"has read event {lost.event_id} from row {lost.row}, where it is no more"
    notes.write(
        connection,
        notes.DATABASE_REWOUND,
        by=by,
        subject=clock.aware(last.recorded_at).isoformat() if last else "",
        body=gone
        if first <= lost.row
        else f"misses the last receipt that it wrote; events up to row {lost.row} go out again",
        ids=(first, lost.row),
        incident_id=f"lost-{lost.event_id}",
    )


def _survivor(connection: Connection, lost: Landmark) -> Any:
    """The newest event from before the loss: those that drew the lost ids again were recorded later."""
    c = outbox_event.c
    before = select(c.id, c.recorded_at, c.more_destinations).where(c.id <= lost.row)
    before = before.where((c.recorded_at <= _then(connection, lost)) | (c.event_id == lost.event_id))
    return connection.execute(before.order_by(c.id.desc()).limit(1)).first()


def _not_pruned(connection: Connection, gone: Landmark) -> bool:
    last, c = _survivor(connection, gone), outbox_receipt.c
    if last is None or last.more_destinations:
        return False
    return connection.scalar(select(c.id).where(c.id == last.id, c.sent_at <= _then(connection, gone))) is not None


def _then(connection: Connection, landmark: Landmark) -> Any:
    ago = timedelta(seconds=time.monotonic() - landmark.at)
    return clock.read(connection) - ago

"""Noticing that the database has lost commits: a replica that was behind has become the writer.

Their ids are drawn again, and the leases look as they did. A relay that went on would take new events for those that it
has sent, and not look for others below its watermarks. So each new connection is asked for the newest event that was
read: while that is there, no id up to it is drawn again.
"""

from __future__ import annotations

import logging

from ...ports import Reading
from ..connections.raw import fetch
from . import ownership
from .connection import Run

log = logging.getLogger("pillarbox.store")


class NewestRead:
    """The event with the highest row id that one relay has read. For one thread."""

    def __init__(self, owner: str) -> None:
        self._owner = owner
        self._row, self._event_id = 0, ""

    def note(self, reading: Reading) -> Reading:
        """These were read; returns them."""
        for one in reading.deliveries:
            if one.key.id > self._row:
                self._row, self._event_id = one.key.id, one.message.event_id
        return reading

    def check(self, run: Run, after_error: bool) -> None:
        """Before anything else on a new connection: if the event is another now, all leases end, so that nothing more
        is settled under them.

        One that is gone may have been pruned. That counts only after an error, where a doubt costs a batch sent twice.
        """
        if not self._row:
            return
        found = run(lambda connection: fetch(connection, f"SELECT event_id FROM outbox_event WHERE id = {self._row:d}"))
        in_doubt = found[0][0] != self._event_id if found else after_error
        if in_doubt:
            run(lambda connection: ownership.end_leases(connection, self._owner))
            text = "event %s is not in row %d any more (pruned, or lost by a failover): the partitions are taken anew"
            log.warning(text, self._event_id, self._row)
            self._row = 0

"""Whether a failover has lost events that are in no table. Those in a table: :mod:`..relay.lost_commits`.

A position that is stored before an event leads to that event again, unless the server has lost its commit.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from sqlalchemy import Connection

from ..operator import notes
from .source import Logged
from .state import State

log = logging.getLogger("pillarbox.store")


class LastMessage:
    """The logical message with the highest id that one relay has read, through all its turns at the log."""

    def __init__(self) -> None:
        self._epoch = self._seen_id = self._id = 0
        self._event_id = ""
        self.is_awaited = False
        """The stream that has begun has to bring it, and has not yet."""

    def begin(self, stored: State) -> None:
        """A reader starts at this position. `init` may have chosen it, behind anything."""
        if stored.epoch != self._epoch:
            self._id = 0
        self._epoch, self._seen_id = stored.epoch, stored.seen_id
        self.is_awaited = self._id > stored.seen_id

    def note(self, events: Sequence[Logged]) -> None:
        """The stream has brought these."""
        for one in events:
            if self.is_awaited:
                self.is_awaited = one.message.event_id != self._event_id
            elif one.id > self._id and not one.in_table:
                self._id, self._event_id = one.id, one.message.event_id

    def report(self, connection: Connection, by: str) -> None:
        """The stream is at the end of the log without it."""
        body = f"has read event {self._event_id} from the log, where it is no more"
        ids = (self._seen_id + 1, self._id)
        notes.write(connection, notes.WENT_BACK, by=by, body=body, ids=ids, note_id=f"lost-{self._event_id}")
        log.error("the database went back in time, behind event %s: see `pillarbox status`", self._event_id)

    def forget(self) -> None:
        """That report is committed."""
        self._id, self.is_awaited = 0, False

"""Detects that the broker's separate database was re-created or restored from a backup.

A restored database keeps every ID that could identify it. However, the number of messages that were ever published to
it decreases, which otherwise never happens. Relays store that number in the outbox, where the restore cannot change it.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Final

from sqlalchemy import Connection

from pillarbox.brokers.database.connection import BrokerDatabase
from pillarbox.brokers.database.sql.checks import count_published
from pillarbox.db.sql import incidents
from pillarbox.db.sql.outbox_state import read_state, write_state
from pillarbox.errors import BrokerError
from pillarbox.support.text.logs import get_logger
from pillarbox.support.text.wording import counted

_log = get_logger("pillarbox.brokers.database")

_STORE_INTERVAL: Final = 1.0


class RestoreDetector:
    """Reports the finding ``broker-changed`` in a relay's outbox. ``broker_name`` tells different brokers apart."""

    def __init__(self, broker: BrokerDatabase, broker_name: str, outbox: BrokerDatabase, relay_id: str) -> None:
        self.outbox = outbox
        self._broker = broker
        self.broker_name = broker_name
        self._relay_id = relay_id
        self._expected: int | None = None
        self._store_at = 0.0

    def check(self) -> int:
        """Return the number of messages that were ever published. Raise a BrokerError.

        Call this before publishing, because new messages would hide the loss.
        """
        # Get the expected number first. Another relay or thread may be raising both numbers.
        expected = self._expected
        if expected is None:
            row = self.outbox.read(lambda connection: read_state(connection, "broker_database", "broker_messages"))
            name, count = row or (None, 0)
            expected = count if name == self.broker_name else 0

        published = count_published(self._broker)
        if published < expected:
            lost = counted(expected - published, "message")
            change = f"found that {self.broker_name} has lost at least {lost}"
            self.outbox.write(partial(self._store, count=published, change=change))
            _log.warning("the relay %s; see `pillarbox runbook broker-changed`", change)

        self._expected = published
        return published

    def record_published(self, total: int) -> None:
        """Record that the broker has received at least ``total`` messages since it was created."""
        self._expected = total
        if time.monotonic() >= self._store_at:
            try:
                self.outbox.write(partial(self._store, count=total))
            except BrokerError as error:  # A later batch tries again. The relay reports database outages.
                _log.warning("the broker's message count, which detects a restore, was not stored: %s", error)
            self._store_at = time.monotonic() + _STORE_INTERVAL

    def _store(self, connection: Connection, count: int, change: str = "") -> None:
        write_state(connection, broker_database=self.broker_name, broker_messages=count)
        if change:
            incidents.write(connection, incidents.BROKER_CHANGED, by=self._relay_id, detail=change)

"""Listen for the notifications that a PostgreSQL outbox sends to its relays."""

from typing import Any

import psycopg

from pillarbox.db.notify import CHANNEL_SQL


class Channel:
    """Listens on the channel of the outbox without a prefix."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection = connection
        ((self._name,),) = connection.execute(f"SELECT {CHANNEL_SQL}").fetchall()
        connection.execute(f"LISTEN {self._name}")

    def count(self) -> int:
        """Return the number of notifications since the last call. They arrive in order, so a marker ends the list."""
        with psycopg.connect(self._connection.info.dsn, password=self._connection.info.password) as sender:
            sender.execute(f"NOTIFY {self._name}, 'end'")
        payloads: list[str] = []
        while "end" not in payloads:
            received = [notification.payload for notification in self._connection.notifies(timeout=30, stop_after=1)]
            assert received
            payloads += received
        return len(payloads) - 1

"""Read and write ``pillarbox_inbox_lease``, which chooses the one process that fetches from a queue.

Each statement is atomic and can be repeated, so these functions need no transaction.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from sqlalchemy import Connection

from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import execute, placeholders
from pillarbox.db.schema import NEVER


class LeaseOwner(NamedTuple):
    """A consumer's process, with a random token that identifies it and the duration of its leases in seconds."""

    consumer: str
    token: str
    seconds: float

    def find_taken(self, connection: Connection) -> set[str]:
        """Return the queues that other processes have leased."""
        sql = f"""
            SELECT queue
            FROM pillarbox_inbox_lease
            WHERE consumer = ? AND token <> ? AND {clock.is_leased(connection, "leased_until")}
        """
        return set(execute(connection, sql, self.consumer, self.token).scalars())

    def acquire(self, connection: Connection, queues: Collection[str]) -> set[str]:
        """Take or renew the leases that no other process holds, and return their queues."""
        if self._update(connection, queues) == len(queues):
            return set(queues)

        insert = f"""
            INSERT INTO pillarbox_inbox_lease (consumer, queue, token, leased_until, lease_ms)
            VALUES (?, ?, '', '{NEVER}', 0)
            {dialect_of(connection).on_conflict_ignore("queue")}
        """
        for queue in queues:
            execute(connection, insert, self.consumer, queue)

        acquired = set()
        for queue in sorted(queues):
            if self._update(connection, [queue]):
                acquired.add(queue)
        return acquired

    def release(self, connection: Connection, queues: Collection[str]) -> None:
        sql = f"""
            DELETE FROM pillarbox_inbox_lease
            WHERE consumer = ? AND token = ? AND queue IN ({placeholders(queues)})
        """
        execute(connection, sql, self.consumer, self.token, *queues)

    def _update(self, connection: Connection, queues: Collection[str]) -> int:
        sql = f"""
            UPDATE pillarbox_inbox_lease
            SET token = ?, lease_ms = ?, leased_until = {clock.after(connection, str(self.seconds))}
            WHERE consumer = ? AND queue IN ({placeholders(queues)})
                AND (token = ? OR NOT {clock.is_leased(connection, "leased_until")})
        """
        milliseconds = round(self.seconds * 1000)
        return int(execute(connection, sql, self.token, milliseconds, self.consumer, *queues, self.token).rowcount)

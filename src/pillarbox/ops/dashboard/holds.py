"""List the holds of the relay and of the consumers. To end a hold, act on the failure that has caused it."""

from __future__ import annotations

from typing import NamedTuple

from sqlalchemy import Connection

from pillarbox.ops.queries import consumer_failures, holds
from pillarbox.ops.queries.holds import HeldKey


class HeldPage(NamedTuple):
    """The oldest holds (`keys`), and the total number of holds."""

    keys: list[HeldKey]
    total: int


def list_holds(connection: Connection, *, destination: str | None, limit: int, key: str | None = None) -> HeldPage:
    """Return the relay's oldest holds, optionally only those of a destination or those that block a key."""
    oldest = holds.read_holds(connection, destination, limit, key)
    return HeldPage(oldest, holds.count_holds(connection, destination, key))


def list_consumer_holds(connection: Connection, limit: int) -> list[HeldPage]:
    """Return the oldest holds of each consumer in this database, which does not need to have an inbox."""
    pages = []
    for consumer in consumer_failures.list_consumers(connection):
        hashes, total = consumer_failures.find_holds(connection, consumer, limit)
        pages.append(HeldPage(consumer_failures.read_holds(connection, consumer, hashes), total))
    return pages

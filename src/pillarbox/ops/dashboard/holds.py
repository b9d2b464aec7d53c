"""List the holds of the relay and of the consumers. To end a hold, act on the failure that has caused it."""

from __future__ import annotations

from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.ops.sql import consumer_failures, holds
from pillarbox.ops.sql.holds import HeldKey

PAGE_SIZE: Final = 25


class HeldPage(NamedTuple):
    """A page of holds (`keys`), and the total number of holds."""

    keys: list[HeldKey]
    total: int


def list_holds(connection: Connection, *, limit: int, key: str | None = None, offset: int = 0) -> HeldPage:
    """Return a page of the relay's holds, optionally only those that block a key."""
    return HeldPage(holds.read_holds(connection, limit, key, offset), holds.count_holds(connection, key))


def list_consumer_holds(connection: Connection, limit: int, key: str | None = None, offset: int = 0) -> list[HeldPage]:
    """Return a page of the holds of each consumer in this database, which does not need to have an inbox."""
    pages = []
    for consumer in consumer_failures.list_consumers(connection):
        hashes, total = consumer_failures.find_holds(connection, consumer, limit, offset, key)
        pages.append(HeldPage(consumer_failures.read_holds(connection, consumer, hashes), total))
    return pages

"""Events that wait behind a failed one of their key, or for a destination in trouble: what waits, and letting it go."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db.transactions import Transactions
from pillarbox.ops.sql import holds
from pillarbox.ops.sql.holds import HeldKey
from pillarbox.ops.sql.skip import skip as skip_in_transaction
from pillarbox.relay.store import OrderingKey

BATCH: Final = 500
"""Holds in one transaction."""


class HeldPage(NamedTuple):
    """The oldest holds, and how many there are in all."""

    keys: list[HeldKey]
    total: int


class Seen(NamedTuple):
    """A hold as it was when somebody decided about it: the id of its first event, and its mode."""

    head: str | None
    mode: str


def page(connection: Connection, *, destination: str | None, limit: int, key: str | None = None) -> HeldPage:
    """The ``limit`` oldest holds, perhaps of one destination only, or those that one key waits for."""
    return HeldPage(
        holds.held_keys(connection, destination, limit, key), holds.count_held(connection, destination, key)
    )


def release_key(tables: Transactions, key: str, destination: str | None, *, seen: Seen | None = None) -> int:
    """Let go what waits for this key, now, without its head if that is dead; returns how many holds there were."""
    return tables.write(lambda c: _release(c, _unchanged(c, key, destination, seen)))


def release_destination(tables: Transactions, destination: str) -> int:
    """The same for all keys of a destination, and for the destination itself."""
    keys = tables.read(lambda c: holds.streams_of_destination(c, destination))
    parts = (keys[start : start + BATCH] for start in range(0, len(keys), BATCH))
    return sum(tables.write(partial(_release, keys=part)) for part in parts)


def skip(
    tables: Transactions, key: str, destination: str | None, *, by: str, reason: str, seen: Seen | None = None
) -> int:
    """Discard the event that holds up this key, and let go what waits behind it; returns how many holds there were."""
    return tables.write(lambda c: skip_in_transaction(c, _unchanged(c, key, destination, seen), by=by, reason=reason))


def _unchanged(connection: Connection, key: str, destination: str | None, seen: Seen | None) -> list[OrderingKey]:
    """The holds of a key; none if it is no longer as it was ``seen``."""
    found = holds.streams_of_key(connection, key, destination)
    if seen is None:
        return found
    holds.lock(connection, found)
    now = [
        Seen(one.head_event_id, one.mode) for one in holds.held_keys(connection, destination, 4, key) if one.key == key
    ]
    return found if now == [seen] else []


def _release(connection: Connection, keys: Sequence[OrderingKey]) -> int:
    wanted = set(keys)
    return holds.drain(connection, [one for one in holds.lock(connection, keys) if one in wanted])

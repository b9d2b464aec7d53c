"""Holds of keys and whole destinations: reading them, removing those under which nothing waits any more, and finding
held
rows whose hold is gone, by somebody's hand: nothing would ever wake them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sqlalchemy import Connection, text

from pillarbox.db.clock import age, now
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.relay.polling.statements import HOLDS, Statements
from pillarbox.relay.store import EVERY_KEY, Hold, OrderingKey


def of_partitions(connection: Connection, partition_nos: Sequence[int], *, drain_only: bool = False) -> list[Hold]:
    """A range of the primary key (partition_no, key_hash, destination_hash) for each partition; of (mode, partition_no) to drain."""
    if not partition_nos:
        return []
    numbers = ", ".join(str(int(number)) for number in partition_nos)
    hint = " FORCE INDEX (outbox_hold_mode)" if drain_only and connection.dialect.name in {"mysql", "mariadb"} else ""
    drain = " AND mode = 'drain'" if drain_only else ""
    rows = connection.execute(
        text(
            "SELECT partition_no, key_hash, destination_hash, mode, head_id,"
            f" CASE WHEN due_at IS NOT NULL THEN -{age(connection, 'due_at')} END, destination, reason"
            f" FROM outbox_hold{hint} WHERE partition_no IN ({numbers}){drain}"
            " ORDER BY partition_no, key_hash, destination_hash"
        )
    )
    return [
        Hold(
            OrderingKey(number, key_hash, destination_hash),
            mode,
            head,
            None if due is None else max(0.0, float(due)),
            where,
            why,
        )
        for number, key_hash, destination_hash, mode, head, due, where, why in rows
    ]


_KEYS_PER_STATEMENT: Final = 100
_WAITING: Final = "p.state IN ('HELD', 'RETRY')"


def remove_empty(
    connection: Connection, statements: Statements, ordering_keys: Sequence[OrderingKey]
) -> list[OrderingKey]:
    """Delete the holds of ``keys`` under which nothing waits; returns the others."""
    kept: list[OrderingKey] = []
    for part in chunked(ordering_keys, _KEYS_PER_STATEMENT):
        held = {int(row[0]) for row in fetch(connection, " UNION ALL ".join(_look(connection, part)))}
        kept += [ordering_key for number, ordering_key in enumerate(part) if number in held]
        empty = [tuple(ordering_key) for number, ordering_key in enumerate(part) if number not in held]
        statements.delete(connection, HOLDS, empty)
    return kept


def _look(connection: Connection, ordering_keys: Sequence[OrderingKey]) -> list[str]:
    """A SELECT for each key that gives its number if something waits under it."""
    hint = " FORCE INDEX (PRIMARY)" if connection.dialect.name in {"mysql", "mariadb"} else ""
    return [
        f"SELECT {number} FROM (SELECT 1 AS one) x{number} WHERE EXISTS ({_waiting(ordering_key, hint)})"
        for number, ordering_key in enumerate(ordering_keys)
    ]


def _waiting(ordering_key: OrderingKey, hint: str) -> str:
    """Ranges of the primary key (partition_no, key_hash, id, destination_no); a whole destination is a range of its partition."""
    number, key_hash, destination_hash = ordering_key
    where = f"p.partition_no = {number:d} AND p.destination_hash = {destination_hash:d} AND {_WAITING}"
    if key_hash != EVERY_KEY:
        return f"SELECT 1 FROM outbox_parked p{hint} WHERE {where} AND p.key_hash = {key_hash:d}"
    return (
        f"SELECT 1 FROM outbox_parked p{hint} LEFT JOIN outbox_hold h{hint} ON h.partition_no = p.partition_no"
        f" AND h.key_hash = p.key_hash AND h.destination_hash = p.destination_hash WHERE {where} AND h.key_hash IS NULL"
    )


PAGE: Final = 100
"""Rows looked at in one partition each time, so that the cost does not grow with what is held."""

Place = tuple[int, int]
"""A partition and a key hash."""


class Unheld:
    """Walks over the parked rows, a page of each partition at a time; the rest of a long key is passed over."""

    def __init__(self) -> None:
        self._after: dict[int, int] = {}  # by partition, the last key that was looked at

    def look(self, connection: Connection, partition_nos: Sequence[int]) -> list[Place]:
        """Where there are such rows in the next pages; one statement, which locks nothing."""
        if not partition_nos:
            return []
        found: dict[Place, bool] = {}
        rows: dict[int, int] = {}
        for number, key_hash, unheld in fetch(connection, self._pages(connection, partition_nos)):
            found[number, key_hash] = found.get((number, key_hash), False) or bool(unheld)
            rows[number] = rows.get(number, 0) + 1
        for number in partition_nos:
            if rows.get(number, 0) < PAGE:
                self._after.pop(number, None)  # from the start again
            else:
                self._after[number] = max(key_hash for n, key_hash in found if n == number)
        return sorted(place for place, unheld in found.items() if unheld)

    def _pages(self, connection: Connection, partition_nos: Sequence[int]) -> str:
        hint = " FORCE INDEX (PRIMARY)" if connection.dialect.name in {"mysql", "mariadb"} else ""
        columns, order = "partition_no, key_hash, destination_hash, state", "partition_no, key_hash, id, destination_no"
        pages = []
        for number in partition_nos:
            after = self._after.get(number)
            behind = "" if after is None else f" AND key_hash > {after:d}"
            pages.append(
                f"SELECT * FROM (SELECT {columns} FROM outbox_parked{hint}"
                f" WHERE partition_no = {number:d}{behind} ORDER BY {order} LIMIT {PAGE}) s{number}"
            )
        return (
            "SELECT p.partition_no, p.key_hash,"
            " CASE WHEN p.state = 'HELD' AND h.key_hash IS NULL AND d.key_hash IS NULL THEN 1 ELSE 0 END"
            f" FROM ({' UNION ALL '.join(pages)}) p"
            f" LEFT JOIN outbox_hold h{hint}"
            " ON h.partition_no = p.partition_no AND h.key_hash = p.key_hash AND h.destination_hash = p.destination_hash"
            f" LEFT JOIN outbox_hold d{hint} ON d.partition_no = p.partition_no AND d.key_hash = -1 AND d.destination_hash = p.destination_hash"
        )


def release(connection: Connection, places: Sequence[Place]) -> int:
    """They come due at once, as any row whose wait is over; returns how many."""
    freed = 0
    for number, key_hash in places:
        sql = (
            f"UPDATE outbox_parked SET state = 'RETRY', due_at = {now(connection)}"
            f" WHERE partition_no = {number:d} AND key_hash = {key_hash:d} AND state = 'HELD'"
            " AND NOT EXISTS (SELECT 1 FROM outbox_hold h WHERE h.partition_no = outbox_parked.partition_no"
            " AND h.destination_hash = outbox_parked.destination_hash AND h.key_hash IN (outbox_parked.key_hash, -1))"
        )
        freed += connection.execute(text(sql)).rowcount
    return freed

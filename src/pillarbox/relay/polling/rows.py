"""Work rows with their events, as a kind of server gives them, and how many of them fit into a budget of memory.

Payloads up to INLINE bytes come with the row. Larger ones are fetched one by one while the budget lasts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol, cast

from sqlalchemy import Connection

from pillarbox.db.raw_sql import fetch
from pillarbox.events.message import Message
from pillarbox.relay.polling import events
from pillarbox.relay.polling.events import SEPARATOR, packed, part_count, unpacked_message
from pillarbox.relay.store import Delivery, DeliveryKey, OrphanDelivery

INLINE: Final = 16_384
_new: Any = tuple.__new__  # quicker than the constructors of named tuples


class Incomplete(NamedTuple):
    """A Delivery that lacks its event, or only the payload (None), which is still to be fetched."""

    key: DeliveryKey
    key_hash: int
    attempts: int
    claims: int
    message: Message | None


Row = Delivery | Incomplete


class Found(NamedTuple):
    """Rows in order, and the size of each one's payload. ``whole``: each is a Delivery."""

    rows: list[Row]
    sizes: list[int]
    whole: bool

    def and_then(self, more: Found) -> Found:
        """These rows and more behind them."""
        if not self.rows:
            return more
        return Found(self.rows + more.rows, self.sizes + more.sizes, self.whole and more.whole)


class Fitting(NamedTuple):
    """What fits. ``left`` rows do not: nothing overtakes the first of them. ``bytes`` is what all rows came to."""

    deliveries: list[Delivery]
    orphans: list[OrphanDelivery]
    left: list[Row]
    bytes: int


Fetch = Callable[[int], bytes | None]
"""The payload of the event with this row id; None when it is gone."""


def fit(found: Found, budget: int, fetch: Fetch) -> Fitting:
    """Payloads of at most ``budget`` bytes in all, but always one delivery."""
    total = sum(found.sizes)
    if found.whole and total <= budget:
        return Fitting(cast("list[Delivery]", found.rows), [], [], total)
    return _one_by_one(found, budget, fetch)._replace(bytes=total)


def _one_by_one(found: Found, budget: int, fetch: Fetch) -> Fitting:
    fitting = Fitting([], [], [], 0)
    spent = 0
    for row, size in zip(found.rows, found.sizes, strict=True):
        if fitting.left or (spent and spent + size > budget):
            fitting.left.append(row)
            continue
        message = row.message
        if message is not None and message.payload is None:
            payload = fetch(row.key.id)
            message = None if payload is None else message._replace(payload=payload)
        if message is None:
            fitting.orphans.append(OrphanDelivery(*row[:4]))
            continue
        spent += size
        fitting.deliveries.append(Delivery(*row[:4], message))
    return fitting


# Reading them -----------------------------------------------------------------------------------------------------

_WORK = "r.partition_no, r.id, r.destination_no, r.key_hash, r.attempts, r.claims"
_WORK_COLUMNS = 6


class Rows(Protocol):
    """How work rows and their events are read."""

    def read(
        self, connection: Connection, source: str, parameters: tuple[Any, ...], held_hashes: Collection[int]
    ) -> Found:
        """Run the query ``SELECT (columns) FROM source``, where ``r`` is the work row and ``e`` its event, if there.

        ``held_hashes`` come without payload, as if it were empty.
        """
        ...


class PlainRows:
    """PostgreSQL and SQLite: a column for each thing; their drivers take rows apart in C."""

    def __init__(self, dialect: str) -> None:
        self._length = {"postgresql": "octet_length", "sqlite": "length"}[dialect]
        self._nothing = {"postgresql": "''::bytea", "sqlite": "X''"}[dialect]

    def read(
        self, connection: Connection, source: str, parameters: tuple[Any, ...], held_hashes: Collection[int]
    ) -> Found:
        """See Rows.read."""
        length = f"{self._length}(e.payload)"
        size = f"CASE WHEN {length} > {INLINE} THEN {length} END"  # of what is left out
        payload = f"CASE WHEN {length} <= {INLINE} THEN e.payload END"
        if held_hashes:
            held = f"r.key_hash IN ({','.join(str(int(key_hash)) for key_hash in held_hashes)})"
            size = f"CASE WHEN NOT {held} THEN {size} END"
            payload = f"CASE WHEN {held} THEN {self._nothing} ELSE {payload} END"
        sql = f"SELECT {_WORK}, {size}, {events.event_columns('e', payload)} FROM {source}"
        with events.binary(connection):
            rows = fetch(connection, sql, parameters)
        return _found(_plain(row) for row in rows)


def _plain(row: Sequence[Any]) -> tuple[Row, int]:
    partition_no, number, destination_no, key_hash, attempts, claims, size, *event = row
    message = None if event[0] is None else events.message_of(event, destination_no)
    kind = Incomplete if message is None or size is not None else Delivery
    if size is None:
        size = 0 if message is None else len(message.payload)
    key = _new(DeliveryKey, (partition_no, number, destination_no))
    return _new(kind, (key, key_hash, attempts, claims, message)), size


class PackedRows:
    """MySQL and MariaDB: one column for each row."""

    def read(
        self, connection: Connection, source: str, parameters: tuple[Any, ...], held_hashes: Collection[int]
    ) -> Found:
        """See Rows.read."""
        held = f"r.key_hash IN ({','.join(str(int(key_hash)) for key_hash in held_hashes)})" if held_hashes else ""
        column = packed(_WORK, INLINE, held)
        rows = fetch(connection, f"SELECT STRAIGHT_JOIN {column} FROM {source}", parameters)
        try:
            return _found(_unpacked(row) for (row,) in rows)
        except AttributeError:  # a NULL: some event is larger than max_allowed_packet as one column
            return _found(self._one_by_one(connection, source, parameters, held_hashes))

    def _one_by_one(
        self, connection: Connection, source: str, parameters: tuple[Any, ...], held_hashes: Collection[int]
    ) -> Iterator[tuple[Row, int]]:
        for row in fetch(connection, f"SELECT STRAIGHT_JOIN {_WORK} FROM {source}", parameters):
            key, (key_hash, attempts, claims) = DeliveryKey(*row[:3]), row[3:]
            size, message = events.one(connection, key)
            if message is not None and key_hash in held_hashes:
                size, message = 0, message._replace(payload=b"")
            yield Incomplete(key, key_hash, attempts, claims, message), size


def _unpacked(row: bytes) -> tuple[Row, int]:
    parts = row.split(SEPARATOR, _PARTS - 1)
    number, event, destination_no, key_hash, attempts, claims = parts[:_WORK_COLUMNS]
    place = 0 if destination_no == _ZERO else int(destination_no)
    size, message = unpacked_message(parts[_WORK_COLUMNS:], place) if len(parts) == _PARTS else (0, None)
    key = _new(DeliveryKey, (int(number), int(event), place))
    # Nearly always 0, and comparing is quicker than int().
    failed, taken = 0 if attempts == _ZERO else int(attempts), 0 if claims == _ZERO else int(claims)
    kind = Incomplete if message is None or message.payload is None else Delivery
    return _new(kind, (key, int(key_hash), failed, taken, message)), size


_PARTS = part_count(_WORK_COLUMNS)
_ZERO = b"0"


def _found(pairs: Iterable[tuple[Row, int]]) -> Found:
    rows: list[Row] = []
    sizes: list[int] = []
    for row, size in pairs:
        rows.append(row)
        sizes.append(size)
    return Found(rows, sizes, all(type(row) is Delivery for row in rows))


def rows_of(dialect: str) -> Rows:
    """The way for SQLAlchemy's dialect name."""
    return PackedRows() if dialect in {"mysql", "mariadb"} else PlainRows(dialect)

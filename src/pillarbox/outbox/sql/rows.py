"""One event as it is written, and what the writers of the servers share. A module for each kind of server."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple, Protocol

from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.events.partitions import PARTITIONS, hash_of, key_hash_of, partition_of

COLUMNS: Final = (
    "event_id, event_type, schema_version, aggregate_type, aggregate_id, event_key, occurred_at, headers, "
    "content_type, payload, destination, routing_key, more_destinations"
)
"""In the order of Message's fields, so that a message is the parameter list."""

MARKS: Final = ", ".join("?" * 13)
OCCURRED_AT: Final = Message._fields.index("occurred_at")


class Later(NamedTuple):
    """When the deliveries of an event may go (UTC), and the hashed destination of each."""

    due: datetime
    destination_hashes: tuple[int, ...]


class Row(NamedTuple):
    """One event as it is written: its columns and its place in the queue. ``deliveries`` counts its destinations.

    Of rows that are written together, either all go ``later``, at the same time, or none.
    """

    message: Message
    more_destinations: str | None
    deliveries: int
    key_hash: int
    partition_no: int
    later: Later | None = None


class Executor(Protocol):
    """Runs SQL on the caller's connection. ``sql`` has ``?`` for its parameters; the executor knows its own style.

    ``bytes_as_hex``: the driver takes no bytes as parameters (aiomysql 0.3 beside PyMySQL 1.2).
    """

    bytes_as_hex: bool

    def inserted(self, sql: str, parameters: Sequence[object]) -> int:
        """Run one INSERT; the id that the database gave to the (first) row, 0 where it gives none."""
        ...

    def counted(self, sql: str, parameters: Sequence[object]) -> int:
        """Run one INSERT; how many rows it wrote. Cheaper than to have one returned."""
        ...

    def insert_each(self, sql: str, parameters: Sequence[Sequence[object]]) -> None:
        """Run one INSERT for each parameter list."""
        ...

    def returned(self, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
        """Run a statement and fetch the rows it returns."""
        ...


Write = Callable[[Executor, Sequence[Row]], list[int]]


def build_row(
    message: Message,
    more: Sequence[Destination] = (),
    *,
    ordered: bool = True,
    partitions: int = PARTITIONS,
    due: datetime | None = None,
) -> Row:
    """A message's place in the queue; unless ``ordered`` it waits for no other. ``due`` (UTC): not before then."""
    key_hash = key_hash_of(message.key, message.event_id, ordered=ordered)
    text = json.dumps([list(one) for one in more], ensure_ascii=False, separators=(",", ":")) if more else None
    later = None if due is None else Later(due, tuple(map(hash_of, (message.destination, *(one.name for one in more)))))
    return Row(message, text, 1 + len(more), key_hash, partition_of(key_hash, partitions), later)


# Shared by MySQL and SQLite ---------------------------------------------------------------------------------------


def event_parameters(row: Row, moment: Callable[[Any], object]) -> list[object]:
    """In the order of COLUMNS, the time as ``moment`` makes it."""
    parameters: list[object] = [*row.message, row.more_destinations]
    parameters[OCCURRED_AT] = moment(row.message.occurred_at)
    return parameters


def naive(moment: Any) -> object:
    """For MySQL."""
    return moment.replace(tzinfo=None)  # messages are in UTC


def as_text(moment: Any) -> object:
    """For SQLite, whose times are texts that compare."""
    return moment.replace(tzinfo=None).isoformat(sep=" ", timespec="microseconds")


def read_ids(execute: Executor, rows: Sequence[Row]) -> list[int]:
    """Uses UNIQUE(event_id). Without a LIMIT, MySQL's sql_select_limit would be one."""
    sql = f"SELECT event_id, id FROM outbox_event WHERE event_id IN ({', '.join('?' * len(rows))}) LIMIT {len(rows)}"
    ids = dict(pairs(execute.returned(sql, [row.message.event_id for row in rows])))
    return [ids[row.message.event_id] for row in rows]


def pairs(found: Sequence[Sequence[Any]]) -> Iterator[tuple[str, int]]:
    """Rows of two columns."""
    return ((one[0], one[1]) for one in found)


def later_deliveries(
    rows: Sequence[Row], ids: Sequence[int], moment: Callable[[Any], object]
) -> list[tuple[object, ...]]:
    """Work rows of events that go later: partition_no, key_hash, id, destination_no, due_at, destination_hash."""
    return [
        (row.partition_no, row.key_hash, row_id, destination_no, moment(row.later.due), destination_hash)
        for row, row_id in zip(rows, ids, strict=True)
        if row.later is not None
        for destination_no, destination_hash in enumerate(row.later.destination_hashes)
    ]


def deliveries_of(rows: Sequence[Row], ids: Sequence[int]) -> list[tuple[object, ...]]:
    """Work rows of events that go now: partition_no, id, destination_no, key."""
    both = zip(rows, ids, strict=True)
    return [
        (row.partition_no, row_id, destination_no, row.key_hash)
        for row, row_id in both
        for destination_no in range(row.deliveries)
    ]

"""Where servers differ in what pruning says to them. Ids are written into the statements as numbers."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db.inspection import Capabilities
from pillarbox.db.raw_sql import chunked, fetch

IDS_PER_STATEMENT: Final = 1_000
"""Longer lists than about this make MySQL scan (range_optimizer_max_mem_size), and take long to parse."""


@dataclass(frozen=True, slots=True)
class PruneDialect:
    """A server's way to say it.

    ``lock``: rows that somebody else holds are passed over where the server can; else the engine's short lock time-out
    ends the wait, and the batch is tried later.
    """

    dialect: str
    by_key: str
    lock: str
    size: str
    ago: str

    def among(self, ids: Iterable[int], column: str = "id") -> str:
        """A condition that holds for these ids; for reads without locks only, see :mod:`.lookups`."""
        listed = ",".join(f"{number:d}" for number in ids)
        if self.dialect == "postgresql":
            return f"{column} = ANY('{{{listed}}}'::bigint[])"
        return f"{column} IN ({listed})"

    def moment(self, seconds: float) -> str:
        """A query for the text of the moment ``seconds`` before the database's now."""
        return self.ago.format(seconds=f"{seconds:.6f}", microseconds=round(seconds * 1_000_000))


def dialect_of(capabilities: Capabilities) -> PruneDialect:
    """The words for this very server."""
    match capabilities.server:
        case "PostgreSQL":
            ago = "SELECT CAST(clock_timestamp() - interval '{seconds} seconds' AS text)"
            return PruneDialect("postgresql", "", " FOR UPDATE SKIP LOCKED", "octet_length(payload)", ago)
        case "SQLite":
            ago = "SELECT strftime('%Y-%m-%d %H:%M:%f', 'now', '-{seconds} seconds')"
            return PruneDialect("sqlite", "", "", "length(payload)", ago)
        case _:
            lock = " FOR UPDATE SKIP LOCKED" if capabilities.skip_locked else " FOR UPDATE"
            ago = "SELECT CAST(UTC_TIMESTAMP(6) - INTERVAL {microseconds} MICROSECOND AS CHAR)"
            return PruneDialect("mysql", " FORCE INDEX (PRIMARY)", lock, "LENGTH(payload)", ago)


# JOINED Look-ups and deletes of many rows by their whole keys, in the order of the keys, and of no other row.
# JOINED
# JOINED A statement that locks must not touch a neighbour: it may be a row that somebody is just writing, and two that scan into
# JOINED each other's rows deadlock. That is left to no optimizer: with ``id IN (…)``, MySQL and MariaDB scan the whole key of a
# JOINED table that looks small, in spite of FORCE INDEX, if no other column is asked for, and PostgreSQL when statistics lie.
# JOINED A join from a list of keys cannot.
Key = Sequence[int]


@dataclass(frozen=True, slots=True)
class LookUp:
    """Which columns of which table, and the columns of the key (or its front); ``index`` is its name on MySQL."""

    columns: str
    table: str
    key: tuple[str, ...]
    index: str = "PRIMARY"

    def sql(self, dialect: PruneDialect, keys: Sequence[Key], *, also: str = "true", lock: bool = False) -> str:
        """The statement for these keys, which come sorted: rows are locked in their order."""
        locking = dialect.lock if lock else ""
        if dialect.dialect == "postgresql":
            # OFFSET 0 keeps the sub-select one: merged into the join, it would be planned by its statistics again.
            names = ", ".join(f"c{n}" for n in range(len(self.key)))
            return (
                f"SELECT k.* FROM (VALUES {_rows(keys)}) AS v({names}) CROSS JOIN LATERAL"
                f" (SELECT {self.columns} FROM {self.table} t WHERE {self._matches} AND {also} OFFSET 0{locking}) AS k"
            )
        if dialect.dialect == "sqlite":
            return f"SELECT {self.columns} FROM {self.table} AS t WHERE {also} AND {self._among(keys)}"
        return f"SELECT {self.columns} {self._joined(keys)} WHERE {also}{locking}"

    def delete(self, dialect: PruneDialect, keys: Sequence[Key]) -> str:
        """A DELETE of the rows with these keys; on PostgreSQL of all rows of these ids, if the key begins with one."""
        if dialect.dialect == "postgresql" and self.key[0] in ("id", "seq"):
            # Not by ctid: events and receipts may be partitioned, and a ctid names a row in every partition.
            return f"DELETE FROM {self.table} WHERE {dialect.among(sorted({key[0] for key in keys}), self.key[0])}"
        if dialect.dialect == "postgresql":
            rows = LookUp("ctid", self.table, self.key).sql(dialect, keys)
            return f"DELETE FROM {self.table} WHERE ctid = ANY(ARRAY({rows}))"
        if dialect.dialect == "sqlite":
            return f"DELETE FROM {self.table} WHERE {self._among(keys)}"
        return f"DELETE t {self._joined(keys)}"

    @property
    def _matches(self) -> str:
        return " AND ".join(f"t.{column} = v.c{n}" for n, column in enumerate(self.key))

    def _among(self, keys: Sequence[Key]) -> str:
        return f"({', '.join(self.key)}) IN (VALUES {_rows(keys)})"

    def _joined(self, keys: Sequence[Key]) -> str:
        first = ", ".join(f"{part:d} AS c{n}" for n, part in enumerate(keys[0]))
        rows = [f"SELECT {first}", *(f"SELECT {', '.join(map(str, key))}" for key in keys[1:])]
        index = f"FORCE INDEX ({self.index})"
        return f"FROM ({' UNION ALL '.join(rows)}) AS v STRAIGHT_JOIN {self.table} AS t {index} ON {self._matches}"


def alone(ids: Iterable[int]) -> list[tuple[int]]:
    """Ids as keys."""
    return [(number,) for number in ids]


def _rows(keys: Sequence[Key]) -> str:
    return ", ".join(f"({', '.join(map(str, key))})" for key in keys)


def stretches(ids: Sequence[int], gap: int = 16) -> list[tuple[int, int]]:
    """Ascending ids as ranges (first, last), joined where less than ``gap`` lies between: few ranges, few strangers.

    >>> stretches([1, 2, 5, 100])
    [(1, 5), (100, 100)]
    """
    if ids and ids[-1] - ids[0] == len(ids) - 1:
        return [(ids[0], ids[-1])]
    found: list[tuple[int, int]] = []
    for number in ids:
        if found and number - found[-1][1] < gap:
            found[-1] = (found[-1][0], number)
        else:
            found.append((number, number))
    return found


def within_bytes(sizes: Sequence[int], limit: int) -> int:
    """How many from the front together stay within ``limit`` bytes; the first one always does."""
    total = 0
    for count, size in enumerate(sizes):
        total += size
        if total > limit and count:
            return count
    return len(sizes)


# JOINED Events that are to go: locked, and counted in deliveries and bytes.


class EventRow(NamedTuple):
    """An event's row id, how many destinations it has (0: its list cannot be read), and the size of its payload."""

    id: int
    destinations: int
    size: int


def events(connection: Connection, dialect: PruneDialect, ids: Sequence[int], *, lock: bool) -> list[EventRow]:
    """The events with these ids that are there, in order.

    ``lock``: for update, by primary key and ascending, as everybody does who locks several.
    """
    found: list[EventRow] = []
    for part in chunked(ids, IDS_PER_STATEMENT):
        sql = LookUp(f"id, more_destinations, {dialect.size}", "outbox_event", ("id",)).sql(
            dialect, alone(part), lock=lock
        )
        found += [EventRow(number, destinations(more), size) for number, more, size in fetch(connection, sql)]
    return sorted(found)


def existing(connection: Connection, dialect: PruneDialect, ids: Sequence[int]) -> set[int]:
    """Which of these events are there at all, locked by somebody or not."""
    found: set[int] = set()
    for part in chunked(ids, IDS_PER_STATEMENT):
        rows = fetch(connection, f"SELECT id FROM outbox_event{dialect.by_key} WHERE {dialect.among(part)}")
        found.update(row[0] for row in rows)
    return found


def destinations(more: str | None) -> int:
    """How many deliveries an event has by its column ``more_destinations``; 0 when nobody can tell.

    >>> destinations(None), destinations('[["audit", null]]'), destinations("{")
    (1, 2, 0)
    """
    if more is None:
        return 1
    try:
        listed = json.loads(more)
    except ValueError:
        return 0
    return 1 + len(listed) if isinstance(listed, list) else 0


# JOINED Which ids still have work: a ready or a parked row. Both are looked for in one statement, which is one snapshot.
# JOINED
# JOINED A delivery that moves from one table to the other between two statements would be seen in neither.
UNFINISHED: Final = ("RETRY", "SCHEDULED", "HELD")
ENDED: Final = ("DEAD", "DISCARDED")
_STRETCHES_PER_STATEMENT: Final = 60  # 16 partitions times 60 ranges: below the size at which MySQL scans


def with_work(
    connection: Connection,
    dialect: PruneDialect,
    ids: Sequence[int],
    partitions: int,
    states: Sequence[str] = UNFINISHED + ENDED,
) -> set[int]:
    """Those of ``ids`` (ascending) that have a ready row, or a parked one in one of ``states``.

    Looks by ranges of both keys, (partition_no, id) and (state, id). Rows with a partition number that does not exist
    count too: a writer with another number of partitions has work all the same.
    """
    if not ids:
        return set()
    size = 1 if dialect.dialect == "sqlite" else _STRETCHES_PER_STATEMENT
    found: set[int] = set()
    for part in chunked(stretches(ids), size):
        found.update(row[0] for row in fetch(connection, _within(part, partitions, states, dialect)))
    return found.intersection(ids)


def any_work(connection: Connection, dialect: PruneDialect, ids: tuple[int, int], partitions: int) -> bool:
    """Whether any id from the first to the last has a ready or parked row."""
    return bool(fetch(connection, _within([ids], partitions, UNFINISHED + ENDED, dialect) + " LIMIT 1"))


def _within(part: Sequence[tuple[int, int]], partitions: int, states: Sequence[str], dialect: PruneDialect) -> str:
    if dialect.dialect == "postgresql":
        return _on_postgres(part, partitions, states)
    return _by_ranges(part, partitions, states, dialect)


def _by_ranges(part: Sequence[tuple[int, int]], partitions: int, states: Sequence[str], dialect: PruneDialect) -> str:
    ids = "(" + " OR ".join(f"id BETWEEN {low:d} AND {high:d}" for low, high in part) + ")"
    known = ",".join(str(number) for number in range(partitions))
    state_index = " FORCE INDEX (outbox_parked_state)" if dialect.by_key else ""
    ready = f"SELECT id FROM outbox_ready{dialect.by_key} WHERE"
    return (
        f"{ready} partition_no IN ({known}) AND {ids}"
        f" UNION ALL {ready} partition_no < 0 AND {ids} UNION ALL {ready} partition_no >= {partitions:d} AND {ids}"
        f" UNION ALL SELECT id FROM outbox_parked{state_index} WHERE state IN ({quoted(states)}) AND {ids}"
    )


def _on_postgres(part: Sequence[tuple[int, int]], partitions: int, states: Sequence[str]) -> str:
    # OR of ranges would be a filter here; joined to a list of ranges, each is a look-up of its own.
    ranges = "(VALUES " + ",".join(f"({low:d}::bigint,{high:d}::bigint)" for low, high in part) + ") AS s(low, high)"
    first, last = part[0][0], part[-1][1]
    within = "BETWEEN s.low AND s.high"
    stray = f"SELECT id FROM outbox_ready WHERE id BETWEEN {first:d} AND {last:d} AND partition_no"
    return (
        f"SELECT r.id FROM {ranges}, generate_series(0, {partitions - 1:d}) AS p(no), outbox_ready r"
        f" WHERE r.partition_no = p.no::smallint AND r.id {within}"
        f" UNION ALL {stray} < 0 UNION ALL {stray} >= {partitions:d}"
        f" UNION ALL SELECT k.id FROM {ranges}, unnest(ARRAY[{quoted(states)}]) AS t(state), outbox_parked k"
        f" WHERE k.state = t.state AND k.id {within}"
    )


def quoted(states: Sequence[str]) -> str:
    """States as a list in SQL."""
    return ",".join(f"'{state}'" for state in states)


# JOINED The deletes, by whole primary keys, in the order event, receipt.
_EVENT: Final = LookUp("id", "outbox_event", ("id",))
_RECEIPT: Final = LookUp("id", "outbox_receipt", ("id", "destination_no"))
_REPLAYS_OF: Final = LookUp("seq", "outbox_replay", ("id",), "outbox_replay_event")
_ATTEMPTS: Final = LookUp("id", "outbox_attempt", ("id",))
_REPLAY: Final = LookUp("seq", "outbox_replay", ("seq",))


def remove_events(connection: Connection, dialect: PruneDialect, ids: Sequence[int]) -> int:
    """Delete these events and the records of their replays and attempts; returns how many events there were."""
    replays: list[int] = []
    for part in chunked(ids, IDS_PER_STATEMENT):
        replays += [row[0] for row in fetch(connection, _REPLAYS_OF.sql(dialect, alone(part)))]
    _remove(connection, dialect, _REPLAY, alone(sorted(replays)))
    if ids:  # nearly always an empty range
        tried = fetch(
            connection, f"SELECT id FROM outbox_attempt WHERE id BETWEEN {min(ids):d} AND {max(ids):d} LIMIT 1"
        )
        _remove(connection, dialect, _ATTEMPTS, alone(ids if tried else []))
    return _remove(connection, dialect, _EVENT, alone(ids))


@contextmanager
def small_row_image(connection: Connection, dialect: PruneDialect, *, wanted: bool) -> Iterator[None]:
    """On MySQL and MariaDB, let the binary log have only the primary keys of what is deleted within.

    Takes the right to set it (MySQL: SESSION_VARIABLES_ADMIN or SYSTEM_VARIABLES_ADMIN), else AccessDeniedError (PB-008).
    """
    if not wanted or dialect.dialect != "mysql":
        yield
        return
    connection.exec_driver_sql("SET SESSION binlog_row_image = 'MINIMAL'")
    try:
        yield
    finally:  # the connection may be pooled, and serve others after this
        connection.exec_driver_sql("SET SESSION binlog_row_image = DEFAULT")


def remove_receipts(connection: Connection, dialect: PruneDialect, counts: Mapping[int, int]) -> int:
    """Delete the receipts for destinations 0 to count - 1 of each id; returns how many there were."""
    keys = [(number, destination_no) for number in sorted(counts) for destination_no in range(counts[number])]
    return _remove(connection, dialect, _RECEIPT, keys)


def _remove(connection: Connection, dialect: PruneDialect, where: LookUp, keys: Sequence[Key]) -> int:
    return sum(
        connection.exec_driver_sql(where.delete(dialect, part)).rowcount for part in chunked(keys, IDS_PER_STATEMENT)
    )

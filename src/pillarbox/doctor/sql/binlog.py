"""MySQL and MariaDB: which tables one transaction wrote, from ``SHOW BINLOG EVENTS``.

The log can only be read forwards, from the beginning of an entry, and older servers let no commit through while one
such statement runs. So the way to its end is taken in short steps.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from sqlalchemy import Connection, text

_TAIL: Final = 4 * 1024 * 1024  # bytes before the end, where reading begins
_STEP: Final = 2_000  # entries passed over by one statement
_PAGE: Final = 500
_SEEK_SECONDS: Final = 2.0
_READ_SECONDS: Final = 5.0
_FIRST: Final = 4  # a file begins with a magic number
_TABLE: Final = re.compile(r"table_id: (\d+)(?: \((.*)\))?")


class Position(NamedTuple):
    """The beginning of an entry."""

    file: str
    offset: int

    def __str__(self) -> str:
        return f"{self.file}:{self.offset}"


class Commit(NamedTuple):
    """A transaction: where it began, the tables (``database.table``) that it wrote, and those it inserted into."""

    at: Position
    written: frozenset[str]
    inserted: frozenset[str]


Entry = tuple[Position, str, str]


def end(connection: Connection) -> Position:
    """Where the next entry will be written."""
    file, size, *_ = connection.execute(text("SHOW BINARY LOGS")).all()[-1]
    return Position(file, size)


def commits(connection: Connection, start: Position | None) -> list[Commit]:
    """The transactions from ``start`` on, or the newest; as many as can be read in a few seconds.

    Where the file is too long to find its last part in time, those that committed during the search.
    """
    last = end(connection)
    connection.execute(text("SET character_set_results = binary"))  # MariaDB logs statements, with their raw bytes
    try:
        return [*_commits(_entries(connection, start or _near(connection, last)))]
    finally:
        if not connection.invalidated:
            connection.execute(text("SET character_set_results = utf8mb4"))


def _near(connection: Connection, last: Position) -> Position:
    at, until = Position(last.file, _FIRST), time.monotonic() + _SEEK_SECONDS
    while last.offset - at.offset > _TAIL and (ahead := _show(connection, at, _STEP, 1)):
        if time.monotonic() > until:
            return last
        at = ahead[0][0]
    return at


def _entries(connection: Connection, at: Position) -> Iterator[Entry]:
    until = time.monotonic() + _READ_SECONDS
    while time.monotonic() < until and (page := _show(connection, at, 0, _PAGE + 1)):
        yield from page[:_PAGE]
        at, kind, info = page[-1]
        if kind == "Rotate":
            at = Position(info.partition(";")[0], _FIRST)
        elif len(page) <= _PAGE:
            return


def _show(connection: Connection, at: Position, skip: int, limit: int) -> list[Entry]:
    sql = f"SHOW BINLOG EVENTS IN :file FROM {at.offset:d} LIMIT {skip:d}, {limit:d}"
    found = connection.execute(text(sql), {"file": at.file})
    return [(Position(at.file, offset), _text(kind), _text(info)) for _, offset, kind, _, _, info in found]


def _text(value: bytes | str | None) -> str:
    return value[:500].decode(errors="replace") if isinstance(value, bytes) else value or ""


def _commits(entries: Iterable[Entry]) -> Iterator[Commit]:
    began: Position | None = None
    tables: dict[str, str] = {}
    inserted: set[str] = set()
    for at, kind, info in entries:
        if kind in ("Query", "Gtid") and info.startswith("BEGIN"):
            began, tables, inserted = at, {}, set()
        elif kind == "Table_map" and (found := _TABLE.match(info)):
            tables[found[1]] = found[2]
        elif kind.startswith("Write_rows") and (found := _TABLE.match(info)) and found[1] in tables:
            inserted.add(tables[found[1]])
        elif kind == "Xid" and began is not None:
            yield Commit(began, frozenset(tables.values()), frozenset(inserted))
            began = None

"""PostgreSQL: which rows one transaction wrote. Each row carries the number of its last writer, ``xmin``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from sqlalchemy import Connection, exc, inspect, text

from pillarbox.doctor.sql.rows import SAMPLE

_EVENTS: Final = 5_000
_MARKS: Final = 100
_TABLES: Final = 30
_PAGES: Final = 500  # at the end of a table, where new rows are

# The age of a transaction is fixed within ours, and unlike its number it can be ordered.
_NEWEST_OF_EACH: Final = (
    "SELECT DISTINCT ON (1, 2) aggregate_type, aggregate_id, age FROM (SELECT id, aggregate_type, aggregate_id,"
    f" age(xmin) FROM outbox_event ORDER BY id DESC LIMIT {SAMPLE}) e WHERE aggregate_id IS NOT NULL"
    " ORDER BY 1, 2, id DESC"
)
_BUSINESS_TABLES: Final = (
    "SELECT relid::regclass::text, has_table_privilege(relid, 'SELECT') FROM pg_stat_user_tables"
    " WHERE has_schema_privilege(schemaname, 'USAGE') AND schemaname !~ '^pg_temp'"
    " AND (relname !~ '(out|in)box_' OR relname ~ 'box_event$' AND relname <> 'inbox_event')"
    f" ORDER BY n_tup_ins + n_tup_upd DESC LIMIT {_TABLES + 1}"
)


class Compared(NamedTuple):
    """The aggregates of one type against their rows; ``table`` is None where none was found that fits their ids.

    ``apart``: the ids whose row is older than their newest event. ``unknown``: rows changed or deleted since.
    """

    aggregate_type: str
    table: str | None
    together: int = 0
    apart: tuple[str, ...] = ()
    unknown: int = 0


def events_and_rows(connection: Connection, tables: Mapping[str, str]) -> list[Compared]:
    """For the newest events. ``tables`` by aggregate type; else ``order`` is in order, orders or shop_order."""
    events: dict[str, dict[str, int]] = {}
    for kind, key, age in connection.execute(text(_NEWEST_OF_EACH)):
        events.setdefault(kind, {})[key] = age
    names = inspect(connection).get_table_names()
    return [
        _compare(connection, kind, tables.get(kind) or _guess(kind, names), ages)
        for kind, ages in [*events.items()][:_TABLES]
    ]


def _guess(kind: str, tables: list[str]) -> str | None:
    forms = (kind.lower(), f"{kind.lower()}s")
    fitting = [one for one in tables if one in forms] or [one for one in tables if one.partition("_")[2] in forms]
    return fitting[0] if len(fitting) == 1 else None


def _compare(connection: Connection, kind: str, table: str | None, events: Mapping[str, int]) -> Compared:
    rows = _ages(connection, table, [*events]) if table else None
    if rows is None:
        return Compared(kind, None)
    together = sum(rows.get(key) == age for key, age in events.items())
    apart = tuple(key for key, age in events.items() if rows.get(key, age) > age)
    return Compared(kind, table, together, apart, len(events) - together - len(apart))


def _ages(connection: Connection, table: str, keys: list[str]) -> dict[str, int] | None:
    """By primary key. None: there is no such table, or these cannot be its keys."""
    quoted = ".".join('"' + part.replace('"', '""') + '"' for part in table.split(".", 1))
    sql = (
        "SELECT indrelid::regclass::text, quote_ident(attname), format_type(atttypid, atttypmod) FROM pg_index"
        " JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]"
        " WHERE indisprimary AND indnkeyatts = 1 AND indrelid = to_regclass(:table)"
    )
    if (found := connection.execute(text(sql), {"table": quoted}).first()) is None:
        return None
    name, key, kind = found
    sql = f"SELECT k, age(b.xmin) FROM unnest(CAST(:keys AS text[])) k JOIN {name} b ON b.{key} = CAST(k AS {kind})"
    try:
        with connection.begin_nested():
            return {row.k: row.age for row in connection.execute(text(sql), {"keys": keys})}
    except exc.DataError:
        return None


class Accompanied(NamedTuple):
    """Of a consumer's newest ``marks``, how many were written ``together`` with a row that is still as it was then.

    ``complete``: all rows of all tables were looked at.
    """

    marks: int
    together: int
    complete: bool


def marks_and_rows(connection: Connection, consumer: str) -> Accompanied:
    """No key leads from a mark to its rows: they are looked for in the last pages of the tables most written to."""
    sql = f"SELECT age(xmin) FROM inbox_event WHERE consumer = :name ORDER BY event_id DESC LIMIT {_MARKS}"
    marks = [*connection.scalars(text(sql), {"name": consumer})]
    tables = connection.execute(text(_BUSINESS_TABLES)).all()
    readable = [name for name, allowed in tables[:_TABLES] if allowed]
    complete, found = len(readable) == len(tables), set[int]()
    for name in readable:
        pages = connection.scalar(text("SELECT pg_relation_size(CAST(:name AS regclass)) / 8192"), {"name": name})
        first = max(0, pages - _PAGES)
        complete &= first == 0
        sql = f"SELECT DISTINCT age(xmin) FROM ONLY {name} WHERE ctid >= '({first},0)' AND age(xmin) = ANY(:marks)"
        found.update(connection.scalars(text(sql), {"marks": marks}))
    return Accompanied(len(marks), sum(one in found for one in marks), complete)


def largest_transaction(connection: Connection) -> int:
    """The most events that one transaction added, among the newest; 0 when there are none."""
    newest = f"SELECT age(xmin) FROM outbox_event ORDER BY id DESC LIMIT {_EVENTS}"
    return connection.scalar(text(f"SELECT MAX(n) FROM (SELECT COUNT(*) n FROM ({newest}) e GROUP BY age) t")) or 0

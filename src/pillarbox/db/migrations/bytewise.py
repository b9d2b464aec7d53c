"""PostgreSQL: the text keys of our tables in the order of their bytes, whatever the database's collation.

A key in the database's own collation is lost when that changes below the data (another image, another libc or ICU): the
index is still in the old order, and what stands in it is no longer found. ``COLLATE "C"`` never changes.

To change a column's collation writes no row anew, but every index over it. On a table that is :data:`LARGE` the new
indexes are built beforehand and beside the old ones (:func:`prepare`), while all go on working; the exclusive lock
then lasts for milliseconds. Within a transaction of somebody else's that cannot be had, and is refused.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from alembic.operations import Operations
from sqlalchemy import Connection, bindparam, exc, text
from sqlalchemy.exc import DBAPIError

from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.migrations.lock import in_use
from pillarbox.db.naming import naming_of
from pillarbox.db.pooler import is_pooled
from pillarbox.errors import MigrationLockedError, SchemaMismatchError
from pillarbox.logs import get_logger

log = get_logger("pillarbox.db")

LARGE: Final = 64 * 1024 * 1024
"""Bytes of a table, for which an index takes about a second."""

_TRIES: Final = 5


class TextKeys(NamedTuple):
    """The text columns of a table that are in its indexes, with their lengths.

    ``key`` is what must be unique. ``first`` is the order in which a row comes first among several that the old order
    let in: the others are removed, if they are ``finished``.
    """

    table: str
    columns: Mapping[str, int]
    key: str = ""
    first: str = ""
    finished: str = "true"


# In the order of locks that everybody keeps.
OUTBOX: Final = (
    TextKeys("outbox_relay", {"relay_id": 64}, "relay_id", "alive_until DESC"),
    TextKeys("outbox_hold", {"mode": 9}),
    TextKeys("outbox_parked", {"state": 9}),
    TextKeys(
        "outbox_event",
        {"event_id": 36},
        "event_id",
        "id",
        "NOT EXISTS (SELECT 1 FROM outbox_ready w WHERE w.id = t.id)"
        " AND NOT EXISTS (SELECT 1 FROM outbox_parked w WHERE w.id = t.id)",
    ),
    TextKeys("outbox_archive", {"event_id": 36}, "event_id", "archived_at"),
    TextKeys("outbox_archive_delivery", {"event_id": 36}, "event_id, destination_no", "ended_at"),
)
INBOX: Final = (
    TextKeys("inbox_event", {"consumer": 100, "event_id": 100}, "consumer, event_id", "applied_at"),
    TextKeys("inbox_effect", {"effect_id": 36, "state": 9}, "effect_id", "state <> 'done', started_at"),
    TextKeys("inbox_resolution", {"effect_id": 36}),
)


KEYS: Final = {"outbox": OUTBOX, "inbox": INBOX}


def prepare(connection: Connection, tables: Sequence[TextKeys], deadline: float, *, ours: bool) -> None:
    """Build the indexes that large tables will need, beside the old ones; about a second for a million rows.

    On a second connection, since no transaction may be around it: ``connection`` holds the lock of `init`. Others read
    and write meanwhile. Raises MigrationLockedError (PB-009) where it cannot be had: within a transaction that is not ``ours``, for
    a table that is partitioned, or when transactions have used the table for longer than ``deadline``.
    """
    for one in _in_another_order(connection, tables):
        if not _is_large(connection, one):
            continue
        lacking = [index for index in _indexes(connection, one) if not index.twin_is_valid]
        if not lacking:
            continue
        name = naming_of(connection).name(one.table)
        if not ours or _is_partitioned(connection, one):
            raise MigrationLockedError(
                f"{name} is large: a new index for its text key would keep everybody waiting for it.",
                fix="Run the text of `pillarbox init --sql --since REVISION` when nothing else runs."
                if ours
                else "Run `pillarbox init` by itself first: it builds the index beside the old one.",
            )
        log.info("building the keys of %s anew, beside the old ones", name)
        with _second(connection, deadline) as beside:
            for index in lacking:
                _build(beside, one, index, deadline)


def upgrade(op: Operations, tables: Sequence[TextKeys]) -> None:
    """Give the columns their order, and the indexes with them. Can be run again."""
    if op.get_context().dialect.name != "postgresql":
        return  # MySQL's columns are made bytewise, SQLite knows nothing else
    if op.get_context().as_sql or op.get_context().opts.get("from_nothing"):
        for one in tables:
            if "archive" not in one.table:  # made when it is first needed; a script cannot see whether it was
                op.execute(_alter(one))
        return
    for one in _in_another_order(op.get_bind(), tables):
        _change(op.get_bind(), one)


def _change(connection: Connection, one: TextKeys) -> None:
    twins = [index for index in _indexes(connection, one) if index.twin_is_valid]
    if one.key and not any(twin.constraint for twin in twins):
        _remove_doubles(connection, one)
    with _explained(connection, one):
        for statement in (
            *(twin.drop(one.table) for twin in twins),
            _alter(one),
            *(twin.put_in_place(one.table) for twin in twins),
        ):
            connection.exec_driver_sql(statement)


# What there is ----------------------------------------------------------------------------------------------------


class _Index(NamedTuple):
    """An index, and its twin in the new order. ``constraint``: p for a primary key, u for a unique one."""

    name: str
    made_by: str
    constraint: str | None
    twin: str
    twin_is_valid: bool | None

    def drop(self, table: str) -> str:
        return f'ALTER TABLE {table} DROP CONSTRAINT "{self.name}"' if self.constraint else f'DROP INDEX "{self.name}"'

    def put_in_place(self, table: str) -> str:
        if not self.constraint:
            return f'ALTER INDEX "{self.twin}" RENAME TO "{self.name}"'
        kind = "PRIMARY KEY" if self.constraint == "p" else "UNIQUE"
        return f'ALTER TABLE {table} ADD CONSTRAINT "{self.name}" {kind} USING INDEX "{self.twin}"'


_INDEXES: Final = """
SELECT c.relname, pg_get_indexdef(i.indexrelid), k.contype, t.twin,
  (SELECT w.indisvalid FROM pg_index w JOIN pg_class wc ON wc.oid = w.indexrelid
   WHERE w.indrelid = i.indrelid AND wc.relname = t.twin)
FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid
LEFT JOIN pg_constraint k ON k.conindid = i.indexrelid AND k.conrelid = i.indrelid AND k.contype IN ('p', 'u')
CROSS JOIN LATERAL (SELECT CAST(left(c.relname, 54) || '_bytewise' AS name) AS twin) t
WHERE i.indrelid = to_regclass(:table) AND i.indpred IS NULL AND i.indnkeyatts = i.indnatts
  AND right(c.relname, 9) <> '_bytewise' AND EXISTS (SELECT 1 FROM pg_attribute a WHERE a.attrelid = i.indrelid
    AND a.attnum = ANY(i.indkey) AND a.attname IN :columns)
ORDER BY c.relname
"""
_OTHER_ORDER: Final = """
SELECT DISTINCT one.number FROM unnest(CAST(:numbers AS int[]), CAST(:tables AS text[]), CAST(:columns AS text[]))
  AS one(number, table_name, column_name)
JOIN pg_attribute a ON a.attrelid = to_regclass(one.table_name) AND a.attname = one.column_name
JOIN pg_collation l ON l.oid = a.attcollation AND l.collname <> 'C'
ORDER BY one.number
"""


def _in_another_order(connection: Connection, tables: Sequence[TextKeys]) -> list[TextKeys]:
    """Those that are there and not yet bytewise."""
    naming = naming_of(connection)
    each = [(number, naming.name(one.table), name) for number, one in enumerate(tables) for name in one.columns]
    numbers, names, columns = (list(part) for part in zip(*each, strict=True))
    found = connection.scalars(text(_OTHER_ORDER), {"numbers": numbers, "tables": names, "columns": columns})
    return [tables[number] for number in found]


def _indexes(connection: Connection, one: TextKeys) -> list[_Index]:
    statement = text(_INDEXES).bindparams(bindparam("columns", expanding=True))
    values = {"table": naming_of(connection).name(one.table), "columns": [*one.columns]}
    return [_Index._make(row) for row in connection.execute(statement, values)]


def _is_large(connection: Connection, one: TextKeys) -> bool:
    size = (
        "SELECT pg_relation_size(c) + COALESCE((SELECT SUM(pg_relation_size(p.relid)) FROM pg_partition_tree(c) p), 0)"
        " FROM (SELECT to_regclass(:table) AS c) t"
    )
    return int(connection.execute(text(size), {"table": naming_of(connection).name(one.table)}).scalar_one()) > LARGE


def _is_partitioned(connection: Connection, one: TextKeys) -> bool:
    kind = text("SELECT relkind FROM pg_class WHERE oid = to_regclass(:table)")
    return connection.execute(kind, {"table": naming_of(connection).name(one.table)}).scalar_one() in ("p", b"p")


# What is done -----------------------------------------------------------------------------------------------------


def _alter(one: TextKeys) -> str:
    changes = (f'ALTER COLUMN {name} TYPE VARCHAR({length}) COLLATE "C"' for name, length in one.columns.items())
    return f"ALTER TABLE {one.table} {', '.join(changes)}"


def _build(beside: Connection, one: TextKeys, index: _Index, deadline: float) -> None:
    name, _, keys = index.made_by.partition(" USING ")
    keys = re.sub(rf"\b({'|'.join(one.columns)})\b", r'\1 COLLATE "C"', keys)
    create = re.sub(r" INDEX .* ON ", f' INDEX CONCURRENTLY "{index.twin}" ON ', name) + f" USING {keys}"
    for left in reversed(range(_TRIES)):
        beside.exec_driver_sql(f'DROP INDEX CONCURRENTLY IF EXISTS "{index.twin}"')  # what a failed one leaves
        try:
            beside.exec_driver_sql(create)
            return
        except DBAPIError as error:
            if classify_error(error) is ErrorKind.LOCK_CONFLICT:
                raise in_use(naming_of(beside).name(one.table), deadline) from error
            if not _is_double(error) or not left:
                raise _refusal(error, beside, one) or error from error
        _remove_doubles(beside, one)


def _remove_doubles(connection: Connection, one: TextKeys) -> None:
    """Rows whose key stands there already: an index in an order that is no longer true did not find it."""
    key = ", ".join(f'{name} COLLATE "C"' if name in one.columns else name for name in one.key.split(", "))
    others = (
        f"SELECT unnest((array_agg(ctid ORDER BY {one.first}))[2:]) FROM {one.table} GROUP BY {key} HAVING COUNT(*) > 1"
    )
    done = connection.execute(text(f"DELETE FROM {one.table} t WHERE ctid = ANY(ARRAY({others})) AND {one.finished}"))
    if done.rowcount:
        log.warning(
            "%s had %d rows whose key was there already, since the database's sort order had changed: the first stay.",
            naming_of(connection).name(one.table),
            done.rowcount,
        )


@contextmanager
def _second(connection: Connection, deadline: float) -> Iterator[Connection]:
    try:
        beside = connection.engine.connect()
    except exc.TimeoutError as error:
        raise MigrationLockedError(
            "A large table takes a second connection, and the engine's pool has none.", fix="Give it a pool of two."
        ) from error
    try:
        if is_pooled(beside.connection.dbapi_connection):
            raise MigrationLockedError(
                "A pooler that gives each transaction another connection cannot build a large table's index.",
                fix="Run `pillarbox init` with the URL of the server itself.",
            )
        beside = beside.execution_options(isolation_level="AUTOCOMMIT")
        beside.exec_driver_sql("SET statement_timeout = 0")
        beside.exec_driver_sql(f"SET lock_timeout = {int(deadline * 1000)}")
        path = connection.exec_driver_sql("SHOW search_path").scalar_one()
        beside.execute(text("SELECT set_config('search_path', :path, false)"), {"path": path})
        yield beside
    finally:
        beside.invalidate()  # closed, not pooled: its settings are not for others
        beside.close()


@contextmanager
def _explained(connection: Connection, one: TextKeys) -> Iterator[None]:
    try:
        yield
    except DBAPIError as error:
        raise _refusal(error, connection, one) or error from error


def _state(error: DBAPIError) -> str:
    return str(getattr(error.orig, "sqlstate", None) or getattr(error.orig, "pgcode", None))


def _is_double(error: DBAPIError) -> bool:
    return _state(error) == "23505"


def _refusal(error: DBAPIError, connection: Connection, one: TextKeys) -> Exception | None:
    table, reason = naming_of(connection).name(one.table), " ".join(str(error.orig).split())
    if _is_double(error):
        return SchemaMismatchError(
            f"{table} has events with the same id that are both still to be sent: {reason}.",
            fix="Run it again when they were sent, or discarded and pruned.",
        )
    if _state(error) == "0A000":
        return SchemaMismatchError(
            f"Something of yours depends on a text column of {table}, which must get another collation: {reason}.",
            fix="Drop it, run this again, and create it anew.",
        )
    return None

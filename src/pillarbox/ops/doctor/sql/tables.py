"""Queries about Pillarbox's own tables: their definitions, and samples of their rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from itertools import islice
from typing import Final, NamedTuple

from sqlalchemy import BindParameter, Connection, bindparam, inspect, text

from pillarbox.core.relay.sql.mysql import MysqlStatements
from pillarbox.core.relay.sql.postgres import PostgresStatements
from pillarbox.core.relay.sql.sqlite import SqliteStatements
from pillarbox.core.relay.store import Span
from pillarbox.core.retention.sql.inbox_selection import iter_consumers
from pillarbox.db import clock
from pillarbox.db.markers import Priority
from pillarbox.db.naming import naming_of
from pillarbox.db.sql.event_rows import parse_more_destinations
from pillarbox.events.destination import Destination, is_task

SAMPLE_SIZE: Final = 1_000
"""The maximum number of rows that a query reads."""

_MAX_CONSUMERS: Final = 20

# PostgreSQL's sequences

# The ID is the last column of a marker's primary key. Large IDs are hashes or times, and not from the sequence.
_HIGHEST_MARKER_ID: Final = f"""
    SELECT max((
        SELECT max(marker_id) FROM pillarbox_marker WHERE publication = p.publication AND priority = n
        AND marker_id < {2**40}
    ))
    FROM pillarbox_publication p, generate_series(0, {Priority.FAILED - 1}) n
"""


class OwnedSequence(NamedTuple):
    """A sequence, and the column whose values it generates. The names are quoted for SQL."""

    name: str
    table: str
    column: str


def find_sequences(connection: Connection, tables: Collection[str]) -> list[OwnedSequence]:
    """Return the sequences of those of the tables that exist."""
    sql = (
        "SELECT sequence, attrelid::regclass::text, quote_ident(attname)"
        " FROM unnest(CAST(:tables AS text[])) name"
        " JOIN pg_attribute ON attrelid = to_regclass(name) AND attnum > 0 AND NOT attisdropped,"
        " pg_get_serial_sequence(name, attname) sequence WHERE sequence IS NOT NULL ORDER BY 1"
    )
    names = [naming_of(connection).name(table) for table in tables]
    return [OwnedSequence(*row) for row in connection.execute(text(sql), {"tables": names})]


def is_behind_table(connection: Connection, sequence: OwnedSequence) -> bool:
    """Return whether the table has an ID that the sequence has yet to generate."""
    is_marker = sequence.column == "marker_id"
    highest = _HIGHEST_MARKER_ID if is_marker else f"SELECT max({sequence.column}) FROM {sequence.table}"
    sql = f"SELECT last_value + CAST(is_called AS int) <= ({highest}) FROM {sequence.name}"
    return bool(connection.scalar(text(sql)))


# Table definitions


def primary_key(connection: Connection, table: str) -> tuple[str, ...]:
    """Return the columns of a table's primary key, in order."""
    return tuple(inspect(connection).get_pk_constraint(naming_of(connection).name(table))["constrained_columns"])


def unique_keys(connection: Connection, table: str) -> set[tuple[str | None, ...]]:
    inspector = inspect(connection)
    name = naming_of(connection).name(table)
    indexes = {tuple(index["column_names"]) for index in inspector.get_indexes(name) if index["unique"]}
    return indexes | {tuple(constraint["column_names"]) for constraint in inspector.get_unique_constraints(name)}


def collations(connection: Connection, table: str) -> dict[str, str]:
    """Return the collation of each column. SQLite is not supported."""
    schema = "ANY(current_schemas(false))" if connection.dialect.name == "postgresql" else "DATABASE()"
    sql = f"SELECT column_name, collation_name FROM information_schema.columns WHERE table_schema = {schema}"
    rows = connection.execute(text(f"{sql} AND table_name = :table"), {"table": table})
    return {name: collation or "default" for name, collation in rows}


def triggers(connection: Connection, tables: Collection[str]) -> list[tuple[str, str]]:
    """Return `(trigger, table)` pairs. MySQL lists triggers only for a user with the TRIGGER privilege."""
    if connection.dialect.name == "postgresql":
        sql = (
            "SELECT t.tgname, c.relname FROM pg_trigger t JOIN pg_class c ON c.oid = t.tgrelid"
            " WHERE NOT t.tgisinternal AND pg_table_is_visible(c.oid) AND c.relname"
        )
    elif connection.dialect.name == "sqlite":
        sql = "SELECT name, tbl_name FROM sqlite_master WHERE type = 'trigger' AND tbl_name"
    else:
        sql = (
            "SELECT trigger_name, event_object_table FROM information_schema.triggers"
            " WHERE event_object_schema = DATABASE() AND event_object_table"
        )

    naming = naming_of(connection)
    names: BindParameter[str] = bindparam("names", [naming.name(table) for table in tables], expanding=True)
    rows = connection.execute(text(f"{sql} IN :names LIMIT 10").bindparams(names))
    return [(name, table) for name, table in rows]


def non_transactional_tables(connection: Connection) -> list[tuple[str, str]]:
    """Return `(table, engine)` for the tables in this MySQL database that do not support transactions."""
    sql = (
        "SELECT t.table_name, t.engine FROM information_schema.tables t JOIN information_schema.engines e"
        " ON e.engine = t.engine WHERE t.table_schema = DATABASE() AND e.transactions = 'NO' LIMIT 10"
    )
    return [(name, engine) for name, engine in connection.execute(text(sql))]


def unlogged_tables(connection: Connection, tables: Collection[str]) -> list[str]:
    """Return the names in `tables` that are UNLOGGED tables. PostgreSQL only."""
    sql = "SELECT relname FROM pg_class WHERE relpersistence = 'u' AND pg_table_is_visible(oid)"
    names = [naming_of(connection).name(table) for table in tables]
    return list(connection.scalars(text(f"{sql} AND relname = ANY(:names)"), {"names": names}))


def autovacuum_status(connection: Connection) -> tuple[bool, int]:
    """Return whether autovacuum is enabled for `pillarbox_ready`, and PostgreSQL's estimate of its dead tuples."""
    sql = (
        "SELECT coalesce((SELECT option_value::bool FROM pg_options_to_table(reloptions)"
        " WHERE option_name = 'autovacuum_enabled'), true), pg_stat_get_dead_tuples(oid)"
        " FROM pg_class WHERE oid = 'pillarbox_ready'::regclass"
    )
    enabled, dead_rows = connection.execute(text(sql)).one()
    return enabled, dead_rows


class QueryPlan(NamedTuple):
    """The plan step that reads `pillarbox_ready`, and whether the query uses an index and needs no sort."""

    step: str
    uses_index: bool


def explain_relay_query(connection: Connection) -> QueryPlan:
    """Run EXPLAIN on the query that a relay uses to read a partition."""
    arguments = [Span(0, 0, 2**62)], 2_000, ""  # All row IDs of partition 0, a row limit, and an empty relay ID.
    if connection.dialect.name == "postgresql":
        from_clause, values = PostgresStatements().ready_from_clause(*arguments)
        lines = connection.exec_driver_sql(f"EXPLAIN (COSTS OFF) SELECT * FROM {from_clause}", values).scalars().all()
        step = next(line.strip(" ->") for line in lines if naming_of(connection).name("pillarbox_ready") in line)
        needs_sort = any("Sort" in line for line in lines)
        return QueryPlan(step, uses_index=step.startswith("Index") and not needs_sort)

    if connection.dialect.name == "sqlite":
        from_clause, values = SqliteStatements().ready_from_clause(*arguments)
        steps = connection.exec_driver_sql(f"EXPLAIN QUERY PLAN SELECT * FROM {from_clause}", values)
        step = next(row.detail for row in steps if "r" in row.detail.split())  # `r` is the alias of pillarbox_ready.
        return QueryPlan(step, uses_index="PRIMARY KEY" in step)

    from_clause, values = MysqlStatements().ready_from_clause([Span(0, 0, 2**62), Span(1, 0, 2**62)], 2_000, "")
    row = connection.exec_driver_sql(f"EXPLAIN FORMAT=TRADITIONAL SELECT * FROM {from_clause}", values).all()[0]
    uses_index = row.key == "PRIMARY" and "filesort" not in (row.Extra or "")
    return QueryPlan(f"type {row.type}, key {row.key}", uses_index)


# Rows


def recent_destinations(connection: Connection) -> list[Destination]:
    """Return the destinations of the newest events, busiest first."""
    sql = (
        f"SELECT destination, routing_key, more_destinations FROM pillarbox_event ORDER BY id DESC LIMIT {SAMPLE_SIZE}"
    )
    counts = Counter[Destination]()
    for name, routing_key, more_destinations in connection.execute(text(sql)):
        counts[Destination(name, routing_key)] += 1
        counts.update(parse_more_destinations(more_destinations) or ())

    return [destination for destination, _ in counts.most_common()]


def count_receipts_with_offset(connection: Connection) -> tuple[int, int]:
    """Sample the newest receipts of events. Return the size of the sample, and how many in it have a broker offset."""
    sql = (
        "SELECT r.broker_offset, (SELECT e.destination FROM pillarbox_event e WHERE e.id = r.id)"
        f" FROM (SELECT id, broker_offset FROM pillarbox_receipt ORDER BY id DESC LIMIT {SAMPLE_SIZE}) r"
    )
    offsets = [offset for offset, destination in connection.execute(text(sql)) if not is_task(destination or "")]
    return len(offsets), sum(offset is not None for offset in offsets)


def count_recent_receipts(connection: Connection, seconds: int, limit: int) -> int:
    """Count the receipts of the last `seconds`, up to `limit`."""
    newest = f"SELECT sent_at FROM pillarbox_receipt ORDER BY id DESC LIMIT {limit:d}"
    since = clock.after(connection, str(-seconds))
    return int(connection.scalar(text(f"SELECT COUNT(*) FROM ({newest}) r WHERE sent_at > {since}")))


def count_recent_task_receipts(connection: Connection, seconds: int, limit: int) -> int:
    """Count the tasks among the receipts that `count_recent_receipts` counts."""
    newest = f"SELECT id, sent_at FROM pillarbox_receipt ORDER BY id DESC LIMIT {limit:d}"
    since = clock.after(connection, str(-seconds))
    sql = (
        "SELECT (SELECT e.destination FROM pillarbox_event e WHERE e.id = r.id) AS name, COUNT(*)"
        f" FROM ({newest}) r WHERE sent_at > {since} GROUP BY name"
    )
    return sum(count for name, count in connection.execute(text(sql)) if is_task(name or ""))


def lowest_row_id(connection: Connection) -> int:
    """Return the lowest row ID of an event, or 0 if the outbox is empty."""
    return int(connection.scalar(text("SELECT MIN(id) FROM pillarbox_event")) or 0)


def max_writer_clock_skew(connection: Connection) -> float:
    """Sample the newest events. Return how far the application's clock was ahead of the database's at most.

    The result is in seconds.
    """
    newest = f"SELECT occurred_at, recorded_at FROM pillarbox_event ORDER BY id DESC LIMIT {SAMPLE_SIZE}"
    skew = f"{clock.age(connection, 'recorded_at')} - {clock.age(connection, 'occurred_at')}"
    return float(connection.scalar(text(f"SELECT MAX({skew}) FROM ({newest}) e")) or 0.0)


def newest_inbox_record_ages(connection: Connection) -> dict[str, float]:
    """Return the age, in seconds, of the newest inbox record of each of the first 20 consumers.

    Event IDs start with a timestamp, so the newest record is found with a primary key lookup.
    """
    ages: dict[str, float] = {}
    newest = text(
        f"SELECT {clock.age(connection, 'applied_at')} FROM pillarbox_inbox_event WHERE consumer = :name"
        " AND applied_at IS NOT NULL ORDER BY event_id DESC LIMIT 1"
    )

    for name in islice(iter_consumers(connection), _MAX_CONSUMERS):
        # The result is None if the consumer's records were pruned after the previous query.
        seconds = connection.scalar(newest, {"name": name})
        if seconds is not None:
            ages[name] = max(0.0, float(seconds))

    return ages

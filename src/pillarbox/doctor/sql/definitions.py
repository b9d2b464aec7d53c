"""Whether the tables still are what `init` made them: keys, triggers, storage, and the plan of the relay's read."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from sqlalchemy import BindParameter, Connection, bindparam, inspect, text

from pillarbox.db.naming import naming_of
from pillarbox.relay.polling.mysql import MysqlStatements
from pillarbox.relay.polling.postgres import PostgresStatements
from pillarbox.relay.polling.sqlite import SqliteStatements
from pillarbox.relay.store import Span


def primary_key(connection: Connection, table: str) -> tuple[str, ...]:
    """Its columns, in order."""
    return tuple(inspect(connection).get_pk_constraint(naming_of(connection).name(table))["constrained_columns"])


def unique_keys(connection: Connection, table: str) -> set[tuple[str | None, ...]]:
    """The columns of each unique constraint and index."""
    catalog, name = inspect(connection), naming_of(connection).name(table)
    indexes = {tuple(one["column_names"]) for one in catalog.get_indexes(name) if one["unique"]}
    return indexes | {tuple(one["column_names"]) for one in catalog.get_unique_constraints(name)}


def collations(connection: Connection, table: str) -> dict[str, str]:
    """By column; not on SQLite."""
    schema = "ANY(current_schemas(false))" if connection.dialect.name == "postgresql" else "DATABASE()"
    sql = f"SELECT column_name, collation_name FROM information_schema.columns WHERE table_schema = {schema}"
    found = connection.execute(text(f"{sql} AND table_name = :table"), {"table": table})
    return {name: collation or "default" for name, collation in found}


def triggers(connection: Connection, tables: Collection[str]) -> list[tuple[str, str]]:
    """Trigger and table. MySQL shows them only to a user with the right TRIGGER."""
    sql = {
        "postgresql": "SELECT t.tgname, c.relname FROM pg_trigger t JOIN pg_class c ON c.oid = t.tgrelid"
        " WHERE NOT t.tgisinternal AND pg_table_is_visible(c.oid) AND c.relname",
        "sqlite": "SELECT name, tbl_name FROM sqlite_master WHERE type = 'trigger' AND tbl_name",
    }.get(
        connection.dialect.name,
        "SELECT trigger_name, event_object_table FROM information_schema.triggers"
        " WHERE event_object_schema = DATABASE() AND event_object_table",
    )
    names: BindParameter[str] = bindparam("names", [naming_of(connection).name(one) for one in tables], expanding=True)
    return [(name, table) for name, table in connection.execute(text(f"{sql} IN :names LIMIT 10").bindparams(names))]


def without_transactions(connection: Connection) -> list[tuple[str, str]]:
    """MySQL: the tables of this database that no rollback reaches, with their engine."""
    sql = (
        "SELECT t.table_name, t.engine FROM information_schema.tables t JOIN information_schema.engines e"
        " ON e.engine = t.engine WHERE t.table_schema = DATABASE() AND e.transactions = 'NO' LIMIT 10"
    )
    return [(name, engine) for name, engine in connection.execute(text(sql))]


def unlogged(connection: Connection, tables: Collection[str]) -> list[str]:
    """PostgreSQL: those that a crash empties."""
    sql = "SELECT relname FROM pg_class WHERE relpersistence = 'u' AND pg_table_is_visible(oid) AND relname = ANY(:of)"
    return [*connection.scalars(text(sql), {"of": [naming_of(connection).name(one) for one in tables]})]


def vacuuming(connection: Connection) -> tuple[bool, int]:
    """PostgreSQL: whether the ready table allows autovacuum, and its dead rows, estimated."""
    sql = (
        "SELECT coalesce((SELECT option_value::bool FROM pg_options_to_table(reloptions)"
        " WHERE option_name = 'autovacuum_enabled'), true), pg_stat_get_dead_tuples(oid)"
        " FROM pg_class WHERE oid = 'outbox_ready'::regclass"
    )
    allowed, dead = connection.execute(text(sql)).one()
    return allowed, dead


class Plan(NamedTuple):
    """How the server gets at the ready table, in its words, and whether that is an index in the order wanted."""

    step: str
    by_index: bool


def plan_of_read(connection: Connection) -> Plan:
    """EXPLAIN of the statement with which a relay reads a partition."""
    read = [Span(0, 0, 2**62)], 2_000, ""
    if connection.dialect.name == "postgresql":
        source, values = PostgresStatements().source(*read)
        lines = connection.exec_driver_sql(f"EXPLAIN (COSTS OFF) SELECT * FROM {source}", values).scalars().all()
        step = next(line.strip(" ->") for line in lines if "outbox_ready" in line)
        return Plan(step, step.startswith("Index") and not any("Sort" in line for line in lines))
    if connection.dialect.name == "sqlite":
        source, values = SqliteStatements().source(*read)
        steps = connection.exec_driver_sql(f"EXPLAIN QUERY PLAN SELECT * FROM {source}", values)
        step = next(row.detail for row in steps if "r" in row.detail.split())
        return Plan(step, "PRIMARY KEY" in step)
    source, values = MysqlStatements().source([Span(0, 0, 2**62), Span(1, 0, 2**62)], 2_000, "")
    row = connection.exec_driver_sql(f"EXPLAIN FORMAT=TRADITIONAL SELECT * FROM {source}", values).all()[0]
    return Plan(f"type {row.type}, key {row.key}", row.key == "PRIMARY" and "filesort" not in (row.Extra or ""))

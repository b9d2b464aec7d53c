"""Choose the databases of a migration test, and read and write their tables with plain SQL."""

from typing import Any

import pytest
from sqlalchemy import Engine, inspect, text

from pillarbox.db.migrations.scripts import REVISION_TABLES
from pillarbox.events.partitions import hash_of, partition_of

MINUTE_AGO = {
    "postgresql": "clock_timestamp() - interval '1 minute'",
    "mysql": "UTC_TIMESTAMP(6) - INTERVAL 1 MINUTE",
    "sqlite": "strftime('%Y-%m-%d %H\\:%M\\:%f', 'now', '-1 minute')",
}
# Plain SQL, as a writer in another language would use.
INSERT_EVENT = (
    "INSERT INTO pillarbox_event (event_id, event_type, schema_version, aggregate_type, aggregate_id, event_key,"
    " occurred_at, headers, content_type, payload, destination, routing_key, more_destinations, recorded_at) VALUES"
    " (:name, 't', 1, NULL, NULL, :name, {now}, NULL, 'text/plain', :payload, 'orders', NULL, NULL, {now})"
)
INSERT_READY = (
    "INSERT INTO pillarbox_ready (partition_no, id, destination_no, key_hash) SELECT :partition_no, id, 0, :key_hash"
    " FROM pillarbox_event WHERE event_id = :name"
)


def on_databases(*databases: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("database_name", databases, indirect=True)


def insert_ready_event(engine: Engine, name: str) -> None:
    now, key_hash = MINUTE_AGO[engine.dialect.name], hash_of(name)
    with engine.begin() as connection:
        connection.execute(text(INSERT_EVENT.format(now=now)), {"name": name, "payload": b"x"})
        connection.execute(
            text(INSERT_READY), {"name": name, "key_hash": key_hash, "partition_no": partition_of(key_hash)}
        )


def execute(engine: Engine, sql: str, **values: object) -> None:
    with engine.begin() as connection:
        connection.execute(text(sql), values)


def scalar(engine: Engine, sql: str) -> Any:
    with engine.connect() as connection:
        return connection.execute(text(sql)).scalar_one()


def columns(engine: Engine, table: str) -> set[str]:
    return {column["name"] for column in inspect(engine).get_columns(table)}


def describe_tables(engine: Engine) -> dict[str, Any]:
    """Describe every column and key. Alembic's comparison would miss collations, primary keys and partial indexes."""
    description: dict[str, Any] = {}
    with engine.connect() as connection:
        inspector = inspect(connection)
        for table in set(inspector.get_table_names()) - set(REVISION_TABLES.values()):
            description[table] = inspector.get_pk_constraint(table), inspector.get_unique_constraints(table)
            for column in inspector.get_columns(table):
                description[f"{table}.{column['name']}"] = column | {"type": column["type"].compile(engine.dialect)}
            for index in inspector.get_indexes(table):
                description[f"{table} index {index['name']}"] = index
            if engine.dialect.name == "mysql":
                description[f"{table} options"] = inspector.get_table_options(table)
    return description

"""The queries with which publishers and consumers check that they use the right database, and that it is intact."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import Connection

from pillarbox.brokers.database.connection import BrokerDatabase, query
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import placeholders


def require_tables(connection: Connection) -> None:
    """Fail with the driver's error if the broker's tables are missing, or if this user may not read them."""
    query(connection, "SELECT 1 FROM pillarbox_broker_partition WHERE id = 0")


def read_schema_name(connection: Connection) -> str:
    """Return the PostgreSQL schema that has the broker's tables, or an empty string if they are missing."""
    sql = """
        SELECT COALESCE(MIN(n.nspname), '')
        FROM pg_class c
        JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE c.oid = to_regclass('pillarbox_broker_partition')
    """
    [(schema,)] = query(connection, sql)
    return str(schema)


def read_max_allowed_packet(connection: Connection) -> int:
    [(packet,)] = query(connection, "SELECT @@max_allowed_packet")
    return int(packet)


def is_relay_registered(connection: Connection, relay_id: str) -> bool:
    sql = "SELECT 1 FROM pillarbox_relay WHERE relay_id = ?"
    return has_table(connection, "pillarbox_relay") and bool(query(connection, sql, relay_id))


def count_published(database: BrokerDatabase) -> int:
    """Return the number of messages that were ever published, including those that have been pruned."""
    [(total,)] = database.query("SELECT SUM(next_offset) FROM pillarbox_broker_partition")
    return int(total or 0)


def find_unused_topics(database: BrokerDatabase, topics: Sequence[str]) -> list[str]:
    """Return those of the topics that have never had a message."""
    sql = f"""
        SELECT topic
        FROM pillarbox_broker_partition
        WHERE topic IN ({placeholders(topics)})
        GROUP BY topic
        HAVING MAX(next_offset) = 0
    """
    return [topic for (topic,) in database.query(sql, *topics, periodic=True)]

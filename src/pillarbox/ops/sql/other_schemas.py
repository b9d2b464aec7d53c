"""Find outboxes in other PostgreSQL schemas that hold events although no relay has ever read them.

A writer follows its session's ``search_path``, so it can store events in a copy of the tables that nobody monitors.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection, text

from pillarbox.db import modes
from pillarbox.db.naming import naming_of

MAX_SCHEMAS: Final = 20
"""The number of schemas whose tables are read in one call."""

# A database can have thousands of tenant schemas, so file sizes select the candidates without reading any table:
# an outbox_relay table with a size of zero holds no relay.
_CANDIDATES: Final = text(
    "SELECT n.nspname FROM pg_class e JOIN pg_namespace n ON n.oid = e.relnamespace"
    " JOIN pg_class r ON r.relnamespace = n.oid AND r.relname = :relay"
    " JOIN pg_class m ON m.relnamespace = n.oid AND m.relname = :meta"
    " JOIN pg_class p ON p.relnamespace = n.oid AND p.relname = :partition"
    " WHERE e.relname = :event AND NOT pg_table_is_visible(e.oid) AND has_schema_privilege(n.oid, 'USAGE')"
    " AND has_table_privilege(e.oid, 'SELECT') AND has_table_privilege(m.oid, 'SELECT')"
    " AND has_table_privilege(p.oid, 'SELECT')"
    " AND pg_relation_size(r.oid) = 0 AND (e.relkind = 'p' OR pg_relation_size(e.oid) > 0)"
    f" ORDER BY n.nspname LIMIT {MAX_SCHEMAS}"
)


def find_schemas_without_relay(connection: Connection) -> list[str]:
    """Return the names of these schemas, as far as the connection's user may read them."""
    if connection.dialect.name != "postgresql":
        return []
    naming = naming_of(connection)
    tables = {table: naming.name(f"outbox_{table}") for table in ("event", "relay", "meta", "partition")}
    return [schema for schema in connection.scalars(_CANDIDATES, tables).all() if _needs_relay(connection, schema)]


def _needs_relay(connection: Connection, schema: str) -> bool:
    quoted = connection.dialect.identifier_preparer.quote_identifier(schema)
    # A partition's token is incremented whenever a relay claims it.
    sql = (
        f"SELECT EXISTS (SELECT 1 FROM {quoted}.outbox_event)"
        f" AND NOT EXISTS (SELECT 1 FROM {quoted}.outbox_partition WHERE token > 0)"
        f" AND NOT EXISTS (SELECT 1 FROM {quoted}.outbox_meta WHERE mode = '{modes.CDC}')"
    )
    return bool(connection.exec_driver_sql(sql).scalar())

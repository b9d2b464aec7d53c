"""Keep a consumer's statements on its own tables, whichever schema a handler has selected on the connection.

A handler may select a tenant with ``SET search_path`` or ``USE``, even inside a stored function, and the tenant may
have an inbox of its own. Other connections would not find a record there. Resetting the schema would cost a round trip
for each event, so the consumer's statements name the schema instead.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, Final

from sqlalchemy import Connection, event

from pillarbox.core.inbox.sql.records import INBOX_TABLE, QUALIFY_KEY
from pillarbox.db.dialects import POSTGRES, dialect_of, quote_name
from pillarbox.db.naming import MAX_CACHED_SQL_LENGTH
from pillarbox.db.raw_sql import execute
from pillarbox.db.schema import inbox_metadata

# A table's name, except in quotes, as the qualifier of a column, and in FOR UPDATE OF. The word boundary is checked
# after the common part, because a search is much faster if its pattern starts with literal text.
_INBOX_TABLE: Final = re.compile(
    r"pillarbox_inbox_(?<![\w.'\"`]pillarbox_inbox_)(?<! OF pillarbox_inbox_)"
    rf"(?:{'|'.join(name.removeprefix('pillarbox_inbox_') for name in inbox_metadata.tables)})(?![\w.])"
)
_FIND_POSTGRES_SCHEMA: Final = (
    "SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace"
    " WHERE pg_class.oid = to_regclass('pillarbox_inbox_event')"
)


def pin_inbox_schema(connection: Connection, is_handler_running: Callable[[], bool]) -> None:
    """Make a new connection to a server keep using the inbox that it sees now. Handlers' statements are not changed."""
    schema = _find_schema(connection)
    if schema is None:  # The inbox is not installed, which `InboxConnection.check` reports.
        return

    qualifier = connection.dialect.identifier_preparer.quote_identifier(schema)
    if dialect_of(connection) is POSTGRES and "%" in schema:
        # psycopg expects "%%", but `CombinedStatements` bypasses psycopg. A Unicode escape is correct for both.
        qualifier = "U&" + quote_name(connection, schema).replace("\\", "\\\\").replace("%", r"\0025")

    connection.info[QUALIFY_KEY] = partial(_qualify_cached, schema=qualifier)

    @event.listens_for(connection, "before_cursor_execute", retval=True)
    def qualify_tables(_connection: Any, _cursor: Any, sql: str, parameters: Any, *_: Any) -> tuple[str, Any]:
        if is_handler_running():
            return sql, parameters
        if len(sql) <= MAX_CACHED_SQL_LENGTH:
            return _qualify_cached(sql, qualifier), parameters
        return _qualify(sql, qualifier), parameters


def find_inbox_table(connection: Connection) -> str:
    """Return the name of the inbox table that the connection sees now, with its quoted schema on a server."""
    schema = _find_schema(connection) if dialect_of(connection).has_server else None
    if schema is None:
        return INBOX_TABLE
    return f"{quote_name(connection, schema)}.{INBOX_TABLE}"


def _find_schema(connection: Connection) -> str | None:
    sql = _FIND_POSTGRES_SCHEMA if dialect_of(connection) is POSTGRES else "SELECT DATABASE()"
    schema: str | None = execute(connection, sql).scalar()
    return schema


def _qualify(sql: str, schema: str) -> str:
    return _INBOX_TABLE.sub(lambda table: f"{schema}.{table[0]}", sql)


_qualify_cached: Final = lru_cache(maxsize=1_024)(_qualify)

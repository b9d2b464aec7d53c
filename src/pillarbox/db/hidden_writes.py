"""Detect writes that the first word of a statement does not show, such as ``SELECT place_order()``."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from sqlalchemy import Connection, bindparam, text

_CALL: Final = re.compile(r"(?<![\w$])([\w$]++)[`\"]?\s*+\(")

# Reading pg_locks is expensive, so it is only done for a transaction that has an ID. The ID alone proves nothing,
# because SELECT ... FOR UPDATE also assigns one.
_POSTGRES_HAS_WRITTEN: Final = text(
    "SELECT CASE WHEN txid_current_if_assigned() IS NULL THEN false ELSE EXISTS ("
    "SELECT 1 FROM pg_locks l JOIN pg_class c ON c.oid = l.relation"
    " WHERE l.pid = pg_backend_pid() AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'"
    " AND l.mode IN ('RowExclusiveLock', 'AccessExclusiveLock')) END"
)
_MYSQL_WRITING_FUNCTION: Final = text(
    "SELECT routine_name FROM information_schema.routines WHERE routine_type = 'FUNCTION'"
    " AND routine_schema <> 'sys' AND sql_data_access NOT IN ('NO SQL', 'READS SQL DATA')"
    " AND LOWER(routine_name) IN :names LIMIT 1"
).bindparams(bindparam("names", expanding=True))


def find_called_names(connection: Connection, statement: str) -> list[str]:
    """Return the words in a MySQL statement that could be function calls. Other databases do not need them."""
    return _CALL.findall(statement.lower()) if connection.dialect.name in ("mysql", "mariadb") else []


def describe_hidden_write(connection: Connection, called_names: Collection[str]) -> str | None:
    """Return a sentence about a write in the connection's open transaction, or None if it has only read.

    PostgreSQL reports whether the transaction has written. MySQL does not tell an unprivileged session, so a call to
    any stored function that is not declared read-only counts as a write.
    """
    if connection.dialect.name == "postgresql" and connection.scalar(_POSTGRES_HAS_WRITTEN):
        return "PostgreSQL reports that a query changed data, for example by calling a function."
    if called_names and (name := connection.scalar(_MYSQL_WRITING_FUNCTION, {"names": sorted(called_names)})):
        return f"The stored function {name}() counts as a write, because it is not declared READS SQL DATA or NO SQL."
    return None

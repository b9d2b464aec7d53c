"""SQL that differs between PostgreSQL, MySQL (including MariaDB) and SQLite.

Build statements from the fragments of a `Dialect` instead of branching on the database's name:

>>> dialect = dialect_of("mariadb")
>>> f"SELECT id FROM pillarbox_ready{dialect.force_index()} WHERE {dialect.id_in([1, 2])}{dialect.for_update()}"
'SELECT id FROM pillarbox_ready FORCE INDEX (PRIMARY) WHERE id IN (1,2) FOR UPDATE'
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import Connection, Engine, Select, Table

from pillarbox.db.dialects.base import AdvisoryLock, Dialect
from pillarbox.db.dialects.mysql import MysqlDialect
from pillarbox.db.dialects.postgres import PostgresDialect
from pillarbox.db.dialects.sqlite import SqliteDialect
from pillarbox.errors import InvalidUrlError

__all__ = [
    "MYSQL",
    "POSTGRES",
    "SQLITE",
    "AdvisoryLock",
    "Dialect",
    "dialect_of",
    "is_mariadb",
    "quote_name",
    "with_index",
]

POSTGRES: Final[Dialect] = PostgresDialect()
MYSQL: Final[Dialect] = MysqlDialect()
SQLITE: Final[Dialect] = SqliteDialect()

_BY_NAME: Final = {"postgresql": POSTGRES, "mysql": MYSQL, "mariadb": MYSQL, "sqlite": SQLITE}


def dialect_of(source: Connection | Engine | str) -> Dialect:
    """Return the dialect for a connection, an engine or the name of a SQLAlchemy dialect.

    Raises:
        InvalidUrlError: Pillarbox does not support this database (PB-002).
    """
    name = source if isinstance(source, str) else source.dialect.name
    try:
        return _BY_NAME[name]
    except KeyError:
        raise InvalidUrlError(f"Pillarbox does not work with {name}.") from None


def is_mariadb(connection: Connection) -> bool:
    """Return True if the server is MariaDB, even if the URL starts with ``mysql://``."""
    return bool(getattr(connection.dialect, "is_mariadb", False))


def quote_name(connection: Connection, name: str) -> str:
    """Quote an identifier for a parameter's value, or for SQL that another program runs.

    SQLAlchemy's own quoting also doubles percent signs, which a driver undoes only in the text of a statement.
    """
    quote = "`" if dialect_of(connection) is MYSQL else '"'
    return f"{quote}{name.replace(quote, 2 * quote)}{quote}"


def with_index(query: Select[Any], table: Table, index: str = "PRIMARY") -> Select[Any]:
    """Add a FORCE INDEX hint to a SQLAlchemy Core query. It affects only MySQL and MariaDB.

    Without the hint, they may scan a table whose statistics are from a time when it was nearly empty.
    """
    hint = MYSQL.force_index(index).strip()
    return query.with_hint(table, hint, "mysql").with_hint(table, hint, "mariadb")

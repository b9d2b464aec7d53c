"""Find the tables and columns that a database lacks, although its revision says that it has them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from sqlalchemy import Column, Connection, MetaData, Table, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.schema import CreateColumn

from pillarbox.db.dialects import MYSQL, POSTGRES, SQLITE, dialect_of
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.migrations.scripts import REVISION_TABLES, Part
from pillarbox.db.naming import naming_of
from pillarbox.db.schema import inbox_metadata, outbox_metadata
from pillarbox.db.urls import mask_database_url
from pillarbox.errors import SchemaMismatchError
from pillarbox.support.text.commands import shell_quote

_METADATA: Final[Mapping[Part, MetaData]] = {"outbox": outbox_metadata, "inbox": inbox_metadata}

# SQLAlchemy's inspector would need a query for each table, and on MySQL a privilege for each.
_SELECT_COLUMNS: Final = {
    POSTGRES: """
        SELECT name, attname
        FROM unnest(ARRAY[{names}]) AS name
        JOIN pg_attribute ON attrelid = to_regclass(name)
    """,
    MYSQL: """
        SELECT table_name, column_name
        FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name IN ({names})
    """,
    SQLITE: """
        SELECT t.name, c.name
        FROM sqlite_master AS t, pragma_table_info(t.name) AS c
        WHERE t.name IN ({names})
    """,
}


def refuse_missing_columns(connection: Connection, part: Part) -> None:
    """Raise SchemaMismatchError (PB-007) if a table or column of this release is missing."""
    tables, columns = _find_missing(connection, _METADATA[part].sorted_tables)
    if not tables and not columns:
        return

    naming = naming_of(connection)
    missing = [f"the table {table.name}" for table in tables]
    missing += [f"the column {column.table.name}.{column.name}" for column in columns]
    database = mask_database_url(connection.engine.url)
    raise SchemaMismatchError(
        f"The {part} in {database} lacks {naming(', '.join(missing))}.",
        fix=_format_remedy(connection, part, tables, columns),
    )


def format_init_command(connection: Connection, part: Part) -> str:
    """Return the command that migrates this part. It does not name the database."""
    command = f"pillarbox init --part {shell_quote(part)}"
    prefix = naming_of(connection).prefix
    if prefix and part == "outbox":
        command += f" --table-prefix {shell_quote(prefix)}"
    return command


def _find_missing(connection: Connection, tables: Iterable[Table]) -> tuple[list[Table], list[Column[object]]]:
    naming = naming_of(connection)
    by_name = {naming.name(table.name): table for table in tables}
    names = ", ".join(f"'{name}'" for name in by_name)
    query = _SELECT_COLUMNS[dialect_of(connection)].format(names=names)
    existing = {(table, column) for table, column in connection.execute(text(query))}

    missing_tables = []
    missing_columns = []
    for name, table in by_name.items():
        unlisted = [column for column in table.c if (name, column.name) not in existing]
        if len(unlisted) < len(table.c):
            missing_columns += [column for column in unlisted if not _is_only_hidden(connection, name, column.name)]
        elif not _is_only_hidden(connection, name, "1"):
            missing_tables.append(table)

    return missing_tables, missing_columns


def _is_only_hidden(connection: Connection, table: str, expression: str) -> bool:
    """Return True if an unlisted table or column may exist. MySQL lists only those that the user has a privilege on."""
    if dialect_of(connection) is not MYSQL:
        return False

    try:
        connection.execute(text(f"SELECT {expression} FROM {table} LIMIT 0"))
    except DBAPIError as error:
        kind = classify_error(error)
        if kind in (ErrorKind.NO_TABLE, ErrorKind.NO_COLUMN):
            return False
        if kind is not ErrorKind.ACCESS_DENIED:
            raise
    return True


def _format_remedy(
    connection: Connection, part: Part, tables: Sequence[Table], columns: Sequence[Column[object]]
) -> str:
    remedy = "Rename back what was renamed, or restore it from a backup."

    statements = []
    for column in columns:
        if not column.nullable and column.server_default is None:
            return remedy  # Nothing else can supply the values of the existing rows.

        definition = CreateColumn(column).compile(dialect=connection.dialect)
        statements.append(f"ALTER TABLE {column.table.name} ADD COLUMN {definition};")

    if tables:  # `init` then repeats the migrations, which create only what is missing.
        statements.append(f"DELETE FROM {REVISION_TABLES[part]};")

    sql = naming_of(connection)(" ".join(statements))
    command = format_init_command(connection, part)
    return f"{remedy} To continue without its data, run `{sql}` and then `{command} --database URL`."

"""Print migrations without a connection, for ``init --sql``, ``alembic upgrade --sql`` and ``sqlmigrate``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from pillarbox.db.dialects import MYSQL, POSTGRES, Dialect, dialect_of
from pillarbox.db.migrations import scripts, table_locks
from pillarbox.db.migrations.scripts import PARTS, REVISION_TABLES, Part
from pillarbox.db.naming import Naming
from pillarbox.errors import ConfigError, InvalidUrlError

DIALECTS: Final = ("mysql", "mariadb", "postgresql", "sqlite")

_LOCK_TABLES: Final = """DO $$
DECLARE
  table_name text;
  blocks_writers boolean := ({blocks_writers});
BEGIN
  FOR table_name IN
    {select_tables}
  LOOP
    EXECUTE 'LOCK TABLE ' || table_name || ' IN ACCESS EXCLUSIVE MODE'
      || CASE WHEN blocks_writers THEN ' NOWAIT' ELSE '' END;
  END LOOP;
END $$"""

# A second copy of the tables could hide the first, with its unpublished events. See also `search_path.py`.
_CHECK_NOT_INSTALLED: Final = """DO $$
BEGIN
  IF EXISTS (SELECT FROM pg_class WHERE relname IN ({tables}) AND ({is_conflict})) THEN
    RAISE 'This script creates the tables of Pillarbox, but they already exist.'
      USING HINT = 'To upgrade them, print the script with --since REVISION. For another copy, use --schema NAME. '
        'In Alembic, pass since= or schema=.';
  END IF;
END $$"""


def ddl(
    dialect_name: str,
    parts: Sequence[Part] = PARTS,
    *,
    since: int = 0,
    revision: int | None = None,
    table_prefix: str = "",
    schema: str = "",
    in_transaction: bool = False,
) -> str:
    """Return the statements that `install` would run, as a script for ``psql``, ``mysql`` or ``sqlite3``.

    The script records its revisions, so a later `install` continues from there. Unlike `install`, it makes only one
    attempt to lock the tables. See `install` for the other arguments.

    Args:
        dialect_name: One of `DIALECTS`.
        in_transaction: Omit BEGIN and COMMIT, because the surrounding script has them.
    """
    if dialect_name not in DIALECTS:
        raise InvalidUrlError(f"Pillarbox has no tables for {dialect_name!r}, only for {', '.join(DIALECTS)}.")

    dialect = dialect_of(dialect_name)
    naming = Naming(table_prefix, schema)
    if revision is None:
        revision = scripts.latest_revision()
    scripts.check_revisions(since, revision)
    check_supports_schema(dialect, schema)

    title = f"-- Pillarbox: revision {revision} of the {' and the '.join(parts)}, for {dialect_name}\n"
    if since == revision:
        return f"{title}-- There is nothing to migrate.\n"

    by_part = {part: scripts.list_statements(dialect, part, since, revision, convert=since > 0) for part in parts}
    statements = [statement for part in parts for statement in by_part[part]]
    if dialect is POSTGRES and since:
        statements = _lock_postgres_tables(statements) + _in_existing_schemas(by_part)
    if dialect is POSTGRES and not since:
        statements.insert(0, _check_not_installed(parts, schema))
    if dialect is MYSQL and since:
        statements = _with_mysql_timeouts(statements)
    if schema:
        statements = _with_postgres_setting("search_path", f"quote_ident('{schema}')", statements)

    if not in_transaction:
        if dialect.has_transactional_ddl:
            statements.insert(0, "BEGIN")
        statements.append("COMMIT")  # MySQL needs it too, because the client may have turned off autocommit.

    paragraphs = [f"{statement};\n" for statement in statements]
    return naming("\n".join([title, *paragraphs]))


def check_supports_schema(dialect: Dialect, schema: str) -> None:
    if schema and dialect is not POSTGRES:
        raise ConfigError(
            f"Only PostgreSQL can install the tables in the schema {schema!r}.",
            fix="On MySQL and MariaDB a schema is a database, so pass its URL instead.",
        )


def _check_not_installed(parts: Sequence[Part], schema: str) -> str:
    tables = ", ".join(f"'{REVISION_TABLES[part]}'" for part in parts)
    is_conflict = "pg_table_is_visible(oid)"
    if not schema:
        is_conflict += " OR current_schema() = 'public'"
    return _CHECK_NOT_INSTALLED.format(tables=tables, is_conflict=is_conflict)


def _lock_postgres_tables(statements: Sequence[str]) -> list[str]:
    names = ", ".join(f"'{name}'" for name in scripts.find_used_names(statements))
    select_tables = table_locks.SELECT_TABLES.format(names=f"ARRAY[{names}]")
    lock = _LOCK_TABLES.format(select_tables=select_tables, blocks_writers=table_locks.BLOCKS_WRITERS)
    return _with_postgres_setting("statement_timeout", f"({table_locks.SELECT_WAIT_MS})::text", [lock])


def _in_existing_schemas(by_part: Mapping[Part, list[str]]) -> list[str]:
    """Run each part's statements in the schema that has its revision table."""
    result = []
    for part, statements in by_part.items():
        schema = (
            f"(SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = '{REVISION_TABLES[part]}'::regclass)"
        )
        result += _with_postgres_setting("search_path", schema, statements, saved_as="parts_search_path")
    return result


def _with_postgres_setting(name: str, value: str, statements: Sequence[str], saved_as: str = "") -> list[str]:
    """Set a setting to a SQL expression, and restore it afterwards, because the application's migration may follow."""
    saved = f"pillarbox.{saved_as or name}"
    return [
        f"SELECT set_config('{saved}', current_setting('{name}'), true)",
        f"SELECT set_config('{name}', {value}, true)",
        *statements,
        f"SELECT set_config('{name}', current_setting('{saved}'), true)",
    ]


def _with_mysql_timeouts(statements: Sequence[str]) -> list[str]:
    timeouts = table_locks.MYSQL_TIMEOUTS
    apply = [f"SET @pillarbox_{name} = @@{name}, {name} = {seconds}" for name, seconds in timeouts.items()]
    restore = [f"SET {name} = @pillarbox_{name}" for name in timeouts]
    return [*apply, *statements, *restore]

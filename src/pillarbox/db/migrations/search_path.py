"""Choose the PostgreSQL schema for new tables. The server itself would use the first schema in the ``search_path``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from sqlalchemy import Connection, text

from pillarbox.db.dialects import POSTGRES, dialect_of, quote_name
from pillarbox.db.inspection import find_schemas_outside_search_path
from pillarbox.db.migrations.scripts import REVISION_TABLES, Part
from pillarbox.db.naming import naming_of
from pillarbox.errors import ConfigError
from pillarbox.support.text.commands import shell_quote


def choose_schema(connection: Connection, part: Part, requested: str = "") -> str:
    """Return the schema for a part's tables, or an empty string if the database is not PostgreSQL.

    This is the first that exists of: the requested schema, the part's schema in the ``search_path``, the other part's
    schema in the ``search_path``, and the current schema.

    Raises:
        ConfigError: The schema does not exist, or a second copy of the part would be created in ``public`` (PB-001).
    """
    if dialect_of(connection) is not POSTGRES:
        return ""

    if requested:
        if not connection.scalar(text("SELECT 1 FROM pg_namespace WHERE nspname = :name"), {"name": requested}):
            fix = f"Run `CREATE SCHEMA {requested}`, or correct the name."
            raise ConfigError(f"There is no schema {requested!r}.", fix=fix)
        return requested

    if schema := _find_schema(connection, part):
        return schema

    other_part: Part = "inbox" if part == "outbox" else "outbox"
    schema = _find_schema(connection, other_part) or connection.scalar(text("SELECT current_schema()"))
    if schema is None:
        raise ConfigError(
            "No schema in the search_path exists and is accessible to this user.",
            fix="Create the schema and grant USAGE on it, or correct the search_path.",
        )

    if schema == "public":
        _check_not_installed_elsewhere(connection, part)

    return schema


def _find_schema(connection: Connection, part: Part) -> str | None:
    sql = "SELECT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = to_regclass(:name)"
    schema: str | None = connection.scalar(text(sql), {"name": naming_of(connection).name(REVISION_TABLES[part])})
    return schema


def _check_not_installed_elsewhere(connection: Connection, part: Part) -> None:
    """Raise if the migration's user may simply lack the application's ``search_path``.

    New tables in ``public`` would hide the existing ones, with their unpublished events and inbox records.
    """
    if schemas := find_schemas_outside_search_path(connection, REVISION_TABLES[part], naming_of(connection)):
        raise ConfigError(
            f"The {part} already exists in the schema {schemas[0]}, which is not in this connection's search_path.",
            fix=f"To migrate it, add {schemas[0]} to the end of the search_path, or run `pillarbox init --schema "
            f"{shell_quote(schemas[0])}`. To create another {part}, run `pillarbox init --schema public`."
            " In Python, pass schema=.",
        )


def use_schema(connection: Connection, schema: str) -> AbstractContextManager[None]:
    """Find and create tables only in this schema during the block. An empty name changes nothing."""
    if not schema:
        return nullcontext()
    return local_setting(connection, "search_path", quote_name(connection, schema))


@contextmanager
def local_setting(connection: Connection, name: str, value: str) -> Iterator[None]:
    """Change a setting only for this block, because the caller's transaction may continue afterwards.

    After an error, rolling back the savepoint restores the setting.
    """
    set_config = text("SELECT set_config(:name, :value, true)")
    previous = connection.exec_driver_sql(f"SHOW {name}").scalar_one()
    connection.execute(set_config, {"name": name, "value": value})
    yield
    connection.execute(set_config, {"name": name, "value": previous})

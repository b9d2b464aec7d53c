"""Integration with an application's own SQLAlchemy ``MetaData`` and Alembic migrations.

Table definitions alone are not enough, because an outbox also has initial rows, storage settings and a
migration history. So `tables` adds only *placeholder* tables to the metadata. Whenever SQLAlchemy or Alembic
would create a placeholder, `install` creates the real tables instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, Final

import alembic.util
from alembic.autogenerate import comparators, renderers
from alembic.autogenerate.api import AutogenContext
from alembic.operations.ops import MigrateOperation, UpgradeOps
from sqlalchemy import BLANK_SCHEMA, Column, Connection, MetaData, Table, event

from pillarbox.db.migrations.install import install, read_revision
from pillarbox.db.migrations.scripts import PARTS, REVISION_TABLES, Part, latest_revision
from pillarbox.db.naming import Naming, strip_prefix
from pillarbox.db.schema import archive_metadata, inbox_metadata, outbox_meta, outbox_metadata, outbox_partition

_TABLE_NAMES: Final = frozenset(
    {*outbox_metadata.tables, *inbox_metadata.tables, *archive_metadata.tables, *REVISION_TABLES.values()}
)


_INFO_KEY: Final = "pillarbox"
"""The key in ``Table.info`` under which a placeholder table stores its `_Installation`."""


def include_object(item: Any, name: str | None, kind: str, reflected: bool, compare_to: Any) -> bool:
    """Exclude Pillarbox's tables from Alembic's autogenerate, whatever their prefix.

    Without this filter, autogenerate drops tables that are not in your metadata. In ``env.py``, pass it as
    ``context.configure(..., include_object=pillarbox.include_object)``, or call it from your own filter.

    Args:
        item: The table, column, index or constraint that Alembic is comparing.
        name: The item's name.
        kind: The item's type, such as ``"table"`` or ``"index"``.
        reflected: True if the item comes from the database rather than from your metadata.
        compare_to: The corresponding item on the other side of the comparison, or None.

    Returns:
        False if the item belongs to Pillarbox, otherwise True.

    Example:
        >>> include_object(None, "pillarbox_event", "table", True, None)
        False
        >>> include_object(None, "orders", "table", True, None)
        True
    """
    table = name if kind == "table" else getattr(getattr(item, "table", None), "name", None)
    return strip_prefix(table or "") not in _TABLE_NAMES


def tables(metadata: MetaData, *, table_prefix: str = "", schema: str = "") -> None:
    """Add the outbox and inbox tables to your SQLAlchemy metadata.

    ``create_all()`` then installs the tables, and ``drop_all()`` removes them. ``alembic revision --autogenerate``
    generates a call to `install` with this release's revision whenever the tables are missing or older.

    ``pillarbox_meta``, ``pillarbox_partition`` and the revision tables are installed but not added to the metadata,
    because their rows must never be deleted. A test suite can therefore empty every table in
    ``metadata.sorted_tables``.

    Args:
        metadata: Your application's metadata, such as ``Base.metadata``.
        table_prefix: A prefix for the names of the outbox tables. Defaults to none.
        schema: The PostgreSQL schema of the tables. Defaults to the connection's ``search_path``.

    Raises:
        SetupError: The prefix is not valid (PB-033).
        ConfigError: The schema name is not valid (PB-001).

    Example:
        >>> from pillarbox import sqlite_engine
        >>> metadata = MetaData()
        >>> tables(metadata)
        >>> metadata.create_all(sqlite_engine("sqlite://"))
    """
    installation = _Installation(Naming(table_prefix, schema))
    if any(existing.arguments == installation.arguments for existing in _find_installations(metadata)):
        return
    for table in (*outbox_metadata.sorted_tables, *inbox_metadata.sorted_tables):
        if table not in (outbox_meta, outbox_partition):
            Table(
                installation.naming.name(table.name),
                metadata,
                *(Column(column.name, column.type, nullable=column.nullable) for column in table.c),
                schema=schema or BLANK_SCHEMA,
                info={_INFO_KEY: installation},
                listeners=[("after_create", _drop_placeholder)],
                keep_existing=True,
            )
    event.listen(metadata, "after_create", installation.after_create)
    event.listen(metadata, "before_drop", installation.before_drop)
    _register_with_alembic()


def _drop_placeholder(table: Table, connection: Connection, **_: Any) -> None:
    """Drop a placeholder as soon as ``create_all`` creates it, so that it does not remain if a later step fails."""
    table.drop(connection)


class _Installation:
    """The outbox and the inbox that one call to `tables` has added to the metadata."""

    def __init__(self, naming: Naming) -> None:
        self.naming = naming
        self.table_names = {naming.name(name) for name in _TABLE_NAMES}
        arguments = {"table_prefix": naming.prefix, "schema": naming.schema}
        self.arguments: dict[str, Any] = {name: value for name, value in arguments.items() if value}

    def after_create(self, _metadata: MetaData, connection: Connection, tables: Sequence[Table], **_: Any) -> None:
        """Install the real tables if ``create_all`` found that any were missing."""
        if self._has_placeholder_in(tables):
            install(connection, **self.arguments)

    def before_drop(self, metadata: MetaData, connection: Connection, tables: Sequence[Table], **_: Any) -> None:
        """Drop those of Pillarbox's tables that ``drop_all`` does not find in the metadata."""
        if not self._has_placeholder_in(tables):
            return
        quote = connection.dialect.identifier_preparer.quote_identifier
        qualifier = f"{quote(self.naming.schema)}." if self.naming.schema else ""
        for name in sorted(self.table_names - {table.name for table in metadata.tables.values()}):
            connection.exec_driver_sql(f"DROP TABLE IF EXISTS {qualifier}{name}")

    def _has_placeholder_in(self, tables: Sequence[Table]) -> bool:
        return any(table.info.get(_INFO_KEY) is self for table in tables)


class InstallOperation(MigrateOperation):
    """A call to `install` in an autogenerated migration."""

    def __init__(self, installation: _Installation, parts: list[Part], since: int) -> None:
        self.arguments: dict[str, Any] = {"revision": latest_revision(), **installation.arguments}
        if since:
            self.arguments["since"] = since
        if len(parts) < len(PARTS):
            self.arguments["parts"] = parts

    def reverse(self) -> MigrateOperation:
        return _KeepTablesOperation()

    def to_diff_tuple(self) -> tuple[Any, ...]:
        return ("install_pillarbox", self.arguments)


class _KeepTablesOperation(MigrateOperation):
    """The downgrade of an `InstallOperation`, which does nothing."""


def _find_installations(metadata: MetaData | Sequence[MetaData] | None) -> list[_Installation]:
    all_metadata = [metadata] if isinstance(metadata, MetaData) else metadata or ()
    all_tables = (table for collection in all_metadata for table in collection.tables.values())
    return list(dict.fromkeys(table.info[_INFO_KEY] for table in all_tables if _INFO_KEY in table.info))


@cache
def _register_with_alembic() -> None:
    # _replace_table_operations must run after Alembic's own comparison. Alembic 1.18 and later order the comparators by
    # priority. Older versions have no priorities and run the comparators in the order of registration.
    priority = getattr(alembic.util, "DispatchPriority", None)
    comparators.dispatch_for("schema", **{"priority": priority.LAST} if priority else {})(_replace_table_operations)
    renderers.dispatch_for(InstallOperation)(_render_install)
    renderers.dispatch_for(_KeepTablesOperation)(
        lambda *_: "pass  # Pillarbox's tables are kept, because they may hold unpublished events."
    )


def _replace_table_operations(context: AutogenContext, upgrade: UpgradeOps, _schemas: object) -> Any:
    """Replace the operations that Alembic generated for Pillarbox's tables with calls to `install`."""
    assert context.connection is not None
    schemas_with_inbox: set[str] = set()  # Outboxes share an inbox, whose SQL must be printed only once.
    for installation in _find_installations(context.metadata):
        upgrade.ops[:] = [op for op in upgrade.ops if getattr(op, "table_name", None) not in installation.table_names]
        naming = installation.naming
        parts: Sequence[Part] = ["outbox"] if naming.schema in schemas_with_inbox else PARTS
        schemas_with_inbox.add(naming.schema)
        parts_by_revision: dict[int, list[Part]] = {}
        for part in parts:
            parts_by_revision.setdefault(read_revision(context.connection, part, naming), []).append(part)
        for current, outdated_parts in parts_by_revision.items():
            if current < latest_revision():
                upgrade.ops.append(InstallOperation(installation, outdated_parts, current))


def _render_install(_context: AutogenContext, operation: InstallOperation) -> list[str]:
    # The import is inline because not every script.py.mako template renders the list of imports.
    arguments = "".join(f", {name}={value!r}" for name, value in operation.arguments.items())
    return ["from pillarbox import install", f"install(op{arguments})"]

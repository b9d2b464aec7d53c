"""Alembic migrations for Pillarbox's tables. `pillarbox.db.migrations.install` runs them.

``outbox/`` and ``inbox/`` hold two independent histories, each with its own version table, because the inbox may be in
another database. These rules apply to every script:

* ``upgrade(op)`` receives its ``Operations`` as an argument. With Alembic's global ``op``, two installations in
  different threads would use each other's connection.
* Revisions are consecutive numbers. An older release relies on that to recognize newer tables after a rollback.
* Every statement must be safe to repeat. MySQL commits each DDL statement separately, so killing ``pillarbox init``
  can leave the script half done. On MySQL, a script also starts again after a lock timeout.
* There is no ``downgrade``, and a released script never changes. The initial scripts read the definitions in
  `pillarbox.db.schema`, so before you change a table in that module, copy its old definition into the initial script.
"""

from __future__ import annotations

from alembic.operations import Operations
from sqlalchemy import MetaData
from sqlalchemy.schema import CreateIndex, CreateTable

from pillarbox.db import inspection


def create_missing_tables(op: Operations, metadata: MetaData) -> None:
    """Create the tables and indexes of ``metadata`` that do not exist yet."""
    bind = op.get_bind()
    for table in metadata.tables.values():
        # MySQL has no CREATE INDEX IF NOT EXISTS. Reading the indexes is slow, so it is skipped for a new table.
        may_have_indexes = table.indexes and not op.get_context().as_sql and inspection.has_table(bind, table.name)
        existing = inspection.indexes(bind, table.name) if may_have_indexes else set()
        op.execute(CreateTable(table, if_not_exists=True))
        for index in sorted(table.indexes, key=lambda index: str(index.name)):
            if index.name not in existing:
                op.execute(CreateIndex(index))

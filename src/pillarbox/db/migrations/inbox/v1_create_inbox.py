"""Create the inbox tables."""

from __future__ import annotations

from alembic.operations import Operations

from pillarbox.db.migrations import create_missing_tables
from pillarbox.db.schema import inbox_metadata

revision = "1"
down_revision = None


def upgrade(op: Operations) -> None:
    """Run the migration."""
    create_missing_tables(op, inbox_metadata)

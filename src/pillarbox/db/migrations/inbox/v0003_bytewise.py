"""PostgreSQL: text keys in the order of their bytes. Old consumers go on."""

from __future__ import annotations

from alembic.operations import Operations

from pillarbox.db.migrations import bytewise

revision = "0003"
down_revision = "0002"


def upgrade(op: Operations) -> None:
    bytewise.upgrade(op, bytewise.INBOX)


def downgrade(op: Operations) -> None:
    """The keys stay as they are: releases of the second revision work with them, and the old order can be lost."""

"""PostgreSQL: text keys in the order of their bytes. The schema's version stays: old relays and writers go on."""

from __future__ import annotations

from alembic.operations import Operations

from pillarbox.db.migrations import bytewise

revision = "0004"
down_revision = "0003"


def upgrade(op: Operations) -> None:
    bytewise.upgrade(op, bytewise.OUTBOX)


def downgrade(op: Operations) -> None:
    """The keys stay as they are: releases of the third revision work with them, and the old order can be lost."""

"""Relays own partitions and nothing else: a ready row does not say any more who has leased it.

``init`` refuses to run while relays live that lease single rows, or while rows are leased. Writers of the second
schema, and relays that own partitions, go on working on these tables.
"""

from __future__ import annotations

from alembic.operations import Operations
from sqlalchemy import BigInteger, CheckConstraint, Column, PrimaryKeyConstraint, SmallInteger
from sqlalchemy.dialects import sqlite

from pillarbox.db.inspection import columns

revision = "0003"
down_revision = "0002"

_MOMENT = {"postgresql": "TIMESTAMP(6) WITH TIME ZONE", "mysql": "DATETIME(6)", "sqlite": "DATETIME"}
_ASCII = {"mysql": " CHARACTER SET ascii COLLATE ascii_bin"}
_LEASE = {
    "leased_until": "{moment} DEFAULT '1970-01-01 00:00:00' NOT NULL",
    "owner": "VARCHAR(64){ascii} DEFAULT '' NOT NULL",
    "token": "BIGINT DEFAULT 0 NOT NULL",
}
_KEPT = "partition_no, id, destination_no, key_hash, claims, attempts"
_HOT = (
    "ALTER TABLE outbox_ready SET (fillfactor = 70, autovacuum_vacuum_threshold = 5000, "
    "autovacuum_vacuum_scale_factor = 0, autovacuum_analyze_threshold = 5000, autovacuum_analyze_scale_factor = 0, "
    "vacuum_truncate = off)"
)


def upgrade(op: Operations) -> None:
    # What a lease of rows made ready again may have any id, so nothing may be passed over.
    op.execute(
        "UPDATE outbox_partition SET low_watermark = 0, recovery_max_id = 0, crashes = 0"
        " WHERE EXISTS (SELECT 1 FROM outbox_meta WHERE lease = 'row')"
    )
    op.execute("UPDATE outbox_hold SET mode = 'outage' WHERE mode = 'away'")
    dialect = op.get_context().dialect.name
    if dialect == "sqlite":  # below 3.35 it cannot drop a column
        op.execute(f"CREATE TEMPORARY TABLE ready_before AS SELECT {_KEPT} FROM outbox_ready")
        _make_anew(op)
        op.execute(f"INSERT INTO outbox_ready ({_KEPT}) SELECT {_KEPT} FROM ready_before")
        op.execute("DROP TABLE ready_before")
    elif dialect == "postgresql" and op.get_context().opts.get("from_nothing"):
        # A column that was dropped stays in each later row as a NULL, which costs 8 bytes. Here is no row yet.
        _make_anew(
            op, CheckConstraint("key_hash >= 0 AND partition_no = MOD(key_hash, 16)", name="outbox_ready_partition")
        )
        op.execute(_HOT)
    else:
        _alter(op, [f"DROP COLUMN {name}" for name in _LEASE if _has(op, name, unseen=True)])
    op.execute("UPDATE outbox_meta SET schema_version = 3, lease = 'partition' WHERE singleton = 1")


def downgrade(op: Operations) -> None:
    """For relays of the second schema, which own partitions unless they are told otherwise."""
    op.execute("UPDATE outbox_meta SET schema_version = 2 WHERE singleton = 1")
    op.execute("UPDATE outbox_hold SET mode = 'away' WHERE mode = 'outage'")
    dialect = "mysql" if op.get_context().dialect.name == "mariadb" else op.get_context().dialect.name
    kinds = {"moment": _MOMENT[dialect], "ascii": _ASCII.get(dialect, "")}
    _alter(
        op,
        [
            f"ADD COLUMN {name} {kind.format(**kinds)}"
            for name, kind in _LEASE.items()
            if not _has(op, name, unseen=False)
        ],
    )


def _make_anew(op: Operations, *more: CheckConstraint) -> None:
    op.drop_table("outbox_ready")
    op.create_table(
        "outbox_ready",
        Column("partition_no", SmallInteger, nullable=False, autoincrement=False),
        Column("id", BigInteger().with_variant(sqlite.INTEGER(), "sqlite"), nullable=False, autoincrement=False),
        Column("destination_no", SmallInteger, nullable=False, autoincrement=False),
        Column("key_hash", BigInteger, nullable=False),
        Column("claims", SmallInteger, nullable=False, server_default="0"),
        Column("attempts", SmallInteger, nullable=False, server_default="0"),
        PrimaryKeyConstraint("partition_no", "id", "destination_no"),
        *more,
        sqlite_with_rowid=False,
    )


def _alter(op: Operations, changes: list[str]) -> None:
    """In one statement, for each of which MySQL may make the table anew; SQLite takes one change at a time."""
    together = [[one] for one in changes] if op.get_context().dialect.name == "sqlite" else [changes]
    for part in filter(None, together):
        op.execute(f"ALTER TABLE outbox_ready {', '.join(part)}")


def _has(op: Operations, column: str, *, unseen: bool) -> bool:
    """``unseen``: what to take for true in a script, which cannot look."""
    return unseen if op.get_context().as_sql else column in columns(op.get_bind(), "outbox_ready")

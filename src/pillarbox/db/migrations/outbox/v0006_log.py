"""What reading the database's log needs. The schema's version stays: old relays and writers go on, by polling."""

from __future__ import annotations

from typing import Any

from alembic.operations import Operations
from sqlalchemy import BigInteger, Column, DateTime, SmallInteger, String, Text
from sqlalchemy.dialects import mysql, postgresql

from pillarbox.db.inspection import columns

revision = "0006"
down_revision = "0005"

_moment = (
    DateTime()
    .with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
    .with_variant(postgresql.TIMESTAMP(timezone=True, precision=6), "postgresql")
)
_long_text = Text().with_variant(mysql.MEDIUMTEXT(charset="utf8mb4", collation="utf8mb4_bin"), "mysql", "mariadb")
_TABLE: dict[str, Any] = {
    "if_not_exists": True,
    "mysql_engine": "InnoDB",
    "mariadb_engine": "InnoDB",
    "mysql_row_format": "DYNAMIC",
    "mariadb_row_format": "DYNAMIC",
}


def _ascii(length: int) -> String:
    bytewise = mysql.VARCHAR(length, charset="ascii", collation="ascii_bin")
    return String(length).with_variant(bytewise, "mysql", "mariadb")


def upgrade(op: Operations) -> None:
    """A killed `init` may have done a part of it; a script cannot look."""
    if op.get_context().as_sql or "log_key_hash" not in columns(op.get_bind(), "outbox_event"):
        op.add_column("outbox_event", Column("log_key_hash", BigInteger, nullable=True))
    op.create_table(
        "outbox_log",
        Column("singleton", SmallInteger, primary_key=True, autoincrement=False),
        Column("epoch", BigInteger, nullable=False),
        Column("slot", _ascii(63), nullable=False),
        Column("first_id", BigInteger, nullable=False),
        Column("seen_id", BigInteger, nullable=False),
        Column("read_to", _long_text, nullable=False),
        Column("read_at", _moment, nullable=False),
        Column("lost", _long_text, nullable=False),
        **_TABLE,
    )
    op.create_table(
        "outbox_range",
        Column("last_id", BigInteger, primary_key=True, autoincrement=False),
        Column("first_id", BigInteger, nullable=False),
        Column("event_id", _ascii(36), nullable=False),
        Column("sent_at", _moment, nullable=False),
        Column("relay", _ascii(64), nullable=False),
        **_TABLE,
    )


def downgrade(op: Operations) -> None:
    """`init` has turned the ranges into receipts before."""
    for table in ("outbox_range", "outbox_log"):
        op.drop_table(table, if_exists=True)
    dialect = op.get_bind().dialect
    if dialect.name == "sqlite" and (dialect.server_version_info or ()) < (3, 35):
        return  # it cannot drop a column, and this one disturbs nobody
    if "log_key_hash" in columns(op.get_bind(), "outbox_event"):
        op.drop_column("outbox_event", "log_key_hash")

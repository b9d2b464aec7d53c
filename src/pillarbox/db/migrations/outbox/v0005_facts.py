"""What relays write down for operators. The schema's version stays: old relays and writers go on."""

from __future__ import annotations

from typing import Any

from alembic.operations import Operations
from sqlalchemy import BigInteger, Column, DateTime, SmallInteger, String, Text
from sqlalchemy.dialects import mysql, postgresql, sqlite

from pillarbox.db.inspection import columns, has_table, indexes

revision = "0005"
down_revision = "0004"

_moment = (
    DateTime()
    .with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
    .with_variant(postgresql.TIMESTAMP(timezone=True, precision=6), "postgresql")
)
_long_text = Text().with_variant(mysql.MEDIUMTEXT(charset="utf8mb4", collation="utf8mb4_bin"), "mysql", "mariadb")
_id = BigInteger().with_variant(sqlite.INTEGER(), "sqlite")
_TABLE: dict[str, Any] = {
    "if_not_exists": True,
    "sqlite_with_rowid": False,
    "mysql_engine": "InnoDB",
    "mariadb_engine": "InnoDB",
    "mysql_row_format": "DYNAMIC",
    "mariadb_row_format": "DYNAMIC",
}


def _text(length: int, charset: str = "utf8mb4") -> String:
    collation = "utf8mb4_bin" if charset == "utf8mb4" else "ascii_bin"
    bytewise = mysql.VARCHAR(length, charset=charset, collation=collation)
    return String(length).with_variant(bytewise, "mysql", "mariadb")


def _bytewise(found: String) -> String:
    return found.with_variant(postgresql.VARCHAR(found.length, collation="C"), "postgresql")


def upgrade(op: Operations) -> None:
    """A killed `init` may have done a part of it; a script cannot look."""
    script = op.get_context().as_sql
    for name, kind in (("state", _text(16, "ascii")), ("state_since", _moment), ("reason", _long_text)):
        if script or name not in columns(op.get_bind(), "outbox_relay"):
            op.add_column("outbox_relay", Column(name, kind, nullable=True))
    op.create_table(
        "outbox_stats",
        Column("period_start", _moment, primary_key=True),
        Column("destination", _bytewise(_text(255)), primary_key=True),
        Column("waiting", BigInteger, nullable=False),
        Column("oldest_ms", BigInteger, nullable=False),
        Column("sent", BigInteger, nullable=False),
        Column("dead", BigInteger, nullable=False),
        **_TABLE,
    )
    op.create_table(
        "outbox_attempt",
        Column("id", _id, primary_key=True, autoincrement=False),
        Column("destination_no", SmallInteger, primary_key=True, autoincrement=False),
        Column("attempted_at", _moment, primary_key=True),
        Column("relay", _text(64, "ascii"), nullable=False),
        Column("outcome", _text(9, "ascii"), nullable=False),
        Column("error", _long_text, nullable=False),
        **_TABLE,
    )
    op.create_table(
        "outbox_incident",
        Column("incident_id", _bytewise(_text(64, "ascii")), primary_key=True),
        Column("kind", _bytewise(_text(16, "ascii")), nullable=False),
        Column("reported_at", _moment, nullable=False),
        Column("reported_by", _text(255), nullable=False),
        Column("subject", _text(255), nullable=False),
        Column("body", _long_text, nullable=False),
        Column("first_id", BigInteger, nullable=False),
        Column("last_id", BigInteger, nullable=False),
        **_TABLE,
    )
    if script or "outbox_incident_kind" not in indexes(op.get_bind(), "outbox_incident"):
        op.create_index("outbox_incident_kind", "outbox_incident", ["kind", "reported_at"])


def downgrade(op: Operations) -> None:
    for table in ("outbox_incident", "outbox_attempt", "outbox_stats"):
        op.drop_table(table, if_exists=True)
    if not has_table(op.get_bind(), "outbox_relay"):  # a longer way back that was killed
        return
    dialect = op.get_bind().dialect
    if dialect.name == "sqlite" and (dialect.server_version_info or ()) < (3, 35):
        return  # it cannot drop a column, and these disturb nobody
    for name in sorted(columns(op.get_bind(), "outbox_relay") & {"state", "state_since", "reason"}):
        op.drop_column("outbox_relay", name)

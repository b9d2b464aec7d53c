"""What happens in the lab: a device raises an alarm, the shop's database keeps it, and others are to be told.

A consumer that is told writes a notification. The tables are small enough to be read at a glance. Their moments are the
database's, with microseconds where the server has them (SQLite: milliseconds).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from sqlalchemy import (
    BigInteger,
    Column,
    DateTime,
    Engine,
    Index,
    MetaData,
    String,
    Table,
    create_engine,
    make_url,
    text,
)
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.schema import DefaultClause

from pillarbox.db.tls import enforce_tls
from pillarbox.events.event import Event
from pillarbox.events.types import event_type

ALARM_RAISED: Final = "lab.alarm-raised"


@event_type(ALARM_RAISED, version=1)
@dataclass(frozen=True, slots=True)
class AlarmRaised:
    """What consumers are told."""

    device: str
    celsius: int


@dataclass(frozen=True, slots=True)
class Alarm:
    """One alarm. ``event_id`` is the id of the event that must tell of it, and the key of its row."""

    event_id: str
    device: str
    celsius: int

    @property
    def row(self) -> dict[str, object]:
        """For the table ``lab_alarm``."""
        return {"event_id": self.event_id, "device": self.device}

    @property
    def event(self) -> Event[AlarmRaised]:
        """The same for ``Outbox.add``."""
        return Event(AlarmRaised(self.device, self.celsius), aggregate=("device", self.device), id=UUID(self.event_id))


shop_tables: Final = MetaData()
consumer_tables: Final = MetaData()

_id = BigInteger().with_variant(sqlite.INTEGER(), "sqlite")
# TIMESTAMP on MySQL: it is kept in UTC whatever the time zone of the session that lets the server fill it in.
_moment = (
    DateTime()
    .with_variant(mysql.TIMESTAMP(fsp=6), "mysql", "mariadb")
    .with_variant(postgresql.TIMESTAMP(timezone=True, precision=6), "postgresql")
)
_NOW: Final = {
    "postgresql": "clock_timestamp()",
    "mysql": "CURRENT_TIMESTAMP(6)",
    "mariadb": "CURRENT_TIMESTAMP(6)",
    "sqlite": "(strftime('%Y-%m-%d %H:%M:%f', 'now'))",
}

lab_alarm = Table(
    "lab_alarm",
    shop_tables,
    Column("event_id", String(36), primary_key=True),
    Column("device", String(64), nullable=False),
    Column("raised_at", _moment, nullable=False),  # filled in by the server
)

lab_notification = Table(
    "lab_notification",
    consumer_tables,
    Column("id", _id, primary_key=True, autoincrement=True),
    Column("consumer", String(100), nullable=False),
    Column("event_id", String(36), nullable=False),  # not unique: doing it twice must show
    Column("made_at", _moment, nullable=False),  # filled in by the server
    Index("lab_notification_event", "event_id"),
)


def tables_for(metadata: MetaData, dialect: str) -> MetaData:
    """The same tables with moments that this server fills in itself."""
    fitted = MetaData()
    for table in metadata.tables.values():
        copy = table.to_metadata(fitted)
        for name in ("raised_at", "made_at"):
            if name in copy.c:
                copy.c[name].server_default = DefaultClause(text(_NOW[dialect].replace(":", "\\:")))
    return fitted


SECONDS: Final = 10  # for a call of a driver

_ARGUMENTS: Final[Mapping[str, Mapping[str, Any]]] = {
    "sqlite": {"timeout": float(SECONDS)},
    "mysql": {"connect_timeout": SECONDS, "read_timeout": SECONDS, "write_timeout": SECONDS},
    "mariadb": {"connect_timeout": SECONDS, "read_timeout": SECONDS, "write_timeout": SECONDS},
    "postgresql": {
        "connect_timeout": SECONDS,
        "tcp_user_timeout": SECONDS * 1000,
        "options": f"-c statement_timeout={SECONDS}s",
    },
}


def plain_engine(url: str, *, connections: int = 1) -> Engine:
    """The driver's own isolation level and autocommit, SQLAlchemy's own pool.

    SQLite's driver is left as it comes, too: it begins a transaction before the first write and not before a read.
    """
    backend = make_url(url).get_backend_name()
    engine = create_engine(url, connect_args=dict(_ARGUMENTS[backend]), pool_size=max(1, connections), max_overflow=1)
    if backend != "sqlite":
        enforce_tls(engine)
    return engine

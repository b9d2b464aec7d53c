"""The lab's sample application: its event, its tables and its database connections.

A device raises an alarm. The application stores the alarm and publishes an event, and a consumer writes a notification
for it. The database sets the timestamps, with microsecond precision (milliseconds on SQLite).

The application and the consumers have separate databases. The application's database is called the *shop* database.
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

from pillarbox.db.connections.tls import enforce_tls
from pillarbox.events.event import Event
from pillarbox.events.types import event_type

ALARM_RAISED: Final = "lab.alarm-raised"


@event_type(ALARM_RAISED, version=1)
@dataclass(frozen=True, slots=True)
class AlarmRaised:
    """The payload of the event."""

    device: str
    celsius: int


@dataclass(frozen=True, slots=True)
class Alarm:
    """An alarm. `event_id` is both the primary key of its row and the ID of its event."""

    event_id: str
    device: str
    celsius: int

    @property
    def row(self) -> dict[str, object]:
        """The values to insert into `lab_alarm`."""
        return {"event_id": self.event_id, "device": self.device}

    @property
    def event(self) -> Event[AlarmRaised]:
        """The event to pass to `Outbox.add`."""
        return Event(AlarmRaised(self.device, self.celsius), aggregate=("device", self.device), id=UUID(self.event_id))


application_tables: Final = MetaData()
consumer_tables: Final = MetaData()

_id_type = BigInteger().with_variant(sqlite.INTEGER(), "sqlite")
# MySQL stores a TIMESTAMP in UTC, whatever the time zone of the session that inserts the row.
_timestamp_type = (
    DateTime()
    .with_variant(mysql.TIMESTAMP(fsp=6), "mysql", "mariadb")
    .with_variant(postgresql.TIMESTAMP(timezone=True, precision=6), "postgresql")
)
_CURRENT_TIME_SQL: Final = {
    "postgresql": "clock_timestamp()",
    "mysql": "CURRENT_TIMESTAMP(6)",
    "mariadb": "CURRENT_TIMESTAMP(6)",
    "sqlite": "(strftime('%Y-%m-%d %H:%M:%f', 'now'))",
}

lab_alarm = Table(
    "lab_alarm",
    application_tables,
    Column("event_id", String(36), primary_key=True),
    Column("device", String(64), nullable=False),
    Column("raised_at", _timestamp_type, nullable=False),  # set by the database
)

lab_notification = Table(
    "lab_notification",
    consumer_tables,
    Column("id", _id_type, primary_key=True, autoincrement=True),
    Column("consumer", String(100), nullable=False),
    Column("event_id", String(36), nullable=False),  # not unique, so that applying an event twice leaves two rows
    Column("made_at", _timestamp_type, nullable=False),  # set by the database
    Index("lab_notification_event", "event_id"),
)


def with_timestamp_defaults(metadata: MetaData, dialect: str) -> MetaData:
    """Return a copy of the tables in which the timestamp columns default to the database's current time."""
    adapted = MetaData()
    for table in metadata.tables.values():
        copy = table.to_metadata(adapted)
        for name in ("raised_at", "made_at"):
            if name in copy.c:
                copy.c[name].server_default = DefaultClause(text(_CURRENT_TIME_SQL[dialect].replace(":", "\\:")))
    return adapted


CLIENT_TIMEOUT: Final = 10  # seconds allowed for each call to a database driver or broker client

_CONNECT_ARGS: Final[Mapping[str, Mapping[str, Any]]] = {
    "sqlite": {"timeout": float(CLIENT_TIMEOUT)},
    "mysql": {"connect_timeout": CLIENT_TIMEOUT, "read_timeout": CLIENT_TIMEOUT, "write_timeout": CLIENT_TIMEOUT},
    "mariadb": {"connect_timeout": CLIENT_TIMEOUT, "read_timeout": CLIENT_TIMEOUT, "write_timeout": CLIENT_TIMEOUT},
    "postgresql": {
        "connect_timeout": CLIENT_TIMEOUT,
        "tcp_user_timeout": CLIENT_TIMEOUT * 1000,
        "options": f"-c statement_timeout={CLIENT_TIMEOUT}s",
    },
}


def create_plain_engine(url: str, *, connections: int = 1) -> Engine:
    """Create an engine as an ordinary application would, with the default isolation level, autocommit mode and pool.

    The SQLite driver also keeps its default behavior: a write begins a transaction, but a read does not.
    """
    backend = make_url(url).get_backend_name()
    engine = create_engine(
        url, connect_args=dict(_CONNECT_ARGS[backend]), pool_size=max(1, connections), max_overflow=1
    )
    if backend != "sqlite":
        enforce_tls(engine)
    return engine
